"""SWIM's node table: capacity, state changes, probe order and random peer selection."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from kvmesh.discovery.gossip.swim.nodes import ALIVE, DEAD, LEFT, SUSPECT, NodeTable, SwimNode
from kvmesh.discovery.gossip.swim.suspicion import Suspicion
from kvmesh.discovery.gossip.wire.messages import VERSIONS, NodeState, PushedNode
from kvmesh.discovery.limits import FAILED_FORGOTTEN_S
from tests.discovery.swim.support import alive, at, only


def node(number: int, state: NodeState = ALIVE, *, changed_at: float = 0.0) -> SwimNode:
    return SwimNode(f"n{number}", at(number), b"1", VERSIONS, 1, state, changed_at, changed_at)


def table_of(*nodes: SwimNode, nodes_max: int = 1000, seed: int = 0) -> NodeTable:
    """Build a node table whose local node is the first of `nodes`."""
    table = NodeTable(nodes[0], Random(seed), nodes_max)
    for peer in nodes[1:]:
        assert table.add(peer)
    return table


def names_of_a_round(table: NodeTable, count: int) -> list[str]:
    found = [table.next_to_probe(0.0) for _ in range(count)]
    return [peer.name for peer in found if peer is not None]


def test_each_peer_is_probed_once_per_shuffled_round():
    nodes = [node(number) for number in range(1, 12)]
    table = table_of(*nodes)
    names_of_a_round(table, 10)  # skip the first round, which is not reshuffled
    orders = [names_of_a_round(table, 10) for _ in range(5)]
    for order in orders:
        assert sorted(order) == sorted(peer.name for peer in nodes[1:])
    assert len(set(map(tuple, orders))) == 5, "each round has an order of its own"


def test_suspects_are_probed_but_dead_and_left_nodes_are_not():
    suspect = node(2, SUSPECT)
    table = table_of(node(1), suspect, node(3, DEAD), node(4, LEFT))
    assert names_of_a_round(table, 5) == ["n2"] * 5
    table.set_state(suspect, DEAD, 1.0)
    assert table.next_to_probe(1.0) is None


def test_lone_node_has_no_probe_target():
    assert table_of(node(1)).next_to_probe(0.0) is None


def test_new_node_gets_random_position_in_probe_order():
    """If a new node were appended, its crash would be detected only after all other nodes had been probed."""
    places = Counter[int]()
    for seed in range(600):
        table = table_of(*(node(number) for number in range(1, 6)), seed=seed)
        table.add(node(6))
        places[[peer.name for peer in table].index("n6")] += 1
    assert set(places) == {0, 1, 2, 3, 4, 5}
    assert all(60 <= count <= 140 for count in places.values()), places


def test_full_table_admits_a_node_only_by_evicting_a_dead_or_left_one():
    table = table_of(node(1), node(2), node(3), nodes_max=3)
    assert not table.add(node(4))
    assert len(table) == table.live_count == 3
    assert table.get("n4") is None
    table.set_state(table.get("n2") or node(2), LEFT, 20.0)
    table.set_state(table.get("n3") or node(3), DEAD, 10.0)
    assert table.add(node(4))
    assert sorted(peer.name for peer in table) == ["n1", "n2", "n4"], "who is gone longest makes room"
    assert (len(table), table.live_count, table.get("n3")) == (3, 2, None)


def test_live_count_excludes_dead_and_left_nodes():
    table = table_of(node(1), node(2, DEAD))
    other = table.get("n2")
    assert other is not None
    for state, there in [(DEAD, 1), (ALIVE, 2), (SUSPECT, 2), (LEFT, 1), (DEAD, 1), (SUSPECT, 2), (ALIVE, 2)]:
        table.set_state(other, state, 5.0)
        assert (table.live_count, other.state, other.changed_at) == (there, state, 5.0)


def test_leaving_suspect_state_clears_suspicion():
    table, suspect = table_of(node(1)), node(2, SUSPECT)
    table.add(suspect)
    for state in (ALIVE, DEAD, LEFT):
        suspect.suspicion = Suspicion("n3", wanted=0, min_s=1.0, max_s=6.0, now=0.0)
        table.set_state(suspect, state, 0.0)
        assert suspect.suspicion is None
    suspect.suspicion = Suspicion("n3", wanted=0, min_s=1.0, max_s=6.0, now=0.0)
    table.set_state(suspect, SUSPECT, 0.0)
    assert suspect.suspicion is not None


def test_dead_and_left_nodes_are_reaped_after_a_day():
    table = table_of(node(1), node(2), node(3, DEAD, changed_at=10.0), node(4, LEFT, changed_at=20.0))
    for now, names in [
        (10.0 + FAILED_FORGOTTEN_S - 1, ["n1", "n2", "n3", "n4"]),
        (10.0 + FAILED_FORGOTTEN_S, ["n1", "n2", "n4"]),
        (20.0 + FAILED_FORGOTTEN_S, ["n1", "n2"]),
    ]:
        for _ in range(3):  # nodes are reaped at the end of a probe round
            assert (found := table.next_to_probe(now)) is not None
            assert found.name == "n2"
        assert sorted(peer.name for peer in table) == names
    assert table.get("n3") is None


@pytest.mark.parametrize("size", [1, 2, 5, 9, 10, 63, 200])
@pytest.mark.parametrize("count", [1, 3, 64])
def test_random_nodes_are_distinct_and_exclude_self(size: int, count: int):
    table = table_of(*(node(number) for number in range(size)))
    drawn = Counter[str]()
    for _ in range(20):
        found = table.random_nodes(count, lambda peer: True)
        names = [peer.name for peer in found]
        assert len(set(names)) == len(names) == min(count, size - 1)
        assert "n0" not in names
        drawn.update(names)
    if size > 1:
        assert len(drawn) >= min(size - 1, 5), "they are not always the same ones"


def test_random_nodes_finds_single_match_in_large_table():
    table = table_of(*(node(number) for number in range(500)))
    assert [peer.name for peer in table.random_nodes(3, lambda peer: peer.name == "n321")] == ["n321"]
    assert table.random_nodes(3, lambda peer: False) == []


def test_random_nodes_are_drawn_uniformly():
    table = table_of(*(node(number) for number in range(20)))
    drawn = Counter(only(table.random_nodes(1, lambda peer: True)).name for _ in range(4000))
    assert len(drawn) == 19, "all but this node"
    assert all(120 <= count <= 290 for count in drawn.values()), drawn


def test_protocol_versions_determine_crc_and_nack_support():
    assert (node(1).reads_crc, node(1).sends_nack) == (True, True)
    old = node(2)
    old.versions = bytes([1, 3, 3, 2, 5, 5])
    assert (old.reads_crc, old.sends_nack) == (False, False)
    old.versions = bytes([1, 4, 4, 2, 5, 5])
    assert (old.reads_crc, old.sends_nack) == (False, True)
    old.versions = b""
    assert (old.reads_crc, old.sends_nack) == (False, False)


def test_rtt_samples_are_smoothed():
    peer = node(1)
    peer.record_rtt(0.1)
    assert peer.rtt_s == 0.1
    peer.record_rtt(0.2)
    assert peer.rtt_s == pytest.approx(0.12)


def test_node_builds_its_alive_message_and_push_pull_entry():
    peer = node(5, SUSPECT)
    assert peer.alive() == alive("n5")
    assert peer.pushed() == PushedNode("n5", at(5).ip, at(5).port, b"1", 1, SUSPECT, VERSIONS)
