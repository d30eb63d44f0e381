"""Waiting for chunks on a specific node, as in a prefill-to-decode handover.

The node reports chunks as it commits them, and they can be fetched before they appear in the cluster index."""

import pytest

from tests.mesh.agent.small_cluster import nodes, put
from tests.mesh.agent.tiers.support import SPACE, chain
from tests.support import content
from tests.support.proxied_agents import beside


def test_handover_chunks_are_reported_on_arrival_and_fetched_without_the_index(agents, monkeypatch):
    a, b = nodes(agents, a=16, b=16)
    monkeypatch.setattr(a.agent.journal, "admit_all", lambda *_: None)
    keys = chain(1)
    assert b.mesh.await_chunks("a", keys) == []
    with beside(lambda: b.mesh.await_chunks("a", keys, wait_s=2)) as answer:
        agents.wait_for(lambda: a.agent.held.handovers._watchers)
        put(a, keys[:2])
        assert answer.result() == [0, 1]
    put(a, keys)
    assert content.get(b.mesh, SPACE, keys, 5)[0] == 2
    assert b.mesh.await_chunks("a", keys, known=2, wait_s=2) == [0, 1, 2, 3]
    assert content.get(b.mesh, SPACE, keys, 5)[0] == 4
    assert a.mesh.await_chunks("a", keys, known=4, wait_s=0.01) == [0, 1, 2, 3]
    assert not a.agent.held.handovers._watchers


@pytest.mark.parametrize("name", ["", "a:1", "127.0.0.1:7950", "gone"])
def test_handover_waits_only_on_live_members(agents, monkeypatch, name):
    _, b, gone = nodes(agents, a=16, b=16, gone=16)
    gone.stop()
    agents.wait_for(lambda: b.agent.node.discovery.reach("gone") is None)
    monkeypatch.setattr(b.agent.network.directory, "_call", None)
    assert b.mesh.await_chunks(name, chain(1), wait_s=2) is None


def test_handover_wait_gives_up_on_a_silent_node(agents):
    _, b = nodes(agents, a=16, b=16)
    agents.do(lambda: agents.network.stall("a"))
    assert b.mesh.await_chunks("a", chain(1), wait_s=0.01) is None
    agents.do(lambda: agents.network.resume("a"))


@pytest.fixture(params=["before the index has it", "after a long queue"])
def stalled_handover(request, agents, monkeypatch):
    """The node b, and the keys that it has been told to load from a, which does not respond."""
    a, b = nodes(agents, a=16, b=16)
    keys = chain(1)
    if request.param == "after a long queue":
        monkeypatch.setattr("kvmesh.agent.fetch.directory.NAMED_S", 0.0)
        put(a, keys)
        agents.wait_for(lambda: [run.run_chunks for run in b.agent.node.discovery.map.runs(keys)] == [4])
    else:
        monkeypatch.setattr(a.agent.journal, "admit_all", lambda *_: None)
        put(a, keys)
    assert b.mesh.await_chunks("a", keys) == [0, 1, 2, 3]

    monkeypatch.setattr("kvmesh.agent.fetch.driver.QUIET_S", 0.01)
    agents.do(lambda: agents.network.stall("a"))
    yield b, keys
    agents.do(lambda: agents.network.resume("a"))


def test_handover_load_abandons_an_unresponsive_node(agents, monkeypatch, stalled_handover):
    b, keys = stalled_handover
    with monkeypatch.context() as patch:
        patch.setattr("kvmesh.agent.fetch.directory.PROBE_TIMEOUT_S", 0.05)
        with b.mesh.get(SPACE, keys, deadline_s=5) as hit:
            assert hit.missing == ("holder_gone",) * 4

    agents.do(lambda: agents.network.resume("a"))
    assert agents.run(b.agent.network.directory.responds("a"))


def test_handover_load_waits_for_a_slow_node_that_responds_to_probes(agents, monkeypatch, stalled_handover):
    b, keys = stalled_handover
    probed = []

    async def responds(node):
        probed.append(node)
        if len(probed) == 2:
            agents.network.resume("a")
        return True

    monkeypatch.setattr(b.agent.network.directory, "responds", responds)
    with b.mesh.get(SPACE, keys, deadline_s=5) as hit:
        assert (hit.missing, probed[:2]) == ((), ["a", "a"])
