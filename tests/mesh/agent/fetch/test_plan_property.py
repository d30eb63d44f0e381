"""Property tests of `ReadPlan` with holders that are slow, jittery, crashing, stalled or missing advertised chunks."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvmesh.agent.fetch.plan import FETCH_FAILED_HOLDERS_MAX, PLAN_HEDGE_BYTES_MAX
from tests.mesh.agent.fetch.plan_simulation import PlanSimulation, SimHolder

RATES = st.floats(1e6, 4e9)
NEVER = float("inf")
SIZES = st.sampled_from([4096, 65536, 1 << 20])


@st.composite
def unreliable(draw: st.DrawFn) -> SimHolder:
    """A strategy for a peer with any combination of faults."""
    when = st.just(NEVER) | st.floats(0, 0.3)
    starts = draw(st.lists(st.integers(0, 60), max_size=3, unique=True).map(sorted))
    spans = None if not starts else tuple(range(a, b) for a, b in zip(starts, [*starts[1:], 80], strict=True))
    return SimHolder(
        draw(RATES),
        draw(st.floats(0, 0.1)),
        estimate=draw(st.none() | RATES),
        spans=spans,
        not_held=draw(st.just(frozenset[int]()) | st.frozensets(st.integers(0, 79), max_size=10)),
        dies_at=draw(when),
        stalls_at=draw(when),
        jitter=draw(st.lists(st.floats(0.1, 20), min_size=1, max_size=5)),
    )


def clipped(holder: SimHolder, chunks: int) -> SimHolder:
    if holder.spans is not None:
        holder.spans = tuple(range(s.start, min(s.stop, chunks)) for s in holder.spans if s.start < chunks)
    return holder


@pytest.mark.long  # a hundred plans and more
@settings(max_examples=150, deadline=None)
@given(st.integers(1, 80), st.lists(unreliable(), min_size=1, max_size=5), st.floats(0.01, 2.0), SIZES)
def test_plan_meets_deadline_despite_faults(chunks: int, holders: list[SimHolder], deadline: float, size: int) -> None:
    simulation = PlanSimulation(chunks, [clipped(h, chunks) for h in holders], deadline=deadline, size=size).run()
    assert simulation.finished_at <= deadline
    assert simulation.commits.keys() | simulation.lost.keys() == set(range(chunks))
    assert not simulation.commits.keys() & simulation.lost.keys()
    asked = Counter(chunk for _, start in simulation.starts for chunk in start.chunks)
    hedged = {chunk for _, start in simulation.starts if start.hedge for chunk in start.chunks}
    assert sum(start.hedge for _, start in simulation.starts) <= 1
    assert len(hedged) <= max(1, PLAN_HEDGE_BYTES_MAX // size)
    for chunk, times in asked.items():
        assert times <= 1 + (chunk in hedged) + simulation.failures[chunk]
        assert times <= 1 + (chunk in hedged) + FETCH_FAILED_HOLDERS_MAX + simulation.stopped[chunk]
    for _, start in simulation.starts:
        spans = holders[start.holder].spans
        assert spans is None or all(any(chunk in span for span in spans) for chunk in start.chunks)
    # Chunks are sent twice only by a hedge, or by a cancelled read: a peer's data for one round trip, plus one chunk,
    # is already in flight.
    again = sum(holder.served for holder in holders) - len(simulation.commits)
    under_way = sum(
        2 + holders[start.holder].rtt_s * holders[start.holder].bytes_per_s / size / min(holders[start.holder].jitter)
        for _, start in simulation.starts
        if any(cancel.read == start.read for _, cancel in simulation.cancels)
    )
    assert again <= len(hedged) + under_way + sum(1 for h in holders if h.dies_at < NEVER or h.stalls_at < NEVER) * (
        2 + max(h.rtt_s * h.bytes_per_s / size / min(h.jitter) for h in holders)
    )


@pytest.mark.long  # a hundred plans and more
@settings(max_examples=150, deadline=None)
@given(
    st.integers(1, 400),
    st.lists(st.tuples(st.floats(1e7, 4e9), st.floats(0, 0.02)), min_size=1, max_size=6),
    SIZES,
)
def test_plan_is_near_optimal_with_accurate_constant_rates(
    chunks: int, honest: list[tuple[float, float]], size: int
) -> None:
    simulation = PlanSimulation(chunks, [SimHolder(rate, rtt, estimate=rate) for rate, rtt in honest], size=size).run()
    assert len(simulation.commits) == chunks
    assert not simulation.cancels
    optimum = chunks * size / sum(rate for rate, _ in honest)
    # One chunk cannot be divided, and no read is shorter than its round trip and the shortest share.
    least = max(rtt for _, rtt in honest) + 0.004 + size / max(rate for rate, _ in honest)
    assert simulation.finished_at <= 1.3 * optimum + 2 * least


@pytest.mark.slow  # a hundred plans and more
@settings(max_examples=60, deadline=None)
@given(st.integers(64, 512), st.floats(1e7, 4e9), st.floats(0, 0.005), st.booleans())
def test_two_equal_holders_give_nearly_twice_the_rate(chunks: int, rate: float, rtt_s: float, known: bool) -> None:
    estimate = rate if known else None
    size = 1 << 20
    one_peer_s = PlanSimulation(chunks, [SimHolder(rate, rtt_s, estimate=estimate)], size=size).run().finished_at
    two_peers_s = (
        PlanSimulation(chunks, [SimHolder(rate, rtt_s, estimate=estimate) for _ in range(2)], size=size)
        .run()
        .finished_at
    )
    if chunks * size / rate > 60 * max(rtt_s, 0.002):  # otherwise round trips dominate, which no second peer shortens
        assert one_peer_s / two_peers_s >= 0.9 * 2


@pytest.mark.long  # a hundred plans and more
@settings(max_examples=100, deadline=None)
@given(st.integers(1, 100), st.lists(unreliable(), min_size=1, max_size=3), st.integers(0, 3))
def test_with_a_healthy_holder_a_chunk_is_lost_only_after_two_failures(
    chunks: int, others: list[SimHolder], place: int
) -> None:
    sound = SimHolder(1e9, 0.001, estimate=1e9)
    holders = [clipped(h, chunks) for h in others]
    holders.insert(min(place, len(holders)), sound)
    simulation = PlanSimulation(chunks, holders, deadline=30.0).run()
    spoilt = [chunk for chunk in range(chunks) if simulation.failures[chunk] >= FETCH_FAILED_HOLDERS_MAX]
    assert len(simulation.commits) == chunks or spoilt
    if not spoilt:
        assert not simulation.lost
