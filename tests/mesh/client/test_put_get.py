"""The client API on one node: `get` returns what `put` stored.

A miss or a full arena is reported in the result; invalid input raises a clear error."""

from __future__ import annotations

import gc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
import torch

import kvmesh
from kvmesh.client import checksums
from kvmesh.client.tensors import BatchWriter
from tests.mesh.agent.fetch.support import flip
from tests.support.agents import MIB, LocalAgents
from tests.support.chunks import SPACE, chain_of, leases, put, tensor
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("checksum_threads")

LARGE = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=17, kv_heads=8, head_dim=64, chunk_tokens=16)


def test_get_returns_put_chunks_as_leased_views(agents: LocalAgents) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 3)
    tensors = put(mesh, SPACE, chain)
    with mesh.get(SPACE, chain) as hit:
        assert (hit.count, len(hit), hit.tokens, hit.wanted) == (3, 3, 48, 3)
        assert (hit.fetched, hit.bytes_moved, hit.reason) == (0, 0, "complete")
        assert all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True))
        assert torch.equal(hit[-1], tensors[2])
        assert leases(a, agents) == 3
        with pytest.raises(IndexError):
            hit[3]
    assert mesh.node == "a"


def test_large_chunk_checksums_are_verified_on_multiple_threads(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 5)
    with ThreadPoolExecutor(2) as threads:
        monkeypatch.setattr(checksums, "CHECKSUM_THREADS", 2)
        monkeypatch.setattr(checksums, "CHECKSUM_THREAD_BYTES_MIN", SPACE.chunk_bytes)
        monkeypatch.setattr(checksums, "_threads", lambda _: threads)
        tensors = put(mesh, SPACE, chain)
        with mesh.get(SPACE, chain) as hit:
            assert all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True))
        flip(a, chain[3])
        with mesh.get(SPACE, chain) as hit:
            views = iter(hit)
            assert all(torch.equal(next(views), want) for want in tensors[:3])
            with pytest.raises(kvmesh.CorruptChunkError, match="chunk 3 of this hit"):
                next(views)


@pytest.mark.usefixtures("checksum_threads")
@pytest.mark.parametrize("group_chunks", [1, 2, 8])
def test_batches_of_flat_chunks_are_stored_with_their_checksums(agents, monkeypatch, group_chunks):
    monkeypatch.setattr(checksums, "PUT_GROUP_BYTES", group_chunks * SPACE.chunk_bytes)
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 8)
    values = {key: tensor(SPACE, number) for number, key in enumerate(chain)}

    def write(views):
        for key, view in views.items():
            view.copy_(values[key].view(-1).view(torch.uint8))

    assert mesh.put(SPACE, dict.fromkeys(chain, BatchWriter(5, write, is_flat=True))).stored == 8
    with mesh.get(SPACE, chain) as hit:
        assert all(torch.equal(got, want) for got, want in zip(hit, values.values(), strict=True))


def test_put_of_cached_chunks_counts_them_as_existing(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 2)
    put(mesh, SPACE, chain[:1])
    result = mesh.put(SPACE, {key: torch.zeros_like(tensor(SPACE, 0)) for key in chain})
    assert (result.stored, result.existed, result.refused) == (1, 1, 0)
    assert result.bytes_stored == SPACE.chunk_bytes
    with mesh.get(SPACE, chain) as hit:
        assert torch.equal(hit[0], tensor(SPACE, 0)), "a chunk is immutable"


def test_get_returns_only_the_prefix_before_the_first_missing_chunk(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 4)
    put(mesh, SPACE, chain)
    mesh.delete(chain[2:3])
    with mesh.get(SPACE, chain) as hit:
        assert (hit.count, hit.reason) == (2, "miss")
    with mesh.get(SPACE, chain_of(SPACE, 2, first=500)) as hit:
        assert (hit.count, list(hit)) == (0, [])
    with mesh.get(SPACE, []) as hit:
        assert hit.count == 0


def test_closing_a_hit_releases_its_leases(agents: LocalAgents) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 3)
    put(mesh, SPACE, chain)
    with mesh.get(SPACE, chain) as hit:
        hit.count  # noqa: B018
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")
    agents.wait_for(lambda: a.store.stats().leases == 0)


