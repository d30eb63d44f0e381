"""Zones, with real agents. A node's zone is the first letter of its name; x has none."""

import pytest

from kvmesh.agent.fetch.events import Holder
from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import AgentSettings
from kvmesh.protocol.queries.fetches import Referral
from kvmesh.tools.answers import transfer
from tests.mesh.agent.small_cluster import put
from tests.mesh.agent.tiers.support import SPACE, Node, chain
from tests.support import content

CACHE = {"is_cache_node": True, "memory": 64}


@pytest.fixture(autouse=True)
def notices_members_at_once(monkeypatch):
    monkeypatch.setattr("kvmesh.agent.migration.sender.spill.MEMBERS_FRESH_S", 0.02)
    monkeypatch.setattr("kvmesh.node.zones.FRESH_S", 0.0)


def zoned(agents, **settings):
    started = []
    for name, own in settings.items():
        join = tuple(node.name for node in started)
        started.append(Node(agents, name, (), zone=name[0].strip("x"), join=join, **own))
    for node in started:
        agents.wait_alive(node.agent, *settings)
    return started


def indexed(node, holder, keys):
    node.agents.wait_for(lambda: all(node.agent.node.discovery.map.has(holder.name, key) for key in keys))
    return keys


def served_bytes(node):
    return node.mesh.stats()["transport"]["bytes_served"]


def get(node, keys):
    return content.get(node.mesh, SPACE, keys, 5)[0]


def test_chunks_are_fetched_within_a_zone_and_the_miss_elsewhere_is_explained(agents):
    a1, a2, b1 = zoned(agents, a1={}, a2={}, b1={})
    keys = indexed(b1, a1, indexed(a2, a1, put(a1, chain(1))))

    assert (b1.mesh.lookup(SPACE, keys).chunks, b1.mesh.prefetch(SPACE, keys)) == (0, 0)
    with b1.mesh.get(SPACE, keys, deadline_s=5) as hit:
        assert hit.missing == ("other_zone",) * 4
    assert served_bytes(a1) == 0
    assert get(a2, keys) == 4

    explained = b1.mesh.explain(SPACE, keys)["by_chunk"][0]
    assert (explained["reason"], explained["node"], "a1" in explained["holders"]) == ("other_zone", "a1", True)
    assert {node["name"]: node["zone"] for node in b1.mesh.nodes()["nodes"]} == {"a1": "a", "a2": "a", "b1": "b"}
    [problem] = (problem for problem in a1.mesh.problems() if problem["cause"] == "lost_to_zones")
    assert (problem["nodes"], problem["alerts"]) == (["b1"], False)


@pytest.mark.parametrize("other", [{"x": {}}, {"b1": {"crosses_zones": True}}], ids=["no zone", "--cross-zones"])
def test_node_that_is_not_bound_to_a_zone_shares_in_both_directions(agents, other):
    a1, unbound = zoned(agents, a1={}, **other)

    assert get(unbound, indexed(unbound, a1, put(a1, chain(1)))) == 4
    assert get(a1, indexed(a1, unbound, put(unbound, chain(2)))) == 4


def test_copy_in_another_zone_does_not_help_a_fetch(agents):
    a1, a2, b1 = zoned(agents, a1={}, a2={}, b1={})
    keys = chain(1, 8)
    indexed(a2, a1, put(a1, keys[:4]))
    indexed(a2, b1, put(b1, keys))

    assert (get(a2, keys), served_bytes(b1)) == (4, 0)


def test_reader_in_another_zone_is_no_relay(agents):
    a1, _, _, x = zoned(agents, a1={}, a2={}, b1={}, x={})
    referrals = a1.agent.fetcher._referrals

    def relay_if_referred_to(name):
        x.agent.relays.refer = lambda *_: Referral(4, name, 4, 1)
        _, relay = agents.run(referrals.ask(Holder([range(4)], address="x:1"), chain(1)))
        return relay and relay.name

    assert (relay_if_referred_to("a2"), relay_if_referred_to("b1")) == ("a2", None)


def test_purge_reaches_all_zones(agents):
    a1, b1 = zoned(agents, a1={}, b1={})
    keys = put(b1, chain(1), label="report")

    assert a1.mesh.purge(label="report")["complete"]
    assert b1.count(keys) == 0


def test_handover_crosses_with_a_prefix_that_only_a_peer_of_the_prefill_node_has(agents, monkeypatch):
    monkeypatch.setattr("kvmesh.agent.fetch.directory.NAMED_S", 0.0)  # the request has waited in the decoder's queue
    a1, a2, b1 = zoned(agents, a1={}, a2={}, b1={})
    keys = chain(1, 8)
    indexed(b1, a2, put(a2, keys[:4]))
    indexed(b1, a1, put(a1, keys[4:]))
    other = indexed(b1, a1, put(a1, chain(2)))

    assert b1.mesh.await_chunks("a1", keys) == [4, 5, 6, 7]
    assert (get(b1, keys), get(b1, other)) == (8, 0)


