"""How fetches end: cancellation, shutdown, errors, overlap with other fetches or puts, and callers that give up."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Sequence
from typing import Any

import pytest
import torch

from kvmesh.agent.fetch.driver import FetchDriver
from kvmesh.agent.fetch.fetcher import Flight
from kvmesh.agent.fetch.plan import ReadPlan
from kvmesh.agent.fetch.read import HolderRead
from kvmesh.agent.fetch.shares import PLAN_SHARE_CHUNKS_MAX
from kvmesh.agent.sessions import gets as getting
from kvmesh.protocol.reasons import Reason
from kvmesh.transport.interface import CancelRead, OnReadEnded, Want
from tests.mesh.agent.fetch.support import (
    SPACE,
    after_arrivals,
    assert_idle,
    content,
    ended,
    fetch,
    fetch_request,
    holds_intact,
    reader,
    wait_until_idle,
    waiter_count,
)
from tests.support.agents import MIB, LocalAgents
from tests.support.waiting import wait_until


# --- cancelled reads -------------------------------------------------------------------------------------------------
@pytest.mark.virtual_time
@pytest.mark.parametrize("landed", [0, 3])
@pytest.mark.parametrize("fault", ["stall", "cut"])
def test_get_from_an_unresponsive_holder_ends_exactly_at_its_deadline(
    agents: LocalAgents, fault: str, landed: int
) -> None:
    chain = SPACE.chain(list(range(8 * 16)))
    r, mesh = reader(agents, {"a": chain}), agents.mesh("r")
    silence = {"stall": lambda: agents.network.stall("a"), "cut": lambda: agents.network.cut("a", "r")}[fault]
    after_arrivals(agents, r, landed, silence) if landed else agents.do(silence)
    with agents.clock.stopped(), mesh.get(SPACE, chain, deadline_s=1) as hit:
        wait_until(lambda: agents.do(r.store.stats).reserved_chunks, 10, "the fetch has begun")
        agents.advance(0.99)
        assert agents.do(lambda: waiter_count(r))
        agents.advance(0.02)
        assert not agents.do(lambda: waiter_count(r))
        assert (hit.count, hit.reason) == (landed, "deadline")
    agents.advance(10)  # let each node time out the other, so that neither waits for the other at shutdown


@pytest.mark.virtual_time
def test_memory_quarantined_by_a_cancelled_read_does_not_block_a_new_fetch(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An extent is not reused while a cancelled transfer may write to it."""
    chain = SPACE.chain(list(range(4 * 16)))
    r = reader(agents, {"a": chain})
    let_go = asyncio.Event()
    start = r.node.transport.start
    ending: list[asyncio.Task[None]] = []

    def slow_to_end(address: str, wants: Sequence[Want], *, ended: OnReadEnded, **how: Any) -> CancelRead:
        async def end() -> None:
            await let_go.wait()  # the transfer may write to its buffers until it returns
            ended()

        return start(address, wants, ended=lambda: ending.append(asyncio.create_task(end())), **how)

    monkeypatch.setattr(r.node.transport, "start", slow_to_end)
    agents.do(lambda: agents.network.stall("a"))
    with agents.clock.stopped():
        assert fetch(agents, r, chain, fetch_request(SPACE, within_s=0.05)) == [Reason.DEADLINE] * 4
    stats = agents.do(r.fetcher.stats)
    assert stats["quarantined_bytes"] == 4 * SPACE.chunk_bytes
    assert agents.do(r.store.stats).reserved_chunks == 4
    agents.do(lambda: agents.network.resume("a"))
    agents.do(r.fetcher.reads.rates._paths.clear)  # forget that the peer was measured as too slow
    again = agents.do(lambda: r.fetcher.fetch(None, chain, fetch_request(SPACE)))
    agents.wait_for(lambda: all(flight.is_done for flight in again.values()))
    assert holds_intact(agents, r, SPACE, chain), "into other extents"
    agents.do(let_go.set)
    assert_idle(agents, r)


