"""Fetching chunks: parallel reads from several holders, failover, the fetch-or-recompute check, and chunk slices."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence

import pytest

import kvmesh
from kvmesh.agent.agent import Agent
from kvmesh.agent.fetch.flights import Flight
from kvmesh.agent.fetch.rates import PeerPath as RatePath
from kvmesh.agent.fetch.rates import Rates
from kvmesh.agent.fetch.survey import Survey
from kvmesh.cost.price import Stretch
from kvmesh.keys.namespace import part_key
from kvmesh.protocol.reasons import Reason
from kvmesh.transport.interface import Outcome, Slice
from tests.mesh.agent.fetch.support import (
    LARGE,
    SPACE,
    after_arrivals,
    assert_idle,
    content,
    ended,
    fetch,
    fetch_request,
    flip,
    holds_intact,
    reader,
)
from tests.support.agents import MIB, LocalAgents

# --- several holders -------------------------------------------------------------------------------------------------
MOVES_MIB = pytest.mark.slow  # a fetch that is split among peers has 10 MiB, put twice and read once


@MOVES_MIB
def test_fetch_splits_a_chain_between_two_holders(agents: LocalAgents) -> None:
    chain = LARGE.chain(list(range(10 * 16)))
    r = reader(agents, {"a": chain, "b": chain}, LARGE, memory=20 * MIB)
    assert fetch(agents, r, chain, fetch_request(LARGE)) == [None] * 10
    assert holds_intact(agents, r, LARGE, chain)
    stats = agents.do(r.fetcher.stats)
    assert (stats["landed"], stats["bytes"]) == (10, 10 * LARGE.chunk_bytes), "each chunk once"
    assert {(row["peer"], row["backend"]) for row in stats["paths"]} == {("a", "memory"), ("b", "memory")}
    assert all(row["bytes"] >= 2 * LARGE.chunk_bytes for row in stats["paths"])
    shown = {node["name"]: node for node in agents.mesh("r").nodes()["nodes"]}
    assert shown["a"]["backend"] == shown["b"]["backend"] == "memory"
    assert min(shown["a"]["bytes_per_s"], shown["b"]["bytes_per_s"]) > 0
    assert shown["r"]["backend"] is None
    assert_idle(agents, r)


def test_fetch_estimate_sums_the_time_of_successive_batches_of_holders(agents: LocalAgents) -> None:
    """A survey returns at most 8 peers. The next survey begins when they have sent all their chunks."""
    chain = SPACE.chain(list(range(12 * 16)))
    r = reader(agents, {"a": []})

    class FourEach:
        """Each survey finds four more chunks, which take a second."""

        def survey(self, keys: Sequence[bytes], *_: float) -> Survey:
            count = min(4, len(keys))
            return Survey(count, [], [Stretch(count, 4.0 * SPACE.chunk_bytes)], 0.0)

    r.fetcher._surveyor = FourEach()  # type: ignore[assignment]
    for seconds, chunks in ((0.9, 4), (1.45, 7), (10.0, 12)):  # twice the measured rate counts as possible
        estimate = agents.do(lambda seconds=seconds: r.fetcher.estimate(chain, fetch_request(SPACE, within_s=seconds)))
        assert estimate.chunks == chunks


def test_chain_with_a_single_holder_is_fetched_in_one_read(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(50 * 16)))
    r = reader(agents, {"a": chain})
    assert fetch(agents, r, chain, fetch_request(SPACE)) == [None] * 50
    assert agents.do(r.fetcher.stats)["reads"] == 1


@MOVES_MIB
def test_fetch_reassigns_chunks_of_dead_holder(agents: LocalAgents) -> None:
    chain = LARGE.chain(list(range(10 * 16)))
    r = reader(agents, {"a": chain, "b": chain}, LARGE, memory=20 * MIB)
    stopping: list[asyncio.Task[None]] = []

    def kill() -> None:
        stopping.append(asyncio.get_running_loop().create_task(agents.network.stop("a")))

    agents.do(lambda: after_arrivals(agents, r, 3, kill))
    assert fetch(agents, r, chain, fetch_request(LARGE)) == [None] * 10
    assert holds_intact(agents, r, LARGE, chain)
    stats = agents.do(r.fetcher.stats)
    assert stats["reassigned"] > 0
    assert stats["landed"] == 10, "what had landed stays"
    assert_idle(agents, r)


@pytest.mark.parametrize("space", [pytest.param(LARGE, marks=MOVES_MIB), SPACE])
@pytest.mark.virtual_time
def test_straggler_is_hedged_once_and_then_dropped(
    agents: LocalAgents, space: kvmesh.Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A silent holder delays a fetch briefly, not until its deadline."""
    # On busy cores, the measured round trip can be as long as the hedging delay, and the plan would not hedge.
    monkeypatch.setattr(Rates, "rtt_s", lambda *_: 0.0)
    count = 10
    chain = space.chain(list(range(count * 16)))
    r = reader(agents, {"a": chain, "b": chain}, space, memory=24 * MIB)
    r.fetcher._surveyor._shuffle = lambda runs: runs.sort(key=lambda run: run.node)  # a is asked first
    agents.do(lambda: agents.network.stall("a"))
    with agents.clock.stopped():
        started = time.monotonic()
        assert fetch(agents, r, chain, fetch_request(space, within_s=20.0)) == [None] * count
        assert time.monotonic() - started < 1.0
    assert holds_intact(agents, r, space, chain)
    stats = agents.do(r.fetcher.stats)
    assert stats["hedges"] == 1
    a = next(row for row in stats["paths"] if row["peer"] == "a")
    assert a["bytes_per_s"] is not None
    assert a["bytes_per_s"] < 2 * space.chunk_bytes / 0.02, "it counts as slow"
    assert_idle(agents, r)
    agents.do(lambda: agents.network.resume("a"))


