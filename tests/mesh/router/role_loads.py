"""The load report of a node with one engine of a given role."""

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.keys.descriptions import namespace_to_json
from tests.support.chunks import SPACE


def load(role, url, space=SPACE, queue_tokens=0):
    engines = EngineLoads((url,))
    engines.tell(
        ProcessId(1, "id"),
        0.0,
        queue_tokens=queue_tokens,
        rate=1000.0,
        serves={"m": namespace_to_json(space).decode()},
        role=role,
    )
    return engines.load(0.0, {})