def test_closing_the_fetcher_fails_all_in_flight_fetches(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(4 * 16)))
    r = reader(agents, {"a": chain})
    agents.do(lambda: agents.network.stall("a"))
    flights = agents.do(lambda: r.fetcher.fetch(None, chain, fetch_request(SPACE)))
    agents.run(r.fetcher.close())
    assert {flight.reason for flight in flights.values()} == {Reason.HOLDER_GONE}
    assert agents.do(r.store.stats).reserved_chunks == 0
    agents.do(lambda: agents.network.resume("a"))


def test_closed_fetcher_starts_no_fetch(agents: LocalAgents) -> None:
    """Clients may still have views of chunks, which a fetch could overwrite once those clients are disconnected."""
    chain = SPACE.chain(list(range(32)))
    r = reader(agents, {"a": chain})
    agents.run(r.fetcher.close())
    assert fetch(agents, r, chain, fetch_request(SPACE)) == []
    with agents.mesh("r").get(SPACE, chain, deadline_s=5) as hit:
        assert (hit.count, hit.reason) == (0, "miss")


def test_internal_error_in_commit_fails_only_that_fetch(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    chain = SPACE.chain(list(range(4 * 16)))
    r = reader(agents, {"a": chain})

    def broken(*_: object, **__: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(r.store, "commit", broken)
    assert fetch(agents, r, chain, fetch_request(SPACE)) == [Reason.HOLDER_GONE] * 4
    assert_idle(agents, r)
    monkeypatch.undo()
    assert fetch(agents, r, chain, fetch_request(SPACE)) == [None] * 4
    assert "internal error" in caplog.text
    caplog.clear()  # the logged traceback would keep the arenas mapped


@pytest.mark.parametrize("ahead", [False, True], ids=["get", "prefetch"])
def test_prefix_of_fetched_chain_is_evicted_last(agents: LocalAgents, ahead: bool) -> None:
    chain = SPACE.chain(list(range(6 * 16)))
    r = reader(agents, {"a": chain})
    mesh = agents.mesh("r")
    mesh.put(SPACE, {key: content(SPACE, key[0]) for key in chain[:2]})
    if ahead:
        mesh.prefetch(SPACE, chain)
    else:
        with mesh.get(SPACE, chain, deadline_s=5) as hit:
            assert (hit.count, hit.fetched) == (6, 4)
    agents.wait_for(lambda: r.store.stats().chunks == 6 and r.store.stats().leases == 0)
    evicted = agents.do(lambda: [chunk.key for chunk in r.store.hottest()[::-1]])
    if ahead:  # a prefetch leaves it to the following get to touch the chunks that were already local
        assert [key for key in evicted if key in chain[2:]] == chain[:1:-1]
    else:
        assert evicted == chain[::-1]


# --- concurrent fetches and puts -------------------------------------------------------------------------------------
def test_concurrent_put_of_one_chunk_does_not_abort_the_rest_of_the_fetch(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(32)))
    r = reader(agents, {"a": chain[:1], "b": chain[1:]})

    async def work() -> list[Reason | None]:
        r.store.add_owner("client")
        assert r.store.reserve("client", chain[0], SPACE.digest[:16], SPACE.chunk_bytes) >= 0
        flights = r.fetcher.fetch(None, chain, fetch_request(SPACE))
        mine = r.store.commit("client", chain[0], 0)
        assert mine is not None
        fates = [await ended(flight) for flight in flights.values()]
        assert flights[chain[0]].chunk is mine
        return fates

    assert agents.run(work()) == [None, None]
    assert_idle(agents, r)


def test_fetch_of_an_already_stored_chunk_succeeds_without_a_transfer(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(32)))
    r = reader(agents, {"a": chain})
    agents.mesh("r").put(SPACE, {chain[0]: torch.zeros(2, 2, 2, 16, 16)})
    assert fetch(agents, r, chain, fetch_request(SPACE)) == [None, None]
    assert agents.do(r.fetcher.stats)["landed"] == 1


