"""Twenty kvmesh nodes and three Serf agents converge on one membership view.

The kvmesh nodes share a process, but each has its own sockets."""

from __future__ import annotations

import asyncio
import base64
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvmesh.discovery.gossip.wire import compression
from tests.discovery.support import key
from tests.interop.gossip_nodes import GossipNodes
from tests.interop.support import KINDS, SLACK_S, key_of
from tests.support.serf import LAN, LATE, STOPPED, SUSPECTED, SerfAgent, installed
from tests.support.waiting import wait_until_async

pytestmark = [
    pytest.mark.skipif(not installed(), reason="serf is not installed"),
    pytest.mark.cluster,
    pytest.mark.slow,  # starts real processes, and waits for Serf's timers
    pytest.mark.exclusive,  # twenty nodes get one process's CPU share, and need most of a core while they join
]

OURS = [f"n{number}" for number in range(20)]
LATE_AT_MOST = 10
"""The number of late probes that Serf may report, since the kvmesh nodes share one event loop. Each Serf agent sends a
probe every second, so wrong answers would cause dozens of reports."""


@pytest.mark.parametrize("kind", KINDS)
def test_twenty_kvmesh_nodes_and_three_serf_agents_converge(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = key_of(kind)
    decompressed = []
    decompress = compression.decompress

    def counted(data: bytes, limit: int) -> bytes:
        decompressed.append(len(data))
        return decompress(data, limit)

    monkeypatch.setattr(compression, "decompress", counted)
    with ExitStack() as stack:
        serfs = [stack.enter_context(SerfAgent(name, tmp_path, key=secret)) for name in ("s1", "s2", "s3")]
        for agent in serfs[1:]:
            agent.join(serfs[0].address)
        tracer = sys.gettrace()
        sys.settrace(None)  # with coverage tracing on a busy machine, one loop is too slow for twenty nodes
        try:
            asyncio.run(scene(serfs, base64.b64decode(secret)))
        finally:
            sys.settrace(tracer)
        assert decompressed, "Serf compresses its push/pulls, and none was decompressed"
        late = (STOPPED, LATE, SUSPECTED)
        assert {agent.name: agent.complaints(*late) for agent in serfs} == {agent.name: [] for agent in serfs}
        assert sum(agent.says("|".join(late)) for agent in serfs) <= LATE_AT_MOST


async def scene(serfs: list[SerfAgent], secret: bytes) -> None:
    gossip_nodes = GossipNodes(secret)
    try:
        for number, name in enumerate(OURS):
            join = serfs[number % 3].address if number % 4 == 0 else gossip_nodes.networks[OURS[number // 2]].address
            await gossip_nodes.start(name, [join])
        everyone = dict.fromkeys([*OURS, *(agent.name for agent in serfs)], "alive")
        await gossip_nodes.wait_states(
            everyone, 65
        )  # a missed broadcast is repaired by a push/pull: Serf's are 30 s apart
        await wait_serf_states(serfs, everyone, 65)

        for number, name in enumerate(OURS):
            gossip_nodes.admit(name, number)
        for name in OURS:
            await wait_until_async(lambda name=name: knows_all(gossip_nodes, name), 20, f"{name} knows what all hold")

        await gossip_nodes.stop("n7")
        await gossip_nodes.stop("n13")
        serfs[2].kill()
        after = everyone | {"n7": "left", "n13": "left", "s3": "failed"}
        await gossip_nodes.wait_states(after, LAN.failed_within_s(len(everyone)))
        await wait_serf_states(serfs[:2], after, LAN.failed_within_s(len(everyone)) + SLACK_S)
        for name, node in gossip_nodes.nodes.items():
            network = gossip_nodes.networks[name].counters
            assert (dict(network.refused), dict(network.left_out), network.unexpected_errors) == ({}, {}, 0), name
            assert node.stats().unexpected_errors == 0
    finally:
        await gossip_nodes.stop_all()


def knows_all(gossip_nodes: GossipNodes, name: str) -> bool:
    seen = gossip_nodes.nodes[name].map
    return all(seen.has(other, key(number)) for number, other in enumerate(OURS) if other != name)


async def wait_serf_states(agents: list[SerfAgent], wanted: dict[str, str], timeout_s: float) -> None:
    for agent in agents:

        async def seen(agent: SerfAgent = agent) -> bool:
            return await asyncio.to_thread(agent.states) == wanted

        await wait_until_async(seen, timeout_s, f"serf {agent.name} sees {wanted}")
