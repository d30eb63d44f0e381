"""`ReadPlan`: which chunks are requested from which holder, and how slow or failed holders are handled."""

from __future__ import annotations

import itertools

import pytest

from kvmesh.agent.fetch.events import (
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
from kvmesh.agent.fetch.plan import ReadPlan
from kvmesh.agent.fetch.shares import PLAN_LATE_S_MIN
from kvmesh.protocol.reasons import Reason
from tests.mesh.agent.fetch.plan_simulation import MIB, PlanSimulation, SimHolder

G = 1e9


def started(simulation: PlanSimulation, holder: int) -> list[int]:
    """The chunks that a holder was asked for."""
    return [chunk for _, start in simulation.starts if start.holder == holder for chunk in start.chunks]


def test_single_holder_gets_few_pipelined_reads() -> None:
    for estimate in (None, 2e9, 5e8):
        simulation = PlanSimulation(1500, [SimHolder(G, estimate=estimate)]).run()
        sizes = [len(start.chunks) for _, start in simulation.starts]
        assert sizes == [256, 512, 512, 220]
        assert started(simulation, 0) == list(range(1500))
        asked = itertools.accumulate(sizes)
        for (at, _), before in zip(simulation.starts[1:], asked, strict=False):
            landed = sum(when <= at for when in simulation.commits.values())
            assert 0 < before - landed < 512, "some of a read is still to come"
        assert sorted(simulation.commits) == list(range(1500))
        assert simulation.cancels == []


@pytest.mark.parametrize("holders", [1, 3])
def test_unmeasured_holders_are_tried_though_the_assumed_rate_would_miss_the_deadline(holders: int) -> None:
    """At 1 Gbit/s one chunk takes 0.27 s. At their real rate all four take 13 ms."""
    simulation = PlanSimulation(
        4, [SimHolder(10 * G, estimate=None) for _ in range(holders)], size=32 * MIB, deadline=0.1
    ).run()
    assert sorted(simulation.commits) == [0, 1, 2, 3]


def test_first_chunk_is_reassigned_immediately_to_the_last_surviving_holder() -> None:
    """The chunk is reassigned even while that peer has most of its own share left to send."""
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
    simulation = PlanSimulation(64, [SimHolder(G, estimate=G), SimHolder(G, estimate=G)]).run()
    assert simulation.finished_at < 64 * MIB / G / 2 / 0.9
    first, second = (start.chunks for _, start in simulation.starts[:2])
    assert sorted(first[:4] + second[:4]) == list(range(8))
    assert simulation.prefix_times[31] < 32 * MIB / G / 2 / 0.8, "the front grows at the rate of both"
    assert len(simulation.starts) <= 12


def test_chunks_are_split_between_holders_in_proportion_to_bandwidth() -> None:
    simulation = PlanSimulation(200, [SimHolder(G, estimate=G), SimHolder(G / 4, estimate=G / 4)]).run()
    assert len(started(simulation, 0)) == pytest.approx(160, abs=5)
    assert simulation.finished_at < 1.05 * 200 * MIB / (1.25 * G) + 0.001


def test_plan_adapts_to_wrong_initial_bandwidth_estimates() -> None:
    simulation = PlanSimulation(200, [SimHolder(G, estimate=G / 4), SimHolder(G / 4, estimate=G)]).run()
    assert simulation.finished_at < 1.3 * 200 * MIB / (1.25 * G)


def test_holders_with_unknown_bandwidth_start_with_small_reads() -> None:
    simulation = PlanSimulation(200, [SimHolder(G), SimHolder(G / 4)]).run()
    assert [len(start.chunks) for _, start in simulation.starts[:2]] == [4, 4]
    assert simulation.finished_at < 1.2 * 200 * MIB / (1.25 * G)


def test_very_slow_holder_is_assigned_no_chunks() -> None:
    simulation = PlanSimulation(50, [SimHolder(1e6, estimate=1e6), SimHolder(G, estimate=G)]).run()
    assert started(simulation, 0) == []


def test_unmeasured_holder_is_probed_with_the_last_chunks() -> None:
    simulation = PlanSimulation(50, [SimHolder(G, estimate=G), SimHolder(1e6)]).run()
    assert started(simulation, 1) == [46, 47, 48, 49]
    assert simulation.finished_at < 0.1, "whoever does not deliver there is hedged or left"


@pytest.mark.parametrize("chunks", [1, 2, 3, 8])
def test_unmeasured_holder_is_used_when_the_measured_one_is_too_slow(chunks: int) -> None:
    simulation = PlanSimulation(chunks, [SimHolder(1e6, estimate=1e6), SimHolder(G)], deadline=0.2).run()
    assert sorted(simulation.commits) == list(range(chunks))
    assert started(simulation, 0) == []


def test_single_chunk_is_read_from_the_first_holder_unless_another_is_much_faster() -> None:
    for estimate in (None, G):
        assert {s.holder for _, s in PlanSimulation(1, [SimHolder(G, estimate=estimate)] * 2).run().starts} == {0}
    simulation = PlanSimulation(1, [SimHolder(G, estimate=G), SimHolder(1.1 * G, estimate=1.1 * G)]).run()
    assert {s.holder for _, s in simulation.starts} == {0}
    simulation = PlanSimulation(1, [SimHolder(G, estimate=G), SimHolder(4 * G, estimate=4 * G)]).run()
    assert {s.holder for _, s in simulation.starts} == {1}


def test_each_holder_is_asked_only_for_the_chunk_range_it_holds() -> None:
    spans = ((range(4),), (range(3, 10),))
    simulation = PlanSimulation(10, [SimHolder(G, spans=spans[0]), SimHolder(G, spans=spans[1])]).run()
    assert set(started(simulation, 0)) <= set(range(4))
    assert set(started(simulation, 1)) <= set(range(3, 10))
    assert len(simulation.commits) == 10


def test_chunk_without_a_holder_fails_all_later_chunks() -> None:
    simulation = PlanSimulation(10, [SimHolder(G, spans=(range(4), range(5, 10)))]).run()
    assert set(simulation.commits) == set(range(4))
    assert simulation.lost == dict.fromkeys(range(4, 10), Reason.ABSENT)


def test_chunks_of_a_dead_holder_are_reassigned_to_the_surviving_holder() -> None:
    simulation = PlanSimulation(64, [SimHolder(G, estimate=G, dies_at=0.01), SimHolder(G, estimate=G)]).run()
    assert len(simulation.commits) == 64
    assert simulation.plan.reassigned > 0
    assert all(start.holder == 1 for at, start in simulation.starts if at > 0.02)


def test_remaining_chunks_miss_when_all_holders_die() -> None:
    simulation = PlanSimulation(64, [SimHolder(G, dies_at=0.01), SimHolder(G, dies_at=0.012)]).run()
    assert 0 < len(simulation.commits) < 64
    assert set(simulation.lost.values()) == {Reason.HOLDER_GONE}
    assert simulation.finished_at < 0.02


def test_chunk_is_given_up_after_failing_on_two_holders() -> None:
    liars = [SimHolder(G, not_held=frozenset([1])) for _ in range(5)]
    simulation = PlanSimulation(3, liars).run()
    assert simulation.lost[1] is Reason.EVICTED
    assert simulation.failures[1] == 2
    assert 0 in simulation.commits


def test_not_held_reply_costs_one_round_trip() -> None:
    simulation = PlanSimulation(1, [SimHolder(G, 0.01, not_held=frozenset([0])), SimHolder(G, 0.01)]).run()
    assert simulation.commits[0] == pytest.approx(0.02 + MIB / G)


@pytest.mark.parametrize("rate", [G, G / 3])
def test_two_holders_that_lack_different_chunks_deliver_the_whole_chain(rate: float) -> None:
    for first, second in itertools.permutations(range(12), 2):
        holders = [SimHolder(G, not_held=frozenset([first])), SimHolder(rate, not_held=frozenset([second]))]
        assert not PlanSimulation(12, holders).run().lost, (first, second)


def test_holder_missing_one_chunk_still_serves_the_rest_when_the_other_holder_dies() -> None:
    holders = [SimHolder(G, not_held=frozenset([0])), SimHolder(G, dies_at=0.02)]
    assert sorted(PlanSimulation(200, holders).run().commits) == list(range(200))


@pytest.mark.parametrize("stale", [1, 2, 3])
@pytest.mark.parametrize("estimate", [None, G])
def test_chain_is_fetched_from_its_real_holder_despite_stale_index_entries(stale: int, estimate: float | None) -> None:
    """The index still lists several nodes that have evicted the chain. One equally fast node really has it."""
    count = 64
    gone = [SimHolder(G, estimate=estimate, not_held=frozenset(range(count))) for _ in range(stale)]
    simulation = PlanSimulation(count, [*gone[:1], SimHolder(G, estimate=estimate), *gone[1:]]).run()
    assert list(simulation.lost) == []
    assert sorted(simulation.commits) == list(range(count))
    assert max(simulation.failures.values(), default=0) <= 1, "no chunk is asked of a second one that lacks it"


def test_stalled_first_chunk_is_hedged_once() -> None:
    simulation = PlanSimulation(40, [SimHolder(G, estimate=G, stalls_at=0.005), SimHolder(G, estimate=G)]).run()
    hedges = [(at, start) for at, start in simulation.starts if start.hedge]
    assert len(hedges) == 1
    at, hedge = hedges[0]
    assert hedge.holder == 1
    assert 1 <= len(hedge.chunks) <= 4
    assert PLAN_LATE_S_MIN < at < 3 * PLAN_LATE_S_MIN + 0.1
    assert len(simulation.commits) == 40
    assert simulation.finished_at < 0.5
    assert [cancel.late for _, cancel in simulation.cancels] == [True]


def test_losing_hedge_is_cancelled_and_duplicate_chunks_count_once() -> None:
    """A peer pauses, so both its chunks and those of the hedged read arrive."""
    simulation = PlanSimulation(
        8, [SimHolder(1e8, estimate=1e8, jitter=(1, 12, 1, 1, 1, 1)), SimHolder(1e8, estimate=1e8)]
    )
    simulation.run()
    assert len(simulation.commits) == 8
    assert simulation.plan.hedges <= 1
    assert simulation.lost == {}


def test_holder_far_below_expected_rate_is_abandoned() -> None:
    simulation = PlanSimulation(64, [SimHolder(1e7, estimate=G), SimHolder(G, estimate=G)]).run()
    assert len(simulation.commits) == 64
    assert simulation.finished_at < 0.2, "it would take 3.3 s for its half"
    assert any(cancel.late for _, cancel in simulation.cancels)


def test_single_slow_holder_is_neither_hedged_nor_dropped() -> None:
    simulation = PlanSimulation(20, [SimHolder(1e7, estimate=G)]).run()
    assert len(simulation.commits) == 20
    assert len(simulation.starts) == 1


def test_deadline_ends_all_reads_and_the_plan() -> None:
    simulation = PlanSimulation(100, [SimHolder(1e8)], deadline=0.5).run()
    assert simulation.finished_at == 0.5
    assert 40 < len(simulation.commits) < 50
    assert set(simulation.lost.values()) == {Reason.DEADLINE}
    assert [cancel.late for _, cancel in simulation.cancels] == [True]


def test_plan_ends_early_if_the_next_chunk_cannot_arrive_before_the_deadline() -> None:
    """A chunk takes 105 ms, so four take 420 ms. The fifth would need at least half a chunk's time more."""
    simulation = PlanSimulation(100, [SimHolder(1e7, estimate=1e7)], deadline=0.46).run()
    assert len(simulation.commits) == 4
    assert simulation.finished_at == pytest.approx(0.4204, abs=0.001)
    assert set(simulation.lost.values()) == {Reason.SLOWER_THAN_COMPUTING}


def test_plan_starts_no_read_that_cannot_finish_before_the_deadline() -> None:
    for chunks, holders in ((1, 1), (1, 2), (10, 1), (10, 2)):
        simulation = PlanSimulation(chunks, [SimHolder(1e6, estimate=1e6) for _ in range(holders)], deadline=0.4).run()
        assert simulation.finished_at < 0.01
        assert set(simulation.lost.values()) == {Reason.SLOWER_THAN_COMPUTING}
        assert simulation.starts == []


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
    simulation = PlanSimulation(1, [SimHolder(G, estimate=G), SimHolder(G, estimate=G)])
    plan = simulation.plan
    plan.handle(FetchStarted(), 0.0)
    actions = plan.handle(TimerFired(), 0.1)
    hedge = next(a for a in actions if isinstance(a, StartRead))
    assert hedge.hedge
    assert plan.handle(ReservationFailed(hedge.read, hedge.chunks), 0.1) == [SetTimer(0.1 + PLAN_LATE_S_MIN)]
    assert plan.handle(ChunksReceived(0, [0]), 0.2) == [CommitChunks(0, [0]), FinishFetch()]


def test_hedged_chunk_fails_only_after_both_reads_fail() -> None:
    plan = PlanSimulation(1, [SimHolder(G, estimate=G), SimHolder(G, estimate=G)]).plan
    plan.handle(FetchStarted(), 0.0)
    plan.handle(TimerFired(), 0.1)
    assert not any(isinstance(a, FailChunks) for a in plan.handle(ChunkFailed(1, 0), 0.11))
    assert plan.handle(ReadFinished(0), 0.12) == [FailChunks((0,), Reason.HOLDER_GONE), FinishFetch()]


def test_winning_hedged_read_cancels_the_original_read() -> None:
    plan = PlanSimulation(1, [SimHolder(G, estimate=G), SimHolder(G, estimate=G)]).plan
    plan.handle(FetchStarted(), 0.0)
    plan.handle(TimerFired(), 0.1)
    assert plan.handle(ChunksReceived(1, [0]), 0.11) == [CommitChunks(1, [0]), StopRead(0, late=True), FinishFetch()]


def test_bandwidth_jitter_alone_does_not_trigger_hedging() -> None:
    holders = [SimHolder(G, estimate=G, jitter=(0.5, 2.0, 0.8, 1.1)), SimHolder(G, estimate=G, jitter=(1.5, 0.6))]
    simulation = PlanSimulation(300, holders).run()
    assert simulation.plan.hedges == 0
    assert simulation.cancels == []
    assert simulation.finished_at < 1.3 * 300 * MIB / (2 * G)


def test_eight_unequal_holders_reach_nearly_their_combined_bandwidth() -> None:
    holders = [SimHolder(G * k / 8, 0.001 * k, estimate=G * k / 8) for k in range(1, 9)]
    simulation = PlanSimulation(1024, holders).run()
    assert simulation.finished_at < 1.15 * 1024 * MIB / sum(h.bytes_per_s for h in holders)
    assert len(simulation.starts) < 100


@pytest.mark.parametrize("other_dies_at", [0.1, 0.3, 0.35, 0.4, 99])
def test_slow_holder_still_sends_chunks_that_no_other_has(other_dies_at: float) -> None:
    slow, front = SimHolder(5e6, estimate=1e8), SimHolder(1e8, estimate=1e8, spans=(range(40),), dies_at=other_dies_at)
    simulation = PlanSimulation(44, [slow, front]).run()
    assert sorted(simulation.commits) == list(range(44))
    assert other_dies_at <= 0.3 or any(stop.late for _, stop in simulation.cancels)


@pytest.mark.parametrize(("holders", "shares"), [(1, [1]), (2, [4, 4])])
def test_reads_are_throttled_until_the_query_for_a_relay_is_answered(holders: int, shares: list[int]) -> None:
    plan = ReadPlan(40, MIB, [Holder((range(40),), None, 0.0)] * holders, 60.0)
    plan.await_referral()
    assert [
        len(action.chunks) for action in plan.handle(FetchStarted(), 0.0) if isinstance(action, StartRead)
    ] == shares