def test_view_keeps_its_lease_and_closed_hit_gives_no_new_views(agents: LocalAgents) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 3)
    tensors = put(mesh, SPACE, chain)
    with mesh.get(SPACE, chain) as hit:
        part = hit[1][0, 0]
        again = hit[1].numpy()
    with pytest.raises(kvmesh.LeaseError, match="inside the `with` block"):
        hit[0]
    wait_until(lambda: mesh.stats()["store"]["leases"] == 1, 10, "two views of one chunk hold one lease")
    mesh.delete(chain)
    put(mesh, SPACE, chain_of(SPACE, 50, first=1000))
    assert torch.equal(part, tensors[1][0, 0])
    del part
    wait_until(lambda: mesh.stats()["store"]["leases"] == 1, 10, "the lease of the view is left")
    del again
    gc.collect()
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")
    agents.wait_for(lambda: a.store.stats().leases == 0)


def test_chunk_view_stays_valid_after_client_is_closed(agents: LocalAgents) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 1)
    (want,) = put(mesh, SPACE, chain)
    with mesh.get(SPACE, chain) as hit:
        view = hit[0]
    mesh.close()
    agents.do(lambda: a.store.retention.delete({chain[0]}))
    other = agents.mesh("a")
    put(other, SPACE, chain_of(SPACE, 100, first=900))
    assert torch.equal(view, want)
    del view
    wait_until(lambda: other.stats()["store"]["leases"] == 0, 10, "all leases are back")
    with pytest.raises(kvmesh.AgentUnavailableError, match="closed"):
        mesh.nodes()


def test_garbage_collected_hit_releases_its_leases(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 1)
    put(mesh, SPACE, chain)
    hit = mesh.get(SPACE, chain)
    assert hit.count == 1
    del hit
    gc.collect()
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")


def test_put_accepts_named_tensors_and_fill_functions(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    space = kvmesh.Namespace(
        model="m", revision="r", dtype="bfloat16", layers=1, kv_heads=1, head_dim=1, layout="two", chunk_tokens=4,
        tensors={"hidden": kvmesh.TensorSpec("bfloat16", (4, 3)), "ids": kvmesh.TensorSpec("int64", (5,))},
    )  # fmt: skip
    chain = chain_of(space, 2)
    value = {"hidden": torch.ones(4, 3, dtype=torch.bfloat16), "ids": torch.arange(5)}
    calls = []

    def fill(views: dict[str, torch.Tensor]) -> None:
        calls.append(1)
        views["hidden"].fill_(2)
        views["ids"].copy_(torch.arange(5) * 7)

    assert mesh.put(space, {chain[0]: value, chain[1]: fill}).stored == 2
    assert mesh.put(space, {chain[1]: fill}).existed == 1
    assert calls == [1], "a fill function is called only for what is new"
    with mesh.get(space, chain) as hit:
        first, second = hit[0], hit[1]
        assert isinstance(first, dict)
        assert isinstance(second, dict)
        assert torch.equal(first["ids"], torch.arange(5))
        assert second["hidden"].eq(2).all()
        assert torch.equal(second["ids"], torch.arange(5) * 7)


def test_fill_exception_propagates_and_frees_reservation(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 3)

    def broken(_view: torch.Tensor) -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        mesh.put(SPACE, {chain[0]: tensor(SPACE, 0), chain[1]: broken, chain[2]: tensor(SPACE, 2)})
    store = mesh.stats()["store"]
    assert (store["chunks"], store["reserved_chunks"]) == (1, 0)
    assert mesh.put(SPACE, {chain[1]: tensor(SPACE, 1)}).stored == 1


def test_chunk_fetched_during_put_counts_as_existing(agents: LocalAgents) -> None:
    a = agents.start("a")
    chain = chain_of(SPACE, 2)

    def land() -> None:
        a.store.add_owner("fetch")
        assert a.store.reserve_copy("fetch", chain[0], SPACE.digest[:16], SPACE.chunk_bytes) >= 0
        assert a.store.commit("fetch", chain[0], 0) is not None
        a.store.drop_owner("fetch")

    def fill(view: torch.Tensor) -> None:
        agents.do(land)
        view.fill_(1.0)

    result = agents.mesh("a").put(SPACE, {chain[0]: fill, chain[1]: tensor(SPACE, 1)})
    assert (result.stored, result.existed, result.refused) == (1, 1, 0)
    assert agents.do(a.store.stats).used_bytes == 2 * SPACE.chunk_bytes


def test_full_arena_refuses_puts_until_space_is_free(agents: LocalAgents) -> None:
    agents.start("a", memory=4 * 16384)
    mesh = agents.mesh("a")
    space = kvmesh.Namespace(
        model="m", revision="r", dtype="float32", layers=4, kv_heads=2, head_dim=16, chunk_tokens=16
    )
    assert space.chunk_bytes == 16384
    chain = chain_of(space, 6)
    values = {key: tensor(space, i) for i, key in enumerate(chain)}
    result = mesh.put(space, dict(list(values.items())[:4]), pin=True)
    assert result.stored == 4
    result = mesh.put(space, {chain[4]: values[chain[4]]})
    assert (result.stored, result.refused) == (0, 1)
    assert mesh.unpin(chain) == 4
    assert mesh.put(space, {chain[4]: values[chain[4]]}).refused == 1, (
        "the front of a prompt is worth more than its end"
    )
    (other,) = chain_of(space, 1, first=1000)
    assert mesh.put(space, {other: values[chain[4]]}).stored == 1
    assert mesh.pin([*chain, other]) == 4
    assert mesh.delete([*chain, other]) == 4


def test_chunk_expires_after_its_ttl(agents: LocalAgents) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 1)
    mesh.put(SPACE, {chain[0]: tensor(SPACE, 0)}, ttl_s=1e-9)
    with mesh.get(SPACE, chain) as hit:
        assert hit.count == 0
    assert agents.do(a.store.stats).removed == 1
    with pytest.raises(kvmesh.CallerError, match="ttl_s"):
        mesh.put(SPACE, {chain[0]: tensor(SPACE, 0)}, ttl_s=0)


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (torch.zeros(2, 2, 2, 16, 8), r"shape \(2, 2, 2, 16, 8\); its namespace requires \(2, 2, 2, 16, 16\)"),
        (
            torch.zeros(2, 2, 2, 16, 16, dtype=torch.bfloat16),
            "dtype torch.bfloat16; its namespace requires torch.float32",
        ),
        ({"kv": torch.zeros(2, 2, 2, 16, 16), "x": torch.zeros(1)}, "needs the tensors kv; got: kv, x"),
        ([1, 2], "must be a torch tensor, not list"),
    ],
)
def test_put_rejects_invalid_tensor_before_reserving_memory(agents: LocalAgents, value: object, says: str) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    with pytest.raises(kvmesh.TensorError, match=says):
        mesh.put(SPACE, {chain_of(SPACE, 1)[0]: value})  # type: ignore[dict-item]
    assert mesh.stats()["store"]["admitted"] == 0


