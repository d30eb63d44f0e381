"""Overload on the read path: many concurrent readers of one chunk, a stalled reader, and a reader with a full arena."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvmesh
from tests.support import content
from tests.support.content import MIB, chain_of, space_of
from tests.support.proxied_agents import FAR_S, LATE_S, ProxiedAgents, beside
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]  # real processes

SPACE = space_of(MIB)
D = 4.0


@pytest.fixture
def proxied(tmp_path: Path) -> Iterator[ProxiedAgents]:
    with ProxiedAgents(tmp_path) as running:
        yield running


def test_64_readers_of_one_chunk_share_one_fetch(proxied: ProxiedAgents) -> None:
    a, c = proxied.agents("ac")
    chain = a.put(SPACE, chain_of(SPACE, 1, 1))
    proxied.wait_known(chain, {"a": 1})
    a.proxy.down.bytes_per_s = 4 * MIB  # slow enough for all readers to arrive during the fetch
    readers = 64
    together = threading.Barrier(readers)

    def read(_: int) -> int:
        with kvmesh.connect(c.process.socket) as mesh:
            together.wait()
            return content.get(mesh, SPACE, chain, D)[0]

    with ThreadPoolExecutor(readers) as pool:
        assert sum(pool.map(read, range(readers))) == readers
    a.proxy.down.bytes_per_s = None
    assert a.stats("transport")["chunks_served"] == 1
    assert c.stats("transport")["chunks_read"] == 1
    for node in (a, c):
        node.wait_quiet(2 * D)


def test_stalled_reader_is_dropped_without_delaying_others(proxied: ProxiedAgents) -> None:
    a, stuck, c = proxied.agents("abc", memory="192MiB")
    count = 64
    wanted = a.put(SPACE, chain_of(SPACE, 1, count))
    chains = [a.put(SPACE, chain_of(SPACE, seed, 4)) for seed in range(2, 22)]
    proxied.wait_known(wanted, {"a": count})
    proxied.wait_known(chains[-1], {"a": 4})
    assert [c.get(SPACE, chain, D).count for chain in chains[:10]] == [4] * 10
    before, others = a.proxy.down.bytes, a.proxy.accepted
    a.proxy.down.bytes_per_s = 30 * MIB  # slow enough to pause the read long before it finishes
    with beside(stuck.get, SPACE, wanted, D) as getting:
        wait_until(lambda: a.proxy.down.bytes - before > 4 * MIB, D, "the reader has begun")
        a.proxy.pause(first=others, new=False)  # stalls only this reader's connections
        a.proxy.down.bytes_per_s = None
        # Check at once, since on a busy machine the stalled get may expire during the reads below. There may be no
        # leases at all, if all data requested so far fits in the kernel's buffers.
        leased = a.stats("store")["leases"]
        assert leased < count, f"{leased} chunks are kept for the one who reads nothing"
        together = [c.get(SPACE, chain, D / 4) for chain in chains[10:]]
        assert [got.count for got in together] == [4] * 10
        leased = a.stats("store")["leases"]
        assert leased < count, f"{leased} chunks are kept for the one who reads nothing"
        assert getting.result().count < count
    # The holder releases the leases by itself, after the get's deadline plus a grace period.
    wait_until(lambda: a.stats("store")["leases"] == 0, 2 * D + LATE_S, "the reader was dropped")
    stuck.wait_quiet(2 * D)
    a.proxy.resume()
    wait_until(lambda: stuck.get(SPACE, wanted, D).count == count, 30, "it reads again")


def test_reader_with_full_arena_gets_a_partial_hit_and_leaks_no_memory(proxied: ProxiedAgents) -> None:
    (a,) = proxied.agents("a", memory="64MiB")
    c = proxied.start("c", memory="16MiB")
    proxied.wait_alive()
    chain = a.put(SPACE, chain_of(SPACE, 1, 32))
    proxied.wait_known(chain, {"a": 32})
    own = c.put(SPACE, chain_of(SPACE, 2, 10))
    with c.mesh.get(SPACE, own) as hit:  # the leases leave space for only 6 more chunks
        assert hit.count == 10
        got = c.get(SPACE, chain, FAR_S)
        assert got.count <= 6
        assert got.reason == "arena full"
        assert c.get(SPACE, own, D).count == 10
    c.wait_quiet(2 * D)
    assert c.get(SPACE, chain[:16], D).count == 16
    store = c.stats("store")
    assert store["used_bytes"] <= store["capacity_bytes"]
    for node in (a, c):
        node.wait_quiet(2 * D)
