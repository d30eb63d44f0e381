"""Fault injection: fetching chunks from a holder that is killed, paused or slow, or that has deleted them.

`D` is the deadline of a get, in seconds. No get may block for longer, return wrong data, or leak resources.
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvmesh.agent.fetch.rates import RATE_LAPSE_S
from tests.support.content import MIB, chain_of, space_of
from tests.support.proxied_agents import FAR_S, LATE_S, Node, ProxiedAgents, beside
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]  # real processes

SPACE = space_of(MIB)
COUNT = 24
D = 4.0


@pytest.fixture
def proxied(tmp_path: Path) -> Iterator[ProxiedAgents]:
    with ProxiedAgents(tmp_path) as running:
        yield running


def share(proxied: ProxiedAgents, seed: int, holders: str, *, count: int = COUNT) -> list[bytes]:
    """Store a chain on the nodes `holders`, and wait until every node's index has it."""
    chain = chain_of(SPACE, seed, count)
    for name in holders:
        proxied.nodes[name].put(SPACE, chain)
    proxied.wait_known(chain, dict.fromkeys(holders, count))
    return chain


# --- killed or paused holder -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("passed_mib", [0.1, 7.5, 20.0])
def test_fetch_fails_over_when_holder_is_killed(proxied: ProxiedAgents, passed_mib: float) -> None:
    a, b, c = proxied.agents("abc")
    chain = share(proxied, 1, "a")
    b.put(SPACE, chain[:-1])  # a has the longest run
    proxied.wait_known(chain, {"a": COUNT, "b": COUNT - 1}, to="c")
    a.proxy.down.bytes_per_s = 40 * MIB
    before = a.proxy.down.bytes
    with beside(c.get, SPACE, chain, D) as getting:
        wait_until(lambda: a.proxy.down.bytes - before > passed_mib * MIB or getting.done(), D, "a has sent so much")
        a.process.kill()
    got = getting.result()
    assert got.count >= COUNT - 1, got
    assert whole(c, chain) == got.count
    for node in (b, c):
        node.wait_quiet(2 * D)


@pytest.mark.parametrize("passed_mib", [0.1, 7.5])
def test_killing_the_only_holder_causes_a_cache_miss_and_no_leak(proxied: ProxiedAgents, passed_mib: float) -> None:
    a, c = proxied.agents("ac")
    chain = share(proxied, 1, "a")
    a.proxy.down.bytes_per_s = 40 * MIB
    before = a.proxy.down.bytes
    with beside(c.get, SPACE, chain, FAR_S) as getting:
        wait_until(lambda: a.proxy.down.bytes - before > passed_mib * MIB, D, "a has sent so much")
        a.process.kill()
    got = getting.result()
    assert got.count < COUNT
    assert got.reason == "miss", f"the loss of the only holder was not seen: {got}"
    assert whole(c, chain) == got.count
    c.wait_quiet(2 * D)
    a = proxied.start("a")  # a new agent at this address must not be mistaken for the old one
    chain = share(proxied, 2, "a")
    wait_until(lambda: c.get(SPACE, chain, D).count == COUNT, 3 * D, "c reads from the new a")


def whole(node: Node, chain: list[bytes]) -> int:
    """The length of the chain's prefix on `node`. Its content is verified, which would expose a partial chunk."""
    run = node.holders(chain).get(node.name, 0)
    assert node.get(SPACE, chain[:run], D).count == run
    return run


def test_get_returns_by_its_deadline_when_holder_is_paused_mid_read(proxied: ProxiedAgents) -> None:
    """The holder's connections stay open, so only a timeout reveals the stall. Chunks in kernel buffers still
    arrive."""
    a, c = proxied.agents("ac")
    chain = share(proxied, 1, "a")
    a.proxy.down.bytes_per_s = 20 * MIB
    before = a.proxy.down.bytes
    with beside(c.get, SPACE, chain, 1.0) as getting:
        wait_until(lambda: a.proxy.down.bytes - before > 2 * MIB, D, "a has sent so much")
        a.process.pause()
    try:
        assert getting.result().count < COUNT
        c.wait_quiet(2 * D)
    finally:
        a.process.resume()
    a.wait_quiet(2 * D)
    a.proxy.down.bytes_per_s = None
    wait_until(lambda: c.get(SPACE, chain, D).count == COUNT, 30, "c reads from a again")