@pytest.mark.parametrize(("reader", "is_kept"), [("a2", False), ("b1", True)])
def test_copy_that_was_handed_to_another_zone_is_not_evicted_first(agents, reader, is_kept):
    a1, decoder = zoned(agents, a1={"memory": 8}, **{reader: {}})
    put(a1, chain(1))
    handed = put(a1, chain(2))
    decoder.mesh.await_chunks("a1", handed)
    assert get(decoder, handed) == 4
    indexed(a1, decoder, handed)

    put(a1, chain(3))

    assert a1.count(handed) == 4 * is_kept


def test_check_of_answers_crosses(agents):
    a1, b1 = zoned(agents, a1={}, b1={})
    keys = put(a1, chain(1))

    assert transfer.prefetch(b1.mesh, [(SPACE, keys)]).size_bytes == 4 * SPACE.chunk_bytes


def fill_and_spill(node, cache):
    """Fill the memory of `node` until its first prompt is only on `cache`. Returns that prompt."""
    node.agents.wait_for(lambda: cache.name in node.agent.spiller._sizes)
    first, *_ = (put(node, chain(seed)) for seed in range(4))
    indexed(node, cache, first)
    node.agents.wait_for(lambda: not node.agent.store.stats().leases)
    put(node, chain(4))
    assert node.count(first) == 0
    return first


def test_zone_without_a_cache_node_spills_to_another_and_gets_its_chunks_back(agents):
    a1, b_cache = zoned(agents, a1={}, b_cache=CACHE)
    keys = fill_and_spill(a1, b_cache)

    assert get(a1, keys) == 4


def test_zone_with_a_cache_node_uses_no_other(agents):
    b_cache, a_cache, a1 = zoned(agents, b_cache=CACHE | {"memory": 1024}, a_cache=CACHE, a1={})
    foreign = indexed(a1, b_cache, put(b_cache, chain(9)))
    keys = fill_and_spill(a1, a_cache)

    assert (get(a1, keys), get(a1, foreign)) == (4, 0)
    assert b_cache.mesh.stats()["cache_node"]["taken"] == 0


def test_chunk_is_spilled_although_another_zone_has_it(agents):
    b1, a_cache, a1 = zoned(agents, b1={"memory": 64}, a_cache=CACHE, a1={})
    indexed(a1, b1, put(b1, chain(0)))

    assert get(a1, fill_and_spill(a1, a_cache)) == 4


def test_drain_rather_evicts_colder_chunks_in_its_zone_than_crosses(agents):
    a1, a2, b1 = zoned(agents, a1={}, a2={"memory": 8}, b1={"memory": 64})
    put(a2, chain(1, 8))
    agents.do(lambda: [setattr(chunk, "used_s", chunk.used_s - 10) for chunk in a2.agent.store.hottest()])
    own = put(a1, chain(2))
    also_abroad = indexed(a1, b1, put(b1, put(a1, chain(3))))

    assert [row["name"] for row in a1.mesh.drain()["nodes"]] == ["a2"]
    assert (a2.count(own), a2.count(also_abroad)) == (4, 4)


@pytest.mark.parametrize("neighbours", [{}, {"a2": {"memory": 4}}], ids=["alone in its zone", "its zone is full"])
def test_drain_crosses_where_its_zone_has_no_place(agents, neighbours):
    a1, b1, *others = zoned(agents, a1={}, b1={}, **neighbours)
    keys = put(a1, chain(1))
    for other in others:
        put(other, chain(2), pin=True)

    assert not any(a1.mesh.drain()["lost"].values())
    assert b1.count(keys) == 4


def test_conversation_stays_in_its_zone_unless_the_queue_there_is_long(agents, monkeypatch):
    monkeypatch.setattr("kvmesh.node.scoring.loads.LOAD_FRESH_S", 0.0)
    nodes = a1, _, b1 = zoned(agents, a1={}, a2={}, b1={})
    keys = indexed(b1, a1, put(a1, chain(1, 16)))
    tokens = 16 * SPACE.chunk_tokens

    def chosen(*queue_tokens):
        for node, queued in zip(nodes, queue_tokens, strict=True):
            node.mesh.tell_load(queued, 100.0)
        return b1.mesh.route(SPACE, keys, will_send=False)["node"]

    assert chosen(0, 0, 0) == "a1"
    assert chosen(2 * tokens, tokens // 4, 0) == "a2"
    assert chosen(10 * tokens, 10 * tokens, 0) == "b1"


@pytest.mark.slow
@pytest.mark.virtual_time
def test_links_are_probed_only_within_a_zone(agents):
    space = content.space_of(1 << 20)
    a1, a2, b1 = zoned(agents, a1={"memory": 4096}, a2={"memory": 4096}, b1={"memory": 4096})
    for seed, holder in enumerate((a2, b1)):
        holder.mesh.put(space, {key: content.fill(key) for key in chain(seed, 2, space)})
    a1.agent.network.link_probe._is_wanted = lambda: True

    agents.advance(30)

    assert (served_bytes(a2) > 0, served_bytes(b1)) == (True, 0)


@pytest.mark.parametrize("zone", ["us east", "a" * 64, "a\n", "\x1b[2J"])
def test_invalid_zone_is_refused(zone):
    with pytest.raises(SettingsError, match="--zone"):
        AgentSettings(name="a", zone=zone)