def test_corrupt_chunk_is_refetched_from_another_holder_and_logged_once(
    agents: LocalAgents, caplog: pytest.LogCaptureFixture
) -> None:
    chain = SPACE.chain(list(range(5 * 16)))
    peers: dict[str, Agent] = {}
    r = reader(agents, {"a": chain, "b": chain}, peers=peers)
    r.fetcher._surveyor._shuffle = lambda runs: runs.sort(key=lambda run: run.node)  # a is asked first
    agents.do(lambda: flip(peers["a"], chain[2]))
    with caplog.at_level(logging.WARNING, "kvmesh.agent.fetch.read"):
        assert fetch(agents, r, chain, fetch_request(SPACE)) == [None] * 5
        agents.do(lambda: r.fetcher.reads.warn("a", chain[0], Outcome.CORRUPT))
        agents.do(lambda: r.fetcher.reads.warn("b", chain[0], Outcome.CORRUPT))
        said = [record.args[1] for record in caplog.records if record.name == "kvmesh.agent.fetch.read" and record.args]  # type: ignore[index]
    assert holds_intact(agents, r, SPACE, chain)
    stats = agents.do(r.fetcher.stats)
    assert stats["corrupt"] == 1
    assert sum(row["bytes"] for row in stats["paths"]) == 6 * SPACE.chunk_bytes, "what came wrong has moved as well"
    assert said == ["a", "b"]
    assert_idle(agents, r)


# --- the cost model --------------------------------------------------------------------------------------------------
def slow(r: Agent, peer: str) -> None:
    """Record in `r` a measured bandwidth of 1 MiB in ten seconds for `peer`."""
    path, now = RatePath(peer, "memory"), time.monotonic()
    r.fetcher.reads.rates.began(path, now - 10)
    r.fetcher.reads.rates.ended(path, now, late_bytes=MIB)


def test_fetch_is_refused_if_computing_is_faster(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(20 * 16)))
    r = reader(agents, {"a": chain})
    agents.do(lambda: slow(r, "a"))
    assert fetch(agents, r, chain, fetch_request(SPACE, prefill=1e5)) == [Reason.SLOWER_THAN_COMPUTING]
    stats = agents.do(r.fetcher.stats)
    assert (stats["refused_by_price"], stats["reads"], stats["flights"]) == (1, 0, 0)
    assert agents.do(r.store.stats).admitted == 0
    assert fetch(agents, r, chain, fetch_request(SPACE, prefill=100.0)) == [None] * 20, "a slower engine waits for it"