def test_chunk_larger_than_arena_raises_chunk_too_large_error(agents: LocalAgents) -> None:
    agents.start("a", memory=MIB)
    mesh = agents.mesh("a")
    for call in (
        lambda: mesh.put(LARGE, {}),
        lambda: mesh.get(LARGE, []),
        lambda: mesh.prefetch(LARGE, []),
    ):
        with pytest.raises(kvmesh.ChunkTooLargeError, match="--memory"):
            call()


def test_errors_name_the_invalid_argument(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    for chain in ([b"x"], ["x"], [1], "abc"):
        with pytest.raises(kvmesh.CallerError, match="32 bytes"):
            mesh.locate(chain)  # type: ignore[arg-type]
    with pytest.raises(kvmesh.NamespaceError, match=r"must be a kvmesh\.Namespace, not str"):
        mesh.get("m", [])  # type: ignore[arg-type]


WRONG: dict[str, Callable[[Any, list[bytes]], Any]] = {
    "pinned": lambda mesh, chain: mesh.put(SPACE, dict.fromkeys(chain, tensor(SPACE, 0)), pin="yes"),
    "decides": lambda mesh, chain: mesh.lookup(SPACE, chain, decides=1),
    "deadline_s": lambda mesh, chain: mesh.explain(SPACE, chain, deadline_s=-1),
    "serves": lambda mesh, _: mesh.tell_load(0, serves={str(n): SPACE for n in range(65)}),
    "url": lambda mesh, _: mesh.tell_load(0, url="http://" + 2048 * "a"),
}


@pytest.mark.parametrize("field", WRONG)
def test_invalid_argument_is_rejected_without_losing_other_leases(agents: LocalAgents, field: str) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 1)
    put(mesh, SPACE, chain)
    with mesh.get(SPACE, chain) as hit:
        assert hit.count == 1
        with pytest.raises(kvmesh.CallerError, match=f"{field} cannot be sent: Expected"):
            WRONG[field](mesh, chain)
        assert mesh.lookup(SPACE, chain).local == 1
        assert leases(a, agents) == 1


def test_numpy_scalars_are_accepted_as_arguments(agents: LocalAgents) -> None:
    agents.start("a")
    mesh, chain = agents.mesh("a"), chain_of(SPACE, 1)
    put(mesh, SPACE, chain)
    with mesh.get(SPACE, chain, deadline_s=np.float64(1), prefill_tokens_per_s=np.float64(1000)) as hit:
        assert hit.count == 1
    assert mesh.route(SPACE, chain, tokens=np.int64(100))["node"] == "a"  # type: ignore[arg-type]
