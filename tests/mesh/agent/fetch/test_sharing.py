"""Sharing chunks among two or three nodes.

Each chunk is fetched once, from the best holder, and a failed peer causes nothing worse than cache misses."""

from __future__ import annotations

import threading

import torch

import kvmesh
from kvmesh.agent.fetch.survey import PLAN_HOLDERS_MAX
from tests.mesh.agent.fetch.support import reader
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, pair, put, tensor
from tests.support.waiting import wait_until


def test_chunks_put_on_one_node_are_fetched_by_another(agents: LocalAgents) -> None:
    a, b = pair(agents)
    chain = chain_of(SPACE, 5)
    tensors = put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    mesh = agents.mesh("b")
    with mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True))
        assert (hit.fetched, hit.bytes_moved) == (5, 5 * SPACE.chunk_bytes)
    with mesh.get(SPACE, chain) as hit:
        assert (hit.count, hit.fetched) == (5, 0), "fetched once, local from then on"
    agents.wait(a, lambda: a.node.discovery.map.has("b", chain[0]))
    assert {h["node"] for h in mesh.locate(chain)["holders"]} == {"a", "b"}


def test_gaps_in_a_locally_cached_chain_are_fetched_from_peers(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 6)
    mesh_a, mesh_b = agents.mesh("a"), agents.mesh("b")
    tensors = put(mesh_a, SPACE, chain)
    mesh_b.put(SPACE, {chain[i]: tensors[i] for i in (0, 2, 5)})
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    with mesh_b.get(SPACE, chain, deadline_s=5) as hit:
        assert (hit.count, hit.fetched) == (6, 3)
        assert all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True))


def test_get_assembles_a_chain_from_two_peers_that_each_hold_a_part(agents: LocalAgents) -> None:
    for name, join in (("a", ()), ("b", ("a",)), ("c", ("a", "b"))):
        agent = agents.start(name, join=join)
    chain = chain_of(SPACE, 6)
    tensors = [tensor(SPACE, i) for i in range(6)]
    agents.mesh("a").put(SPACE, {chain[0]: tensors[0], chain[4]: tensors[4], chain[5]: tensors[5]})
    agents.mesh("b").put(SPACE, {chain[i]: tensors[i] for i in range(4)})
    held = agent.node.discovery.map
    agents.wait(agent, lambda: held.has("a", chain[5]) and held.has("b", chain[0]) and held.has("b", chain[3]))
    with agents.mesh("c").get(SPACE, chain, deadline_s=5) as hit:
        assert (hit.count, hit.fetched) == (6, 6)
        assert all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True))


def test_concurrent_gets_of_the_same_chunks_are_coalesced_into_one_fetch(agents: LocalAgents) -> None:
    a, b = pair(agents)
    chain = chain_of(SPACE, 3)
    tensors = put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    mesh = agents.mesh("b")
    together = threading.Barrier(12)
    right = []

    def read() -> None:
        together.wait()
        with mesh.get(SPACE, chain, deadline_s=10) as hit:
            right.append(all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True)))

    threads = [threading.Thread(target=read) for _ in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert right == [True] * 12
    assert a.node.transport.stats().chunks_served == 3
    agents.wait_for(lambda: b.store.stats().leases == 0)


def test_read_of_a_chunk_that_the_holder_evicted_corrects_the_stale_index(agents: LocalAgents) -> None:
    a, b = pair(agents)
    chain = chain_of(SPACE, 3)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))

    def evict_unheard() -> None:
        a.journal.on_change.clear()  # a publishes no changes, so b reads with a stale index
        a.store.retention.delete({chain[1]})

    agents.do(evict_unheard)
    with agents.mesh("b").get(SPACE, chain, deadline_s=5) as hit:
        assert (hit.count, hit.reason) == (1, "miss")
    assert not agents.do(lambda: b.node.discovery.map.has("a", chain[1]))
    assert agents.do(b.store.stats).reserved_chunks == 0

    def listen_again() -> None:
        a.journal.on_change.append(a.node.discovery._journal_changed)

    agents.do(listen_again)


def test_get_from_a_stalled_holder_times_out_without_leaking_reservations(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 3)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.do(lambda: agents.network.stall("a"))
    mesh = agents.mesh("b")
    mesh.put(SPACE, {chain[0]: tensor(SPACE, 0)})
    with mesh.get(SPACE, chain, deadline_s=0.05) as hit:
        assert (hit.count, hit.reason) == (1, "deadline")
    agents.wait_for(lambda: b.store.stats().reserved_chunks == 0)
    agents.do(lambda: agents.network.resume("a"))


