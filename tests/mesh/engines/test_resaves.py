"""The limit on saving history again, which vLLM's and SGLang's connectors share, counts the agent's working disks."""

import logging
from contextlib import closing

import pytest

from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.resaves import ResaveLimit
from kvmesh.protocol.engine_report import EngineReport
from tests.mesh.agent.tiers.support import SPACE, Node


@pytest.mark.parametrize(
    ("disks", "has_failed", "is_limited"),
    [((), False, True), ((8,), False, True), ((64,), False, False), ((64,), True, True)],
)
def test_no_limit_beside_working_disks_that_hold_the_engines_cache(agents, disks, has_failed, is_limited):
    node = Node(agents, disks=disks, memory=16)
    node.mesh.tell_load(0, serves={"m": SPACE}, report=EngineReport(cache_bytes=32 * SPACE.chunk_bytes))
    node.mesh.stats()
    if has_failed:
        agents.do(lambda: node.agent.disk.disks[0].health.put_out("it has failed"))

    with closing(AgentLink(connect_to(node.mesh.socket))) as link, link.use() as mesh:
        link.check_disks(mesh)
        limit = ResaveLimit(link, logging.getLogger(__name__))
        allowed = [limit.allows(8 * SPACE.chunk_bytes, 0) for _ in range(3)]

    assert allowed == [True, not is_limited, not is_limited]