def test_short_deadline_gets_use_holder_again_soon_after_a_brief_pause(proxied: ProxiedAgents) -> None:
    """A peer that has just stalled for a second is avoided by gets with a 0.5 s deadline, but only briefly."""
    a, c = proxied.agents("ac")
    chains = [share(proxied, seed, "a", count=1) for seed in (1, 2)]
    a.process.pause()
    try:
        assert c.get(SPACE, chains[0], 1.2).count == 0
    finally:
        a.process.resume()
    a.wait_quiet(2 * D)
    wait_until(lambda: c.get(SPACE, chains[1], 0.5).count == 1, RATE_LAPSE_S + LATE_S, "c reads from a again")


# --- slow holder -----------------------------------------------------------------------------------------------------


def test_a_slow_holder_is_avoided_within_ten_requests(proxied: ProxiedAgents) -> None:
    slow, fast, c = proxied.agents("abc", memory="256MiB")
    requests, count = 16, 4
    chains = [chain_of(SPACE, seed, count) for seed in range(1, requests + 1)]
    for chain in chains:
        slow.put(SPACE, chain)
        fast.put(SPACE, chain)
    proxied.wait_known(chains[-1], {"a": count, "b": count})
    slow.proxy.down.bytes_per_s = 1_000_000
    slow.proxy.down.jitter_s = 0.05
    deadline_s = 2.0
    got, sent = [], [slow.proxy.down.bytes]
    for chain in chains:
        got.append(c.get(SPACE, chain, deadline_s))  # also asserts that the deadline is met
        sent.append(slow.proxy.down.bytes)
    summary = f"{[(result.count, round(result.took_s, 2)) for result in got]}, from the slow one {sent}"
    late = got[10:]
    assert [result.count for result in late] == [count] * len(late), summary
    assert statistics.median(after - before for before, after in itertools.pairwise(sent[10:])) < MIB, summary
    # The slow holder may get an occasional probe, but no real share of the reads.
    assert sent[-1] - sent[10] < len(late) * count * MIB / 4, summary
    # Hedging requests each chunk at most once more, so at most twice the data is transferred.
    moved = sent[-1] - sent[0] + fast.stats("transport")["bytes_served"]
    assert moved <= 2 * requests * count * MIB, summary
    c.wait_quiet(2 * D)


# --- stale index entries ---------------------------------------------------------------------------------------------


def test_stale_index_entry_causes_a_miss_without_waiting_for_the_deadline(proxied: ProxiedAgents) -> None:
    *stale, c = proxied.agents("abcde")
    count = 4
    chains = [share(proxied, seed, "abcd", count=count) for seed in range(1, 6)]
    for node in stale:
        node.proxy.pause(new=False)  # stalls journal updates, but not new connections for reads
    for chain in chains:  # a late response triggers a hedge, so retry until a fetch has none
        for node in stale:
            assert node.mesh.delete(chain) == count
        assert set(c.holders(chain)) == {"a", "b", "c", "d"}, "e does not know"
        before, hedges = c.stats("transport")["not_held"], c.stats("fetch")["hedges"]
        got = c.get(SPACE, chain, FAR_S)
        assert (got.count, got.reason) == (0, "miss")
        if c.stats("fetch")["hedges"] == hedges:
            break
        c.wait_quiet(2 * D)
    else:
        pytest.fail("every fetch was hedged")
    said = c.stats("transport")["not_held"] - before
    assert 0 < said <= 2 * count, f"{said} chunks were asked for in vain: more than two holders were tried"
    left = c.holders(chain)
    assert len(left) >= 2, "nobody but those who were asked is disbelieved"
    assert len(left) < 4, "who said that it does not hold a chunk is not believed to"
    for node in stale:
        node.proxy.resume()
    wait_until(lambda: c.holders(chain) == {}, 15, "e knows by the journals")
    c.wait_quiet(2 * D)


# --- tensor-parallel shards ------------------------------------------------------------------------------------------


def test_tensor_parallel_rank_finds_only_chunks_of_its_own_shard(proxied: ProxiedAgents) -> None:
    a, b, c = proxied.agents("abc")
    ranks = [space_of(MIB, shard=(rank, 2)) for rank in range(2)]
    chains = [chain_of(space, 1, 3) for space in ranks]
    a.put(ranks[0], chains[0])
    proxied.wait_known(chains[0], {"a": 3})
    assert c.get(ranks[1], chains[1], D).count == 0  # the same tokens, and the other half of the heads
    b.put(ranks[1], chains[1])
    proxied.wait_known(chains[1], {"b": 3})
    for space, chain, holder in ((ranks[1], chains[1], b), (ranks[0], chains[0], a)):
        assert c.get(space, chain, D).count == 3  # also verifies the shard's content
        assert holder.stats("transport")["chunks_served"] == 3