def test_chunks_that_timed_out_for_another_reader_are_refetched_in_one_batch(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    chain = SPACE.chain(list(range(20 * 16)))
    r = reader(agents, {"a": chain})
    agents.do(lambda: agents.network.stall("a"))
    wanted: list[int] = []
    want = r.fetcher.fetch

    def counted(*args: object) -> dict[bytes, Flight]:
        flights = want(*args)  # type: ignore[arg-type]
        wanted.append(len(flights))
        return flights

    monkeypatch.setattr(r.fetcher, "fetch", counted)
    mesh = agents.mesh("r")
    short = mesh.get(SPACE, chain, deadline_s=0.1)
    agents.wait_for(lambda: wanted == [20])
    long = mesh.get(SPACE, chain, deadline_s=30)
    assert short.reason == "deadline"
    agents.do(lambda: agents.network.resume("a"))
    assert long.count == 20
    assert wanted == [20, 20, 20]
    short.close()
    long.close()
    agents.wait_for(lambda: r.store.stats().leases == 0)  # a release has no reply


# --- callers that give up --------------------------------------------------------------------------------------------
def test_fetch_is_cancelled_when_its_last_waiter_leaves(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(20 * 16)))
    r = reader(agents, {"a": chain})
    agents.do(lambda: agents.network.stall("a"))
    mesh = agents.mesh("r")
    hits = [mesh.get(SPACE, chain, deadline_s=1000) for _ in range(2)]
    agents.wait_for(lambda: waiter_count(r) == 2 * len(chain))
    hits[0].close()
    agents.wait_for(lambda: waiter_count(r) == len(chain))
    assert agents.do(r.fetcher.stats)["flights"] == len(chain), "the other one still waits"
    hits[1].close()
    wait_until_idle(agents, r)


def test_prefetch_continues_when_a_get_that_joined_it_is_cancelled(agents: LocalAgents) -> None:
    chain = SPACE.chain(list(range(20 * 16)))
    r = reader(agents, {"a": chain})
    agents.do(lambda: agents.network.stall("a"))
    mesh = agents.mesh("r")
    assert mesh.prefetch(SPACE, chain, deadline_s=20) == len(chain)
    hit = mesh.get(SPACE, chain, deadline_s=20)
    agents.wait_for(lambda: waiter_count(r) == len(chain))
    hit.close()
    agents.wait_for(lambda: not waiter_count(r))
    agents.do(lambda: agents.network.resume("a"))
    agents.wait_for(lambda: r.store.stats().chunks == len(chain))
    wait_until_idle(agents, r)


