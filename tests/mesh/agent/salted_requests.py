"""Sends a request with a cache salt to a `SimulatedVllm`, and counts the prompt tokens loaded from kvmesh."""

from kvmesh.keys.namespace import salted
from tests.mesh.engines.vllm.fixtures import text


def loaded(engine, salt, tokens=81):
    request = engine.ask(text(tokens), 1, salted("", salt))
    engine.wait_lookups()
    engine.run()
    return request.loaded_tokens
