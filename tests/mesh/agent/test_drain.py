"""A draining node moves its chunks to its peers, as long as they have free space or colder chunks to evict."""

import time
from random import Random

import pytest

from kvmesh.agent.migration.receiver import adoption
from kvmesh.agent.migration.sender import drain
from kvmesh.base.errors import CallerError, KVMeshError, ProtocolError
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.migration import DrainQuery
from tests.mesh.agent.small_cluster import nodes, put
from tests.mesh.agent.tiers.support import SPACE, chain
from tests.support import content
from tests.support.proxied_agents import beside


def held(node, keys):
    """The number of chunks of `keys` that the node holds. Also checks their content."""
    count = node.agents.do(lambda: node.agent.held.prefix_length(keys))
    assert not count or content.get(node.mesh, SPACE, keys[:count], 5)[0] == count
    return count


def known(agents, node, holder, keys):
    agents.wait_for(lambda: all(node.agent.node.discovery.map.has(holder.name, key) for key in keys))


def test_drain_moves_chunks_with_their_retention_and_labels(agents):
    a, b = nodes(agents, a=32, b=32)
    plain, pinned = put(a, chain(1), label="report"), put(a, chain(2), pin=True)
    kept, short = put(a, chain(3)), put(a, chain(4), ttl_s=100)
    a.mesh.keep(kept, 200, until_used=True)
    document = a.mesh.drain()
    assert document["nodes"] == [{"name": "b", "chunks": 16, "bytes": 16 * SPACE.chunk_bytes, "pinned": 4, "kept": 4}]
    assert not any(document["lost"].values())
    table, now = b.agent.store.retention, time.monotonic()
    assert (table.pinned, set(table.kept), set(table.expiring)) == (set(pinned), set(kept), set(short))
    assert table.expiring[short[0]] - now == pytest.approx(95, abs=5)
    assert (table.kept[kept[0]].until_s - now, table.kept[kept[0]].until_used) == (pytest.approx(195, abs=5), True)
    assert a.mesh.put(SPACE, {key: content.fill(key) for key in chain(5)}).refused == 4
    a.stop()
    assert [held(b, keys) for keys in (plain, pinned, kept, short)] == [4] * 4
    assert [row["model"] for row in b.mesh.map()["namespaces"]] == [SPACE.model]
    assert b.mesh.purge(label="report", dry_run=True)["chunks"] == 4
    assert b.mesh.purge(model=SPACE.model, dry_run=True)["chunks"] == 16


def test_drain_transfers_only_the_pin_if_a_peer_already_holds_the_chunk(agents):
    a, b, c = nodes(agents, a=16, b=16, c=64)
    keys = put(a, chain(1), pin=True)
    known(agents, a, b, put(b, keys))
    assert [(row["name"], row["pinned"]) for row in a.mesh.drain()["nodes"]] == [("b", 4)]
    assert a.mesh.stats()["transport"]["bytes_served"] == 0
    assert (b.agent.store.retention.pinned, held(c, keys)) == (set(keys), 0)


def test_drain_moves_pins_first_and_evicts_no_hotter_chunks(agents):
    a, b = nodes(agents, a=16, b=12)
    pinned, coldest = put(a, chain(1), pin=True), put(a, chain(2))
    *colds, warm, hot = put(b, chain(3)), put(b, chain(4)), put(a, chain(5)), put(b, chain(6))
    for node, keys, age_s in ((a, coldest, 40), (b, colds[0] + colds[1], 30), (a, warm, 20), (b, hot, 10)):
        for key in keys:
            node.agent.store.get(key).used_s -= age_s
    lost = a.mesh.drain()["lost"]
    assert (lost["chunks"], lost["pinned"]) == (4, 0)
    assert [agents.do(lambda k=keys: b.agent.store.prefix_length(k)) for keys in (pinned, warm, hot)] == [4] * 3
    assert [held(b, keys) for keys in (coldest, *colds)] == [0] * 3
    agents.wait_for(lambda: b.agent.store.hottest()[-1].key == warm[-1])  # a drained chunk keeps its age


def test_drain_fills_one_peer_with_a_chains_prefix_and_sends_the_rest_to_the_next(agents):
    a, b, c = nodes(agents, a=16, b=8, c=6)
    keys = put(a, chain(1, 16))
    document = a.mesh.drain()
    assert ([row["chunks"] for row in document["nodes"]], document["lost"]["chunks"]) == ([8, 6], 2)
    assert (held(b, keys), held(c, keys[8:])) == (8, 6)