@pytest.mark.virtual_time
def test_fetch_skips_chunks_that_would_miss_deadline(agents: LocalAgents) -> None:
    """8 KiB take 78 ms at the measured bandwidth. The cost model allows for twice that bandwidth."""
    chain = SPACE.chain(list(range(20 * 16)))
    r = reader(agents, {"a": chain})
    agents.do(lambda: slow(r, "a"))
    assert SPACE.chunk_bytes == 8 << 10
    with agents.clock.stopped():
        assert fetch(agents, r, chain, fetch_request(SPACE, within_s=0.03)) == [Reason.SLOWER_THAN_COMPUTING]
        flights = agents.do(lambda: r.fetcher.fetch(None, chain, fetch_request(SPACE, within_s=0.5)))
    assert len(flights) == 12
    agents.wait_for(lambda: r.fetcher.stats()["flights"] == 0)


def test_get_ends_at_once_if_no_holder_can_meet_the_deadline(agents: LocalAgents) -> None:
    """The peers' combined bandwidth would deliver a chunk in time, but no single peer's does."""
    chain = SPACE.chain(list(range(4 * 16)))
    r = reader(agents, {"a": chain, "b": chain})
    agents.do(lambda: (slow(r, "a"), slow(r, "b")))
    with agents.mesh("r").get(SPACE, chain, deadline_s=0.03) as hit:
        assert (hit.count, hit.reason) == (0, "deadline")
    with agents.mesh("r").get(SPACE, chain, deadline_s=0.03, prefill_tokens_per_s=1e6) as hit:
        assert (hit.count, hit.reason) == (0, "computing is faster")
    assert agents.do(r.fetcher.stats)["reads"] == 0


def test_expired_deadline_is_reported_as_deadline_not_as_cost(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(4 * 16)))
    r = reader(agents, {"a": chain})
    assert fetch(agents, r, chain, fetch_request(SPACE, within_s=-1.0)) == [Reason.DEADLINE]
    assert agents.do(r.fetcher.stats)["refused_by_price"] == 0


def test_cost_check_applies_only_to_chunks_not_in_flight(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(20 * 16)))
    r = reader(agents, {"a": chain})
    agents.do(lambda: agents.network.stall("a"))
    joined = agents.do(lambda: r.fetcher.fetch(None, chain[:5], fetch_request(SPACE)))

    def more() -> dict[bytes, Flight]:
        slow(r, "a")
        return r.fetcher.fetch(None, chain, fetch_request(SPACE, prefill=1e6))

    flights = agents.do(more)
    assert list(flights) == chain[:6]
    assert all(flights[key] is joined[key] for key in chain[:5])
    assert flights[chain[5]].reason is Reason.SLOWER_THAN_COMPUTING
    agents.do(lambda: agents.network.resume("a"))
    agents.wait_for(lambda: r.store.prefix_length(chain) == 5)


# --- parts -----------------------------------------------------------------------------------------------------------
def test_fetched_slice_is_stored_under_its_own_key(agents: LocalAgents) -> None:
    """The slice is head 1 of each layer's K and V: four runs of 1 KiB."""
    chain = SPACE.chain(list(range(3 * 16)))
    r = reader(agents, {"a": chain})
    part = Slice(offset_bytes=1024, run_bytes=1024, stride_bytes=2048, count=4)

    async def work() -> dict[bytes, Flight]:
        flights = r.fetcher.fetch(None, chain, fetch_request(SPACE, part=part))
        assert r.fetcher.fetch(None, chain, fetch_request(SPACE, part=part)) == flights, "single flight"
        whole = r.fetcher.fetch(None, chain[:1], fetch_request(SPACE))
        assert whole[chain[0]] is not flights[chain[0]]
        for flight in (*flights.values(), *whole.values()):
            assert await ended(flight) is None
        return flights

    flights = agents.run(work())
    assert list(flights) == chain
    for key, flight in flights.items():
        chunk = flight.chunk
        assert chunk is not None
        assert (chunk.key, chunk.size_bytes) == (part_key(key, part), 4096)
        expected = content(SPACE, key[0])[:, :, 1].contiguous().numpy().tobytes()
        assert bytes(r.arena.view(chunk.offset, 4096)) == expected
        assert not agents.do(lambda key=key: r.journal.holdings.get(part_key(key, part)))
    assert agents.do(lambda: r.store.get(chain[1])) is None
    assert_idle(agents, r)
