"""Cache miss reasons, each triggered by its real cause.

The result of the get, the counters, the log of recent gets and ``kvmesh explain`` must all report the same reason."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest

import kvmesh
from kvmesh.client.mesh import Mesh
from tests.mesh.agent.fetch.support import flip
from tests.support import content
from tests.support.agents import MIB, LocalAgents
from tests.support.chunks import SPACE, chain_of, pair, put, tensor
from tests.support.proxied_agents import ProxiedAgents


def missed(
    mesh: Mesh,
    space: kvmesh.Namespace,
    chain: Sequence[bytes],
    reasons: Sequence[str],
    older: str,
    *,
    later: Mapping[str, Any] = MappingProxyType({}),
    **terms: Any,
) -> dict[str, Any]:
    """Check that a get with the options `terms` misses with `reasons`, one per chunk, and that all reports agree.

    Returns the row of `explain` for the first missing chunk. `later` overrides `terms` for that query.
    """
    before = mesh.stats()["gets"]["missed_chunks"]
    with mesh.get(space, chain, **terms) as hit:
        assert (hit.missing, hit.reason) == (tuple(reasons), older)
        assert hit.count + len(reasons) == len(chain)
    counted = mesh.stats()["gets"]["missed_chunks"]
    assert {reason: counted[reason] - before[reason] for reason in set(reasons)} == {
        reason: reasons.count(reason) for reason in set(reasons)
    }
    (last,) = mesh.last_gets(1)["gets"]
    assert [miss["reason"] for miss in last["misses"] for _ in range(miss["chunks"])] == list(reasons)
    explained = mesh.explain(space, chain, **{**terms, **later})
    assert [chunk["reason"] for chunk in explained["by_chunk"]][hit.count :] == list(reasons)
    first: dict[str, Any] = explained["by_chunk"][hit.count]
    assert first["does"] == "compute"
    return first


def test_never_stored_chunk_has_reason_absent(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 5)
    put(agents.mesh("a"), SPACE, chain[:2])
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[1]))
    first = missed(agents.mesh("b"), SPACE, chain, ["absent"] * 3, "miss")
    assert (first["node"], first["holders"]) == (None, [])


def test_evicted_chunk_has_reason_evicted(agents: LocalAgents) -> None:
    """The chunk is evicted to make room. Later chunks that were never stored have the reason `absent`."""
    agents.start("a", memory=4 * SPACE.chunk_bytes)
    b = agents.start("b", join=("a",))
    agents.wait_alive(b, "a")
    chain = chain_of(SPACE, 4)
    mesh = agents.mesh("a")
    put(mesh, SPACE, chain[:3])
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[2]))
    put(mesh, SPACE, chain_of(SPACE, 3, first=900))
    agents.wait(b, lambda: not b.node.discovery.map.has("a", chain[1]))
    for name in ("a", "b"):
        first = missed(agents.mesh(name), SPACE, chain, ["evicted", "evicted", "absent"], "miss")
        assert first["node"] == "a"
        assert 0 <= first["age_s"] < 10


def test_mismatched_settings_give_reason_other_namespace(agents: LocalAgents) -> None:
    """Two nodes serve the same model, with different dtypes and chunk sizes."""
    _, b = pair(agents)
    chain = chain_of(SPACE, 2)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    other = kvmesh.Namespace("m", "r", "float16", layers=2, kv_heads=2, head_dim=16, chunk_tokens=8)
    mesh = agents.mesh("b")
    first = missed(mesh, other, other.chain(list(range(32))), ["other_namespace"] * 4, "miss")
    assert first["differs"] == {"dtype": "float32", "chunk_tokens": 16}
    tenant = dataclasses.replace(other, tenant="t")
    missed(mesh, tenant, tenant.chain(list(range(8))), ["absent"], "miss")


def test_earlier_weights_on_a_lone_node_are_no_mismatch(agents):
    agents.start("a")
    mesh = agents.mesh("a")
    put(mesh, SPACE, chain_of(SPACE, 2))

    updated = dataclasses.replace(SPACE, revision=f"{SPACE.revision} run 2")
    missed(mesh, updated, chain_of(updated, 2)[:1], ["absent"], "miss")


def test_stopped_holder_gives_reason_holder_gone(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 3)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.stop("a")
    agents.wait(b, lambda: not b.node.discovery.map.has("a", chain[-1]))
    mesh = agents.mesh("b")
    assert missed(mesh, SPACE, chain, ["holder_gone"] * 3, "miss")["node"] == "a"
    mesh.put(SPACE, {key: tensor(SPACE, 1) for key in chain_of(SPACE, 300, first=5000)})
    missed(mesh, SPACE, chain, ["holder_gone"] * 3, "miss")


@pytest.mark.cluster
@pytest.mark.slow  # two processes start
def test_slow_link_gives_reason_slower_than_computing(tmp_path: Path) -> None:
    """The link is a TCP connection whose bandwidth an earlier get has measured."""
    space = content.space_of(MIB)
    chain, before = (content.chain_of(space, seed, 4) for seed in (1, 2))
    with ProxiedAgents(tmp_path) as proxied:
        a, b = proxied.agents("ab")
        a.put(space, before)
        a.put(space, chain[:2])
        proxied.wait_known(chain, {"a": 2})
        a.proxy.down.bytes_per_s = 8 * MIB
        assert b.get(space, before, 10).count == 4
        reasons = ["slower_than_computing"] * 2 + ["absent"] * 2
        first = missed(b.mesh, space, chain, reasons, "computing is faster", prefill_tokens_per_s=1e3, deadline_s=5)
        assert first["fetch_s"] > first["prefill_s"] == space.chunk_tokens / 1e3
        assert first["holders"] == ["a"]


def test_stalled_holder_gives_reason_deadline(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 3)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.do(lambda: agents.network.stall("a"))
    mesh, reasons = agents.mesh("b"), ["deadline"] * 3
    terms = {"deadline_s": 0.05, "prefill_tokens_per_s": 1.0}
    missed(mesh, SPACE, chain, reasons, "deadline", later={"deadline_s": 0.01}, **terms)
    agents.do(lambda: agents.network.resume("a"))


def test_full_arena_gives_reason_no_room(agents: LocalAgents) -> None:
    agents.start("a")
    b = agents.start("b", memory=4 * SPACE.chunk_bytes, join=("a",))
    agents.wait_alive(b, "a")
    chain = chain_of(SPACE, 4)
    put(agents.mesh("a"), SPACE, chain)
    mesh = agents.mesh("b")
    mesh.put(SPACE, {key: tensor(SPACE, 9) for key in chain_of(SPACE, 2, first=700)}, pin=True)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    missed(mesh, SPACE, chain, ["no_room"] * 2, "arena full", deadline_s=5)


@pytest.mark.parametrize("how", ["pinned", "leased"])
@pytest.mark.parametrize(("remote_chunks", "missing"), [(0, 0), (7, 0), (9, 2)])
def test_chunks_in_use_need_no_further_room(agents: LocalAgents, how, remote_chunks, missing) -> None:
    """They fill over half of the memory."""
    agents.start("a")
    b = agents.start("b", memory=16 * SPACE.chunk_bytes, join=("a",))
    agents.wait_alive(b, "a")
    chain = chain_of(SPACE, 9 + remote_chunks)
    mesh = agents.mesh("b")
    put(mesh, SPACE, chain[:9])
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))

    mesh.pin(chain[:9] if how == "pinned" else [])
    with mesh.get(SPACE, chain[:9] if how == "leased" else chain[:1]):
        explained = mesh.explain(SPACE, chain, deadline_s=5)["found"]
        with mesh.get(SPACE, chain, deadline_s=5) as hit:
            assert explained == hit.count == len(chain) - missing


def test_corrupt_chunk_has_reason_damaged(agents: LocalAgents) -> None:
    """The chunk is corrupted in the memory of its only holder, which then removes it."""
    a, b = pair(agents, memory=16 * MIB)
    chain = chain_of(SPACE, 3)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.do(lambda: flip(a, chain[1]))
    mesh = agents.mesh("b")
    with mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert hit.missing == ("damaged", "damaged")
    agents.wait(b, lambda: not b.node.discovery.map.has("a", chain[1]))
    for name in ("a", "b"):
        assert missed(agents.mesh(name), SPACE, chain, ["damaged"] * 2, "miss")["node"] == "a"