def test_drain_does_not_evict_a_peers_chunks_that_the_draining_node_also_holds(agents):
    a, b = nodes(agents, a=16, b=8)
    cold, shared = put(b, chain(1)), put(b, chain(2))
    known(agents, a, b, shared)
    assert content.get(a.mesh, SPACE, shared, 5)[0] == 4
    known(agents, b, a, shared)
    own = put(a, chain(3), pin=True)
    a.mesh.drain()
    assert (a.mesh.stats()["transport"]["bytes_read"], held(b, cold)) == (4 * SPACE.chunk_bytes, 0)
    assert (b.mesh.stats()["transport"]["bytes_read"], held(b, shared), held(b, own)) == (4 * SPACE.chunk_bytes, 4, 4)


def test_drain_moves_chunks_on_disk(agents):
    a, b = nodes(agents, disks=(64,), a=8, b=64)
    chains = []
    for seed in range(5):
        chains.append(put(a, chain(seed), pin=False))
        agents.wait_for(lambda: a.agent.disk.get(chains[-1][-1]) is not None and not a.agent.disk.offloader.unwritten)
    assert not a.mesh.drain()["lost"]["chunks"]
    assert [held(b, keys) for keys in chains] == [4] * 5


def test_drain_is_refused_if_no_peer_takes_chunks(agents):
    a, b = nodes(agents, a=16, b=16)
    put(a, chain(1))
    agents.do(b.agent.leaving.decline_offers)
    with pytest.raises(CallerError, match="no other agent"):
        a.mesh.drain()
    assert held(a, put(a, chain(2))) == 4


def test_a_remote_client_drains_no_node_that_it_has_not_named(agents):
    _, b = nodes(agents, a=16, b=16)
    request = calls.CALL_PREFIX + calls.encode(DrainQuery(1.0))
    with pytest.raises(KVMeshError, match="only on its socket"):
        agents.run(b.agent.node.transport.call("a:1", request, timeout_s=5))


@pytest.mark.parametrize(("room", "lost"), [(16, 0), (8, 4)])
@pytest.mark.long  # a drain waits up to 10 s for a failed peer
def test_drain_resends_chunks_taken_by_failed_peer(agents, monkeypatch, room, lost):
    monkeypatch.setattr(drain, "BATCHES_AT_ONCE", 1)
    a, b, c = nodes(agents, a=16, b=64, c=room)
    for seed in (1, 2):
        put(a, chain(seed), pin=True)
    real_adopt = b.agent.adopter.adopt

    async def adopt_once(query):
        if b.agent.store.retention.pinned:
            raise ProtocolError("it has failed")
        return await real_adopt(query)

    b.agent.adopter.adopt = adopt_once
    document = a.mesh.drain()
    assert [(row["name"], row["pinned"]) for row in document["nodes"]] == [("c", 8 - lost)]
    assert (document["lost"]["pinned"], len(c.agent.store.retention.pinned)) == (lost, 8 - lost)


def test_drain_moves_all_labels_of_a_shared_prefix(agents):
    a, b = nodes(agents, a=16, b=16)
    keys = chain(1)
    for number in range(40):
        put(a, keys, label=f"customer {number}")
    a.mesh.drain()
    a.stop()
    agents.wait_for(lambda: "a" not in b.agent.node.discovery.agents())
    done = [b.mesh.purge(label=label) for label in ("a stranger", "customer 0")]
    assert [(report["complete"], report["chunks"]) for report in done] == [(True, 0), (True, 4)]


@pytest.mark.parametrize("disks", [(), (16,)], ids=["memory", "disk"])
def test_drain_does_not_displace_the_retained_chunks_of_a_peer(agents, disks):
    b, a = nodes(agents, disks, b=16, a=16)
    b.mesh.keep(own := put(b, chain(1, 6)), 86_400)
    b.settle()
    a.mesh.keep(theirs := put(a, chain(2, 8)), 60)
    put(a, chain(3, 8))
    document = a.mesh.drain()
    assert (b.mesh.count_retained(own), b.mesh.count_retained(theirs)) == (6, 2)
    assert (document["nodes"][0]["kept"], document["lost"]["kept"]) == (2, 6)


def test_drain_moves_chunks_unpinned_once_the_peers_pin_limit_is_reached(agents):
    a, b = nodes(agents, a=16, b=16)
    keys = put(a, chain(1, 12), pin=True)
    document = a.mesh.drain()
    assert (document["nodes"][0]["pinned"], document["lost"]["pinned"], document["lost"]["chunks"]) == (8, 4, 0)
    assert (b.agent.store.retention.pinned, held(b, keys)) == (set(keys[:8]), 12)


