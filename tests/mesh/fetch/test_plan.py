"""`ReadPlan`: which chunks are requested from which holder, and how slow or failed holders are handled."""

from __future__ import annotations

import itertools

import pytest

from kvmesh.fetch.events import (
    ChunkAlreadyStored,
    ChunkFailed,
    ChunksReceived,
    CommitChunks,
    FailChunks,
    FetchStarted,
    FinishFetch,
    Holder,
    ReadFinished,
    ReservationFailed,
    SetTimer,
    StartRead,
    StopRead,
    TimerFired,
)
from kvmesh.fetch.plan import ReadPlan
from kvmesh.fetch.shares import PLAN_LATE_S_MIN
from kvmesh.protocol.reasons import Reason
from tests.mesh.fetch.plan_simulation import MIB, PlanSimulation, SimHolder

G = 1e9


def started(world: PlanSimulation, holder: int) -> list[int]:
    """The chunks that a holder was asked for."""
    return [chunk for _, start in world.starts if start.holder == holder for chunk in start.chunks]


def test_single_holder_gets_few_pipelined_reads() -> None:
    for told in (None, 2e9, 5e8):
        world = PlanSimulation(1500, [SimHolder(G, told=told)]).run()
        sizes = [len(start.chunks) for _, start in world.starts]
        assert sizes == [256, 512, 512, 220]
        assert started(world, 0) == list(range(1500))
        asked = itertools.accumulate(sizes)
        for (at, _), before in zip(world.starts[1:], asked, strict=False):
            landed = sum(when <= at for when in world.commits.values())
            assert 0 < before - landed < 512, "some of a read is still to come"
        assert sorted(world.commits) == list(range(1500))
        assert world.cancels == []


@pytest.mark.parametrize("holders", [1, 3])
def test_unmeasured_holders_are_tried_though_the_assumed_rate_would_miss_the_deadline(holders: int) -> None:
    """At 1 Gbit/s one chunk takes 0.27 s. At their real rate all four take 13 ms."""
    world = PlanSimulation(4, [SimHolder(10 * G, told=None) for _ in range(holders)], size=32 * MIB, deadline=0.1).run()
    assert sorted(world.commits) == [0, 1, 2, 3]


def test_first_chunk_is_reassigned_immediately_to_the_last_surviving_holder() -> None:
    """Also while it still owes most of its own share."""
    plan = ReadPlan(600, MIB, [Holder((range(600),), 1e9, 0.0)] * 2, 60.0)
    starts = [action for action in plan.handle(FetchStarted(), 0.0) if isinstance(action, StartRead)]
    (dead,) = [start.read for start in starts if 0 in start.chunks]
    assert len(starts) == 2
    assert [
        0 in action.chunks for action in plan.handle(ReadFinished(dead), 0.001) if isinstance(action, StartRead)
    ] == [True]


def test_received_chunks_are_committed_and_the_last_ends_the_plan() -> None:
    plan = ReadPlan(2, MIB, [Holder((range(2),), None, 0.0)], 5.0)
    assert plan.handle(FetchStarted(), 0.0) == [StartRead(0, 0, (0, 1)), SetTimer(5.0)]
    assert plan.handle(ChunksReceived(0, [1]), 0.1) == [CommitChunks(0, [1])]
    assert plan.handle(ChunksReceived(0, [1]), 0.1) == [], "twice"
    assert plan.handle(ChunksReceived(7, [0]), 0.1) == [], "a read that is not known"
    assert plan.handle(ChunksReceived(0, [0]), 0.2) == [CommitChunks(0, [0]), FinishFetch()]
    assert plan.handle(TimerFired(), 9.0) == []


def test_already_stored_chunk_needs_no_commit() -> None:
    plan = ReadPlan(2, MIB, [Holder((range(2),), None, 0.0)], 5.0)
    plan.handle(FetchStarted(), 0.0)
    assert plan.handle(ChunkAlreadyStored(0, 0), 0.0) == [SetTimer(5.0)]
    assert plan.handle(ChunkAlreadyStored(0, 0), 0.0) == [SetTimer(5.0)]
    assert plan.handle(ChunksReceived(0, [1]), 0.1) == [CommitChunks(0, [1]), FinishFetch()]


def test_leading_chunks_are_striped_across_two_equally_fast_holders() -> None:
    world = PlanSimulation(64, [SimHolder(G, told=G), SimHolder(G, told=G)]).run()
    assert world.finished_at < 64 * MIB / G / 2 / 0.9
    first, second = (start.chunks for _, start in world.starts[:2])
    assert sorted(first[:4] + second[:4]) == list(range(8))
    assert world.front[31] < 32 * MIB / G / 2 / 0.8, "the front grows at the rate of both"
    assert len(world.starts) <= 12


