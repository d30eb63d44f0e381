"""Second copies (spare replicas of a session's chunks) never displace the only copy of another chunk.

The tests cover drains, disks and drain dry runs."""

import json

import pytest

from tests.mesh.cli.fakes import Cli
from tests.mesh.tiers.support import SPACE, Node, chain

SESSION = chain(0, 8)


def copy_session(source, target, keys=SESSION):
    agents = source.agents
    agents.wait_alive(source.agent, target.name)
    agents.do(lambda: source.agent.spiller.copy_session(target.name, [keys]))
    agents.wait_for(lambda: len(marked(target)) == len(keys))
    agents.wait_for(lambda: all(target.agent.store.order.is_spare_copy(chunk) for chunk in marked(target)))


def marked(node):
    return list(node.agent.store.order.second_copies)


@pytest.fixture
def nodes(agents):
    """`a` is full, and serves a session. `b` is full with the session's second copy, which is its youngest chunk."""
    a = Node(agents, "a", ())
    b = Node(agents, "b", (), join=("a",))
    a.put(chain(1, 8))
    b.put(chain(2, 8))
    a.put(SESSION)
    copy_session(a, b)
    return a, b


def test_drained_chunk_evicts_a_second_copy_even_if_the_copy_is_newer(agents, nodes):
    a, b = nodes
    c = Node(agents, "c", (), join=("a", "b"))
    c.put(old := chain(3, 4))
    agents.do(lambda: [setattr(chunk, "used_s", chunk.used_s - 100) for chunk in c.agent.store.hottest()])
    agents.wait_alive(c.agent, "a", "b")

    assert c.mesh.drain()["lost"]["chunks"] == 0
    assert (b.count(old), b.count(chain(2, 8)), len(marked(b)), a.count(SESSION)) == (4, 8, 4, 8)


def test_a_second_copy_becomes_an_ordinary_chunk_when_its_original_drains(agents, nodes):
    a, b = nodes
    agents.wait_for(lambda: all(a.agent.node.discovery.map.has("b", key) for key in SESSION))
    a.mesh.drain()

    assert (b.count(SESSION), marked(b)) == (8, [])


@pytest.mark.parametrize("is_original_indexed", [True, False])
def test_drained_second_copy_never_evicts_the_only_copy_of_another_chunk(agents, nodes, is_original_indexed):
    a, b = nodes
    c = Node(agents, "c", (), join=("a", "b"))
    c.put(own := chain(3, 8))
    agents.do(lambda: [setattr(chunk, "used_s", chunk.used_s - 100) for chunk in c.agent.store.hottest()])
    agents.wait_alive(b.agent, "c")
    if not is_original_indexed:
        a.agent.adopter.is_stopping = True

    b.mesh.drain()
    assert (c.count(own), c.count(chain(2, 8)), c.count(SESSION), a.count(SESSION)) == (8, 8, 0, 8)


def test_a_stopping_agent_writes_no_second_copy_to_its_disk(agents):
    a = Node(agents, "a", ())
    b = Node(agents, "b", disk_write="asked", join=("a",))
    a.put(SESSION)
    b.put(own := chain(2, 8))
    copy_session(a, b)

    b.restart()
    assert (b.count(own), b.count(SESSION)) == (8, 0)


def test_drain_dry_run_counts_second_copies_as_free_memory(nodes, capsys, monkeypatch):
    cli, half_bytes = Cli(capsys, monkeypatch), 8 * SPACE.chunk_bytes
    of_a, of_b = (json.loads(cli("drain", "--dry-run", "--json", "--agent", node.mesh.socket).out) for node in nodes)

    assert (of_a["free_bytes"], of_b["bytes"]) == (half_bytes, half_bytes)