def test_drain_report_matches_what_the_peer_holds_afterwards(agents, caplog):
    a, b = nodes(agents, a=64, b=16)
    for seed in range(8):
        a.mesh.keep(put(a, chain(seed)), 3600)
    document, store = a.mesh.drain(), b.mesh.stats()["store"]
    assert [(row["chunks"], row["kept"]) for row in document["nodes"]] == [(store["chunks"], store["kept_chunks"])]
    assert (document["lost"]["chunks"], document["lost"]["kept"]) == (16, 24)


def test_drain_logs_a_warning_for_lost_chunks(agents, caplog):
    a, _ = nodes(agents, a=16, b=8)
    put(a, chain(1, 12))
    a.mesh.drain()
    assert [record.levelname for record in caplog.records if "lost: 4 chunks" in record.message] == ["WARNING"]


@pytest.mark.virtual_time
def test_pins_moved_by_a_drain_are_released_when_the_original_node_repins(agents):
    a, b = nodes(agents, a=32, b=32)
    again, both, once = (put(a, chain(seed), pin=True) for seed in (1, 2, 3))
    a.mesh.drain()
    b.mesh.pin(both)
    a.settings["join"] = ("b",)
    a.restart()
    for keys in (once, both, again):
        put(a, keys, pin=keys is not once)
    agents.advance(3 * adoption.RELEASE_INTERVAL_S)
    assert b.agent.store.retention.pinned == {*both, *once}


def test_drain_keeps_the_longer_ttl_when_the_peer_already_has_the_chunk(agents):
    a, b = nodes(agents, a=16, b=16)
    known(agents, a, b, put(b, put(a, chain(1)), ttl_s=100))
    a.mesh.drain()
    assert not b.agent.store.retention.expiring


@pytest.mark.parametrize(("reason", "moved"), [("", 0), ("it is not mounted", 4)])
def test_shutdown_drains_to_peers_if_no_local_disk_is_usable(agents, reason, moved):
    a, b = nodes(agents, (16,), a=16, b=16)
    a.agent.disk.disks[0].health.reason = reason
    keys = put(a, chain(1), pin=True)
    agents.run(a.agent.leave())
    assert held(b, keys) == moved


def test_a_drain_ends_at_its_time_limit(agents, monkeypatch):
    a, b = nodes(agents, a=16, b=16)
    put(a, chain(1), pin=True)
    monkeypatch.setattr(b.agent.fetcher.reads.transport, "start", lambda *_, ended, **__: ended)
    assert a.mesh.drain(timeout_s=0.5)["lost"]["pinned"] == 4


@pytest.mark.parametrize("seed", range(8))
def test_concurrent_drains_lose_no_chunks_if_the_remaining_nodes_have_capacity(agents, seed):
    random = Random(seed)
    everyone = nodes(agents, a=64, b=64, c=64, d=160, e=160)
    chains = []
    for _ in range(12):
        front = random.choice([[], [7] * 8, [9] * 12])
        chains.append(SPACE.chain(front + random.choices(range(99), k=4 * random.randint(1, 4))))
        is_pinned = len(chains) <= 3
        for node in random.sample(everyone, random.randint(1, 2)):
            put(node, chains[-1], pin=is_pinned)
    *leaving, d, e = everyone
    with beside(leaving[0].mesh.drain), beside(leaving[1].mesh.drain):
        leaving[2].mesh.drain()
    for node in leaving:
        node.stop()
    assert all(d.agent.store.get(key) or e.agent.store.get(key) for keys in chains for key in keys)
    assert d.agent.store.retention.pinned | e.agent.store.retention.pinned == {
        key for keys in chains[:3] for key in keys
    }


@pytest.mark.parametrize(("is_deleted", "lost"), [(False, 1), (True, 0)])
def test_chunk_evicted_during_a_drain_before_it_is_sent_is_reported_as_lost(agents, monkeypatch, is_deleted, lost):
    a, _ = nodes(agents, a=4, b=32)
    keys, store = put(a, chain(1)), a.agent.store

    async def meanwhile(*arguments, real=drain.Drain._send, **terms):
        monkeypatch.undo()
        if is_deleted:
            a.agent.held.delete(keys[-1:])
        store.add_owner("a read from disk")
        assert store.reserve_copy("a read from disk", b"k" * 32, SPACE.id_bytes, SPACE.chunk_bytes) >= 0
        store.drop_owner("a read from disk")
        await real(*arguments, **terms)

    monkeypatch.setattr(drain.Drain, "_send", meanwhile)
    document = a.mesh.drain()
    assert (document["nodes"][0]["chunks"], document["lost"]["chunks"]) == (3, lost)