def test_chunks_are_split_between_holders_in_proportion_to_bandwidth() -> None:
    world = PlanSimulation(200, [SimHolder(G, told=G), SimHolder(G / 4, told=G / 4)]).run()
    assert len(started(world, 0)) == pytest.approx(160, abs=5)
    assert world.finished_at < 1.05 * 200 * MIB / (1.25 * G) + 0.001


def test_plan_adapts_to_wrong_initial_bandwidth_estimates() -> None:
    world = PlanSimulation(200, [SimHolder(G, told=G / 4), SimHolder(G / 4, told=G)]).run()
    assert world.finished_at < 1.3 * 200 * MIB / (1.25 * G)


def test_holders_with_unknown_bandwidth_start_with_small_reads() -> None:
    world = PlanSimulation(200, [SimHolder(G), SimHolder(G / 4)]).run()
    assert [len(start.chunks) for _, start in world.starts[:2]] == [4, 4]
    assert world.finished_at < 1.2 * 200 * MIB / (1.25 * G)


def test_very_slow_holder_is_assigned_no_chunks() -> None:
    world = PlanSimulation(50, [SimHolder(1e6, told=1e6), SimHolder(G, told=G)]).run()
    assert started(world, 0) == []


def test_unmeasured_holder_is_probed_with_the_last_chunks() -> None:
    world = PlanSimulation(50, [SimHolder(G, told=G), SimHolder(1e6)]).run()
    assert started(world, 1) == [46, 47, 48, 49]
    assert world.finished_at < 0.1, "whoever does not deliver there is hedged or left"


@pytest.mark.parametrize("chunks", [1, 2, 3, 8])
def test_unmeasured_holder_is_used_when_the_measured_one_is_too_slow(chunks: int) -> None:
    world = PlanSimulation(chunks, [SimHolder(1e6, told=1e6), SimHolder(G)], deadline=0.2).run()
    assert sorted(world.commits) == list(range(chunks))
    assert started(world, 0) == []


def test_single_chunk_is_read_from_the_first_holder_unless_another_is_much_faster() -> None:
    for told in (None, G):
        assert {s.holder for _, s in PlanSimulation(1, [SimHolder(G, told=told)] * 2).run().starts} == {0}
    world = PlanSimulation(1, [SimHolder(G, told=G), SimHolder(1.1 * G, told=1.1 * G)]).run()
    assert {s.holder for _, s in world.starts} == {0}
    world = PlanSimulation(1, [SimHolder(G, told=G), SimHolder(4 * G, told=4 * G)]).run()
    assert {s.holder for _, s in world.starts} == {1}


def test_each_holder_is_asked_only_for_the_chunk_range_it_holds() -> None:
    spans = ((range(4),), (range(3, 10),))
    world = PlanSimulation(10, [SimHolder(G, spans=spans[0]), SimHolder(G, spans=spans[1])]).run()
    assert set(started(world, 0)) <= set(range(4))
    assert set(started(world, 1)) <= set(range(3, 10))
    assert len(world.commits) == 10


def test_chunk_without_a_holder_fails_all_later_chunks() -> None:
    world = PlanSimulation(10, [SimHolder(G, spans=(range(4), range(5, 10)))]).run()
    assert set(world.commits) == set(range(4))
    assert world.lost == dict.fromkeys(range(4, 10), Reason.ABSENT)


def test_chunks_of_a_dead_holder_are_reassigned_to_the_surviving_holder() -> None:
    world = PlanSimulation(64, [SimHolder(G, told=G, dies_at=0.01), SimHolder(G, told=G)]).run()
    assert len(world.commits) == 64
    assert world.plan.reassigned > 0
    assert all(start.holder == 1 for at, start in world.starts if at > 0.02)


def test_remaining_chunks_miss_when_all_holders_die() -> None:
    world = PlanSimulation(64, [SimHolder(G, dies_at=0.01), SimHolder(G, dies_at=0.012)]).run()
    assert 0 < len(world.commits) < 64
    assert set(world.lost.values()) == {Reason.HOLDER_GONE}
    assert world.finished_at < 0.02


def test_chunk_is_given_up_after_failing_on_two_holders() -> None:
    liars = [SimHolder(G, not_held=frozenset([1])) for _ in range(5)]
    world = PlanSimulation(3, liars).run()
    assert world.lost[1] is Reason.EVICTED
    assert world.failures[1] == 2
    assert 0 in world.commits


def test_not_held_reply_costs_one_round_trip() -> None:
    world = PlanSimulation(1, [SimHolder(G, 0.01, not_held=frozenset([0])), SimHolder(G, 0.01)]).run()
    assert world.commits[0] == pytest.approx(0.02 + MIB / G)


@pytest.mark.parametrize("rate", [G, G / 3])
def test_two_holders_that_lack_different_chunks_deliver_the_whole_chain(rate: float) -> None:
    for first, second in itertools.permutations(range(12), 2):
        holders = [SimHolder(G, not_held=frozenset([first])), SimHolder(rate, not_held=frozenset([second]))]
        assert not PlanSimulation(12, holders).run().lost, (first, second)