# --- head-of-line blocking -------------------------------------------------------------------------------------------


def test_unresponsive_holder_does_not_delay_reads_from_other_peers(proxied: ProxiedAgents) -> None:
    dead, _, c = proxied.agents("abc", memory="128MiB")
    of_dead = share(proxied, 1, "a", count=8)
    chains = [share(proxied, seed, "b", count=2) for seed in range(2, 22)]
    dead.process.pause()
    try:
        with beside(c.get, SPACE, of_dead, D) as blocked:
            for chain in chains:
                assert c.get(SPACE, chain, D / 4).count == 2
            assert not blocked.done(), "the read of the dead holder ended before the others: they prove nothing"
        assert blocked.result().count == 0
    finally:
        dead.process.resume()


# --- cleanup after a timeout -----------------------------------------------------------------------------------------


def test_timed_out_get_releases_its_leases_and_reserved_memory(proxied: ProxiedAgents) -> None:
    a, c = proxied.agents("ac", memory="32MiB")
    chain = share(proxied, 1, "a", count=16)
    c.put(SPACE, chain[:4])
    a.process.pause()
    try:
        for _ in range(3):
            assert c.get(SPACE, chain, 0.2).count == 4
            c.wait_quiet(2 * D)
        filling = chain_of(SPACE, 2, 32)
        c.put(SPACE, filling)  # needs the whole arena, so it fails if any space has leaked
        assert c.holders(filling) == {"c": 32}
    finally:
        a.process.resume()
    a.wait_quiet(2 * D)


# --- late data of abandoned reads ------------------------------------------------------------------------------------


@pytest.mark.exclusive  # the first chunks must arrive within the short deadline
def test_abandoned_read_never_writes_to_reused_buffers(proxied: ProxiedAgents) -> None:
    """A transfer stalls mid-frame, and the reader times out and refills its arena. Then the remaining data arrives."""
    a, c = proxied.agents("ac", memory="48MiB")
    chain = share(proxied, 1, "a", count=40)
    for turn in range(3):
        before = a.proxy.down.bytes
        a.proxy.down.bytes_per_s = 30 * MIB
        with beside(c.get, SPACE, chain, 0.4) as getting:
            wait_until(lambda before=before: a.proxy.down.bytes - before > 3.3 * MIB, D, "a has sent so much")
            a.proxy.pause(new=False)  # holds the data in flight, mid-frame
            assert not getting.done(), "the get ended before the fault"
        assert getting.result().count < 40
        filling = chain_of(SPACE, 10 + turn, 48)
        c.wait_quiet(2 * D)
        c.put(SPACE, filling)  # these chunks fill the whole arena
        a.proxy.down.bytes_per_s = None
        before = a.proxy.down.bytes
        a.proxy.resume()
        with contextlib.suppress(AssertionError):  # no data arrives if the connection was closed meanwhile
            wait_until(lambda before=before: a.proxy.down.bytes - before > 2 * MIB, 1.0, "the rest has come")
        assert c.get(SPACE, filling, D).count == 48
    a.wait_quiet(2 * D)


@pytest.mark.exclusive  # the first chunks must arrive within the short deadline
def test_abandoned_read_from_paused_holder_never_writes_to_reused_buffers(proxied: ProxiedAgents) -> None:
    a, c = proxied.agents("ac", memory="48MiB")
    chain = share(proxied, 1, "a", count=40)
    a.proxy.down.bytes_per_s = 30 * MIB
    before = a.proxy.down.bytes
    with beside(c.get, SPACE, chain, 0.5) as getting:
        wait_until(lambda: a.proxy.down.bytes - before > 2.6 * MIB, D, "a has sent so much")
        assert not getting.done(), "the get ended before the fault"
        a.process.pause()
    try:
        assert getting.result().count < 40
        c.wait_quiet(2 * D)
        filling = chain_of(SPACE, 2, 48)
        c.put(SPACE, filling)
    finally:
        a.process.resume()
    a.proxy.down.bytes_per_s = None
    a.wait_quiet(2 * D)
    ends = time.monotonic() + LATE_S
    while time.monotonic() < ends:
        assert c.get(SPACE, filling, D).count == 48