def test_hit_closed_early_releases_all_leases(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 3)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.do(lambda: agents.network.stall("a"))
    mesh = agents.mesh("b")
    with mesh.get(SPACE, chain, deadline_s=30):
        pass
    agents.do(lambda: agents.network.resume("a"))
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")


def test_prefetch_brings_chunks_without_a_lease(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 4)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    mesh = agents.mesh("b")
    assert mesh.prefetch(SPACE, chain) == 4
    agents.wait_for(lambda: b.store.prefix_length(chain) == 4)
    assert mesh.prefetch(SPACE, chain) == 0
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")


def test_lookup_predicts_a_get_without_fetching(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 6)
    mesh = agents.mesh("b")
    assert mesh.lookup(SPACE, chain) == kvmesh.Lookup(0, 0)
    put(agents.mesh("a"), SPACE, chain[1:5])
    mesh.put(SPACE, {chain[0]: tensor(SPACE, 0), chain[2]: tensor(SPACE, 2)})
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[4]))
    assert mesh.lookup(SPACE, chain) == kvmesh.Lookup(local=1, chunks=5)
    assert mesh.lookup(SPACE, chain, part=SPACE.part(heads=(0, 1))) == kvmesh.Lookup(local=1, chunks=5)
    assert mesh.lookup(SPACE, chain[:1]) == kvmesh.Lookup(1, 1)
    assert mesh.lookup(SPACE, chain[::-1], each=True) == kvmesh.Lookup(0, 0, (False, *[True] * 5))
    assert mesh.lookup(SPACE, chain[:1], each=True) == kvmesh.Lookup(1, 1, (True,))
    assert b.store.prefix_length(chain) == 1, "a lookup fetched something"
    assert mesh.stats()["store"]["leases"] == 0


def test_lookup_and_get_both_cover_a_chain_with_more_holders_than_one_plan_allows(agents: LocalAgents) -> None:
    chain = chain_of(SPACE, PLAN_HOLDERS_MAX + 2)
    reader(agents, {f"n{place}": [key] for place, key in enumerate(chain)})
    mesh = agents.mesh("r")
    assert mesh.lookup(SPACE, chain).chunks == len(chain)
    explained = mesh.explain(SPACE, chain)["by_chunk"]
    assert [(chunk["does"], chunk["holders"]) for chunk in explained] == [
        ("fetch", [f"n{place}"]) for place in range(len(chain))
    ]
    assert all(chunk["fetch_s"] is not None for chunk in explained)
    with mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert hit.count == len(chain)


def test_lookup_counts_chunks_in_flight_and_omits_those_not_worth_fetching(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 4)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    mesh = agents.mesh("b")
    assert mesh.lookup(SPACE, chain, prefill_tokens_per_s=1e15).chunks == 0, "nothing is faster than that"
    assert mesh.stats()["fetch"]["refused_by_price"] == 0, "a question counted as a fetch"
    agents.do(lambda: agents.network.stall("a"))
    assert mesh.prefetch(SPACE, chain[:2], deadline_s=30) == 2
    assert mesh.lookup(SPACE, chain[:2], prefill_tokens_per_s=1e15).chunks == 2, "what is on its way costs nothing more"
    agents.do(lambda: agents.network.resume("a"))


def test_index_drops_the_chunks_of_a_node_that_restarts_empty(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 2)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.stop("a")
    again = agents.start("a", join=("b",))
    agents.wait_alive(again, "b")
    agents.wait(b, lambda: not b.node.discovery.map.has("a", chain[-1]))
    with agents.mesh("b").get(SPACE, chain, deadline_s=5) as hit:
        assert hit.count == 0
    assert agents.mesh("b").locate(chain) == {"chunks": 2, "holders": []}


def test_nodes_and_map_responses_have_the_documented_fields(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 2)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    mesh = agents.mesh("b")
    nodes = {node["name"]: node for node in mesh.nodes()["nodes"]}
    assert set(nodes) == {"a", "b"}
    assert nodes["a"]["state"] == "alive"
    assert (nodes["a"]["chunks"], nodes["a"]["bytes"]) == (2, 2 * SPACE.chunk_bytes)
    assert {"role", "address", "epoch", "seq", "rtt_s"} <= set(nodes["a"])
    document = mesh.map()
    assert document["complete"]
    assert document["entries"] == 2
    (space,) = document["namespaces"]
    assert (space["id"], space["model"], space["chunks"]) == (SPACE.id, "m", 2)
    held = {node["name"]: node["tiers"] for node in document["nodes"]}
    assert held["a"] == {"ram": {"chunks": 2, "bytes": 2 * SPACE.chunk_bytes}}