def test_holder_missing_one_chunk_still_serves_the_rest_when_the_other_holder_dies() -> None:
    holders = [SimHolder(G, not_held=frozenset([0])), SimHolder(G, dies_at=0.02)]
    assert sorted(PlanSimulation(200, holders).run().commits) == list(range(200))


@pytest.mark.parametrize("stale", [1, 2, 3])
@pytest.mark.parametrize("told", [None, G])
def test_chain_is_fetched_from_its_real_holder_despite_stale_index_entries(stale: int, told: float | None) -> None:
    """The map is late about several nodes that evicted the chain; one node, no faster than they, still has it."""
    count = 64
    gone = [SimHolder(G, told=told, not_held=frozenset(range(count))) for _ in range(stale)]
    world = PlanSimulation(count, [*gone[:1], SimHolder(G, told=told), *gone[1:]]).run()
    assert list(world.lost) == []
    assert sorted(world.commits) == list(range(count))
    assert max(world.failures.values(), default=0) <= 1, "no chunk is asked of a second one that lacks it"


def test_stalled_first_chunk_is_hedged_once() -> None:
    world = PlanSimulation(40, [SimHolder(G, told=G, stalls_at=0.005), SimHolder(G, told=G)]).run()
    hedges = [(at, start) for at, start in world.starts if start.hedge]
    assert len(hedges) == 1
    at, hedge = hedges[0]
    assert hedge.holder == 1
    assert 1 <= len(hedge.chunks) <= 4
    assert PLAN_LATE_S_MIN < at < 3 * PLAN_LATE_S_MIN + 0.1
    assert len(world.commits) == 40
    assert world.finished_at < 0.5
    assert [cancel.late for _, cancel in world.cancels] == [True]


def test_losing_hedge_is_cancelled_and_duplicate_chunks_count_once() -> None:
    """A holder that makes a pause: its chunks and those of the hedge both land."""
    world = PlanSimulation(8, [SimHolder(1e8, told=1e8, jitter=(1, 12, 1, 1, 1, 1)), SimHolder(1e8, told=1e8)])
    world.run()
    assert len(world.commits) == 8
    assert world.plan.hedges <= 1
    assert world.lost == {}


def test_holder_far_below_expected_rate_is_abandoned() -> None:
    world = PlanSimulation(64, [SimHolder(1e7, told=G), SimHolder(G, told=G)]).run()
    assert len(world.commits) == 64
    assert world.finished_at < 0.2, "it would take 3.3 s for its half"
    assert any(cancel.late for _, cancel in world.cancels)


def test_single_slow_holder_is_neither_hedged_nor_dropped() -> None:
    world = PlanSimulation(20, [SimHolder(1e7, told=G)]).run()
    assert len(world.commits) == 20
    assert len(world.starts) == 1


def test_deadline_ends_all_reads_and_the_plan() -> None:
    world = PlanSimulation(100, [SimHolder(1e8)], deadline=0.5).run()
    assert world.finished_at == 0.5
    assert 40 < len(world.commits) < 50
    assert set(world.lost.values()) == {Reason.DEADLINE}
    assert [cancel.late for _, cancel in world.cancels] == [True]


def test_plan_ends_early_if_the_next_chunk_cannot_arrive_before_the_deadline() -> None:
    """105 ms a chunk, 420 ms for four; half a chunk's time would be the least for the fifth."""
    world = PlanSimulation(100, [SimHolder(1e7, told=1e7)], deadline=0.46).run()
    assert len(world.commits) == 4
    assert world.finished_at == pytest.approx(0.4204, abs=0.001)
    assert set(world.lost.values()) == {Reason.SLOWER_THAN_COMPUTING}


def test_plan_starts_no_read_that_cannot_finish_before_the_deadline() -> None:
    for chunks, holders in ((1, 1), (1, 2), (10, 1), (10, 2)):
        world = PlanSimulation(chunks, [SimHolder(1e6, told=1e6) for _ in range(holders)], deadline=0.4).run()
        assert world.finished_at < 0.01
        assert set(world.lost.values()) == {Reason.SLOWER_THAN_COMPUTING}
        assert world.starts == []


def test_expired_deadline_starts_no_read() -> None:
    plan = ReadPlan(2, MIB, [Holder((range(2),), None, 0.0)], 5.0)
    actions = plan.handle(FetchStarted(), 5.0)
    assert actions[-2:] == [FailChunks((0, 1), Reason.DEADLINE), FinishFetch()]