@pytest.mark.parametrize("event", ["FetchStarted", "ChunksReceived", "TimerFired"])
def test_internal_error_in_read_plan_ends_the_fetch_without_leaks(
    agents: LocalAgents,
    event: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    chain = SPACE.chain(list(range(8 * 16)))
    r = reader(agents, {"a": chain})
    handle = ReadPlan.handle

    def failing(self: object, what: object, now: float) -> Any:
        if type(what).__name__ == event:
            raise ZeroDivisionError
        return handle(self, what, now)

    monkeypatch.setattr(ReadPlan, "handle", failing)
    if event == "TimerFired":
        agents.do(lambda: agents.network.stall("a"))
    fates = fetch(agents, r, chain, fetch_request(SPACE, within_s=0.2))
    assert fates == [Reason.HOLDER_GONE] * len(fates)
    wait_until_idle(agents, r)
    said = caplog.text
    caplog.clear()  # the log records' tracebacks would keep the arena mapped
    assert "internal error" in said


def test_prefetch_longer_than_the_arena_keeps_its_prefix(agents: LocalAgents) -> None:
    """The prefetch takes several reads. A later read must not evict the chunks of an earlier one."""
    chain = SPACE.chain(list(range(160 * 16)))
    agents.start("a", memory=4 * MIB)
    agents.mesh("a").put(SPACE, {key: content(SPACE, key[0]) for key in chain})
    r = agents.start("r", join=("a",), memory=MIB)
    agents.wait_alive(r, "a")
    agents.wait(r, lambda: all(r.node.discovery.map.has("a", key) for key in chain))
    fits = MIB // SPACE.chunk_bytes
    assert PLAN_SHARE_CHUNKS_MAX // 4 <= fits < len(chain)
    assert fetch(agents, r, chain, fetch_request(SPACE)) == [None] * fits
    assert holds_intact(agents, r, SPACE, chain[:fits])


def test_watchers_are_notified_without_recursion(agents: LocalAgents) -> None:
    """Each watcher may start a fetch that ends immediately, so hundreds of them would overflow the stack."""
    r = reader(agents, {})
    told: list[int] = []
    inside = False

    def watch(number: int) -> None:
        nonlocal inside
        assert not inside
        inside = True
        told.append(number)
        if number < 1000:
            r.fetcher.flights._to_notify.append(lambda: watch(number + 1))
        r.fetcher.flights.notify()
        inside = False

    agents.do(lambda: r.fetcher.flights._to_notify.append(lambda: watch(0)))
    agents.do(r.fetcher.flights.notify)
    assert told == list(range(1001))


def test_finished_fetch_is_freed_without_gc(agents: LocalAgents) -> None:
    """Agents seldom collect garbage. Until then, a fetch would keep its views, and new ones would get cold memory."""
    chain = SPACE.chain(list(range(8 * 16)))
    r = reader(agents, {"a": chain})
    gc.collect()
    gc.disable()
    try:
        assert fetch(agents, r, chain, fetch_request(SPACE)) == [None] * 8
        wait_until_idle(agents, r)
        left = [
            type(instance).__name__
            for instance in gc.get_objects()
            if issubclass(type(instance), (Flight, FetchDriver, HolderRead, ReadPlan, Want))
        ]
    finally:
        gc.enable()
    assert left == []


def test_progress_is_reported_per_chunk_only_on_demand(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(getting, "PROGRESS_GATHER_S_MIN", 0.0)
    monkeypatch.setattr(getting, "PROGRESS_GATHER_SHARE", 0.0)
    chain = SPACE.chain(list(range(6 * 16)))
    r = reader(agents, {"a": chain})
    reports: list[int] = []
    report = getting.progress_message
    monkeypatch.setattr(
        getting, "progress_message", lambda *args, **how: reports.append(len(args[1])) or report(*args, **how)
    )
    after_arrivals(agents, r, 4, lambda: agents.network.stall("a"))
    with agents.mesh("r").get(SPACE, chain, deadline_s=20) as hit:
        assert torch.equal(hit[3], content(SPACE, chain[3][0])), "while the rest does not come"
        assert sum(reports) == 4
        agents.do(lambda: agents.network.resume("a"))
        assert hit.count == 6
    agents.mesh("r").delete(chain)
    reports.clear()
    with agents.mesh("r").get(SPACE, chain, deadline_s=20) as hit:
        assert hit.count == 6
    assert len(reports) == 2, "the first that lands, and the end"


def test_waiter_that_leaves_gives_up_its_leases_on_the_chunks_that_have_arrived(agents) -> None:
    """Otherwise those behind a gap could not be evicted for as long as the caller holds its hit."""
    keys = SPACE.chain(list(range(3 * SPACE.chunk_tokens)))
    agent = reader(agents, {"a": keys})
    owner = object()

    async def fetch_and_leave() -> list[int]:
        agent.store.add_owner(owner)
        flights = agent.fetcher.fetch(owner, keys, fetch_request(SPACE)).values()
        assert [await ended(flight) for flight in flights] == [None] * 3

        leases = [agent.store.lease_count(owner)]
        for flight in flights:
            agent.fetcher.flights.leave(owner, flight)
        leases.append(agent.store.lease_count(owner))

        agent.store.drop_owner(owner)
        return leases

    assert agents.run(fetch_and_leave()) == [3, 0]