def test_read_ended_at_the_deadline_does_not_count_as_dead_holder() -> None:
    plan = ReadPlan(2, MIB, [Holder((range(2),), None, 0.0)] * 2, 5.0)
    plan.handle(FetchStarted(), 0.0)
    actions = plan.handle(ReadFinished(0), 5.0)
    assert FailChunks((0, 1), Reason.DEADLINE) in actions
    assert actions[-1] == FinishFetch()


def test_plan_reads_the_prefix_that_fits_into_memory() -> None:
    plan = ReadPlan(5, MIB, [Holder((range(5),), None, 0.0)], 5.0)
    plan.handle(FetchStarted(), 0.0)
    assert plan.handle(ReservationFailed(0, (3, 4)), 0.0) == [FailChunks((3, 4), Reason.NO_ROOM), SetTimer(5.0)]
    assert [a for c in range(3) for a in plan.handle(ChunksReceived(0, [c]), 0.1)][-1] == FinishFetch()


def test_plan_ends_if_no_chunk_fits_into_memory() -> None:
    plan = ReadPlan(2, MIB, [Holder((range(2),), None, 0.0)], 5.0)
    plan.handle(FetchStarted(), 0.0)
    assert plan.handle(ReservationFailed(0, (0, 1)), 0.0) == [FailChunks((0, 1), Reason.NO_ROOM), FinishFetch()]


def test_failed_memory_reservation_for_a_hedge_leaves_the_original_read_running() -> None:
    world = PlanSimulation(1, [SimHolder(G, told=G), SimHolder(G, told=G)])
    plan = world.plan
    plan.handle(FetchStarted(), 0.0)
    actions = plan.handle(TimerFired(), 0.1)
    hedge = next(a for a in actions if isinstance(a, StartRead))
    assert hedge.hedge
    assert plan.handle(ReservationFailed(hedge.read, hedge.chunks), 0.1) == [SetTimer(0.1 + PLAN_LATE_S_MIN)]
    assert plan.handle(ChunksReceived(0, [0]), 0.2) == [CommitChunks(0, [0]), FinishFetch()]


def test_hedged_chunk_fails_only_after_both_reads_fail() -> None:
    plan = PlanSimulation(1, [SimHolder(G, told=G), SimHolder(G, told=G)]).plan
    plan.handle(FetchStarted(), 0.0)
    plan.handle(TimerFired(), 0.1)
    assert not any(isinstance(a, FailChunks) for a in plan.handle(ChunkFailed(1, 0), 0.11))
    assert plan.handle(ReadFinished(0), 0.12) == [FailChunks((0,), Reason.HOLDER_GONE), FinishFetch()]


def test_winning_hedged_read_cancels_the_original_read() -> None:
    plan = PlanSimulation(1, [SimHolder(G, told=G), SimHolder(G, told=G)]).plan
    plan.handle(FetchStarted(), 0.0)
    plan.handle(TimerFired(), 0.1)
    assert plan.handle(ChunksReceived(1, [0]), 0.11) == [CommitChunks(1, [0]), StopRead(0, late=True), FinishFetch()]


def test_bandwidth_jitter_alone_does_not_trigger_hedging() -> None:
    holders = [SimHolder(G, told=G, jitter=(0.5, 2.0, 0.8, 1.1)), SimHolder(G, told=G, jitter=(1.5, 0.6))]
    world = PlanSimulation(300, holders).run()
    assert world.plan.hedges == 0
    assert world.cancels == []
    assert world.finished_at < 1.3 * 300 * MIB / (2 * G)


def test_eight_unequal_holders_reach_nearly_their_combined_bandwidth() -> None:
    holders = [SimHolder(G * k / 8, 0.001 * k, told=G * k / 8) for k in range(1, 9)]
    world = PlanSimulation(1024, holders).run()
    assert world.finished_at < 1.15 * 1024 * MIB / sum(h.bytes_per_s for h in holders)
    assert len(world.starts) < 100


@pytest.mark.parametrize("other_dies_at", [0.1, 0.3, 0.35, 0.4, 99])
def test_slow_holder_still_sends_chunks_that_no_other_has(other_dies_at: float) -> None:
    slow, front = SimHolder(5e6, told=1e8), SimHolder(1e8, told=1e8, spans=(range(40),), dies_at=other_dies_at)
    world = PlanSimulation(44, [slow, front]).run()
    assert sorted(world.commits) == list(range(44))
    assert other_dies_at <= 0.3 or any(stop.late for _, stop in world.cancels)


@pytest.mark.parametrize(("holders", "shares"), [(1, [1]), (2, [4, 4])])
def test_reads_are_throttled_until_the_query_for_a_relay_is_answered(holders: int, shares: list[int]) -> None:
    plan = ReadPlan(40, MIB, [Holder((range(40),), None, 0.0)] * holders, 60.0)
    plan.await_referral()
    assert [len(one.chunks) for one in plan.handle(FetchStarted(), 0.0) if isinstance(one, StartRead)] == shares
