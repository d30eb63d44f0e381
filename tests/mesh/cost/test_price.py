"""The fetch-or-recompute cost model: its closed-form results are checked against direct calculation."""

from __future__ import annotations

import math
from random import Random
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvmesh.cost.load_policy import LoadPolicy
from kvmesh.cost.price import PrefillCost, Stretch, chunks_worth_fetching, crossover_tokens, fetch_s, prefill_s
from kvmesh.node.scoring.node_selector import NodeSelector
from kvmesh.node.scoring.score import Candidate

MIB = 1 << 20
RATES = st.floats(1e5, 1e12)


def test_fetch_time_is_round_trip_plus_transfer_time() -> None:
    assert fetch_s(100 * MIB, MIB, 0.5) == 100.5
    assert fetch_s(100 * MIB, None, 0.5) == 0.5
    assert prefill_s(8192, 4096) == 2.0


@pytest.mark.parametrize(
    ("bytes_per_s", "rtt_s", "prefill", "expected"),
    [
        (2e9, 0.0, 8000, 256),  # any length wins
        (2e9, 0.1, 8000, 2048),  # each chunk gains 0.8 * 32 - 12.8 ms, and the round trip costs 100 ms
        (9e8, 0.0, 8000, None),  # faster than a prefill, but not by the margin
        (8e8, 0.1, 8000, None),  # a token takes as long to fetch as to compute
        (1e8, 0.0, 8000, None),
    ],
)
def test_fetch_vs_prefill_break_even_length_matches_known_values(
    bytes_per_s: float, rtt_s: float, prefill: float, expected: int | None
) -> None:
    assert crossover_tokens(1e5, bytes_per_s, rtt_s, prefill, 256) == expected


@settings(max_examples=50)
@given(st.floats(1e3, 1e6), RATES, st.floats(0, 1), st.floats(10, 1e6), st.sampled_from([16, 256]))
def test_break_even_length_is_the_shortest_prefix_where_fetch_beats_prefill(
    kv_bytes: float, bytes_per_s: float, rtt_s: float, prefill: float, chunk_tokens: int
) -> None:
    found = crossover_tokens(kv_bytes, bytes_per_s, rtt_s, prefill, chunk_tokens)

    def wins(tokens: int) -> bool:
        return fetch_s(tokens * kv_bytes, bytes_per_s, rtt_s) < 0.8 * prefill_s(tokens, prefill) * (1 - 1e-9)

    if found is None:
        assert not any(wins(chunk_tokens << k) for k in range(20))
    else:
        assert found % chunk_tokens == 0
        assert fetch_s(2 * found * kv_bytes, bytes_per_s, rtt_s) < 0.8 * prefill_s(2 * found, prefill) * (1 + 1e-9)
        assert found == chunk_tokens or not wins(found - chunk_tokens)


@pytest.mark.parametrize("gbit", [10, 22, 25, 27, 40])
def test_engine_agent_router_and_crossover_agree_and_only_an_engines_queue_differs(gbit):
    """Llama 8B at 20,000 tokens/s: the link is as fast as the prefill at 21 Gbit/s."""
    bytes_per_s = gbit * 1e9 / 8
    chunk_bytes = 256 * 131_072
    costs_s = [count * chunk_bytes / bytes_per_s for count in range(1, 101)]
    policy = LoadPolicy(PrefillCost(20_000))
    prompt = mock.Mock(chunk_tokens=256, chunk_bytes=chunk_bytes, window_bytes=0)
    engine = Candidate("b", 1e6, 20_000, {"a": bytes_per_s}, open_requests=8)

    choices = (
        policy.chunks_to_load(costs_s, 256, 60),
        ask(Stretch(100, bytes_per_s), prefill=20_000, left_s=60, size=chunk_bytes),
        NodeSelector(Random(0)).plan(prompt, engine, 0, 0, {100: [("a", math.inf)]}).fetch_chunks,
        crossover_tokens(131_072, bytes_per_s, 0.0, 20_000, 256),
    )
    assert set(map(bool, choices)) == {gbit > 26}

    policy.waiting_requests = 8
    assert policy.chunks_to_load(costs_s, 256, 60) == 100


def ask(
    *stretches: Stretch, rtt_s: float = 0.0, prefill: float | None = 8192.0, left_s: float = 10.0, size: int = MIB
) -> int:
    return chunks_worth_fetching(
        stretches,
        chunk_bytes=size,
        chunk_tokens=256,
        rtt_s=rtt_s,
        prefill_tokens_per_s=prefill,
        left_s=left_s,
    )


@pytest.mark.parametrize("chunks", [1, 100])
def test_unknown_rates_favour_fetching(chunks: int) -> None:
    assert ask(Stretch(chunks, None)) == chunks
    assert ask(Stretch(chunks, 1e9), prefill=None) == chunks
    assert ask(Stretch(chunks, None), prefill=None) == chunks


def test_recompute_is_preferred_to_fetching_over_a_slow_link() -> None:
    """A chunk takes 31 ms to compute, and 105 ms to fetch at 10 MB/s."""
    assert ask(Stretch(50, 1e7)) == 0
    assert ask(Stretch(50, 1e8)) == 50
    assert ask() == 0


def test_fetch_is_chosen_only_if_it_beats_prefill_by_a_margin() -> None:
    """At 34.9 MB/s a chunk takes 30 ms of the 31.25 that computing takes."""
    assert ask(Stretch(50, MIB / 0.030)) == 0
    assert ask(Stretch(50, MIB / 0.024)) == 50


def test_a_short_prefix_is_not_worth_a_long_round_trip() -> None:
    assert ask(Stretch(3, 1e9), rtt_s=0.1) == 0
    assert ask(Stretch(20, 1e9), rtt_s=0.1) == 20


def test_slow_chunk_range_is_fetched_only_if_later_fast_chunks_make_up_for_it() -> None:
    assert ask(Stretch(10, 1e9), Stretch(10, 1e7)) == 10
    assert ask(Stretch(10, 1e9), Stretch(10, 4e7), Stretch(80, 1e9)) == 100, "the slow middle is paid by what follows"


def test_cost_model_excludes_chunks_that_would_arrive_after_the_deadline() -> None:
    """A chunk takes 105 ms, or half of that in the best case, so at most 9 arrive in half a second."""
    assert ask(Stretch(50, 1e7), prefill=None, left_s=0.5) == 9
    assert ask(Stretch(50, 1e6), prefill=None, left_s=0.5) == 0
    assert ask(Stretch(50, None), prefill=None, rtt_s=0.6, left_s=0.5) == 0
    assert ask(Stretch(20, 1e9), prefill=800.0, rtt_s=0.4, left_s=0.4) == 0


@settings(max_examples=50)
@given(
    st.lists(st.tuples(st.integers(1, 50), st.none() | RATES), max_size=6),
    st.floats(0, 1),
    st.none() | st.floats(1, 1e6),
    st.floats(0, 10),
)
def test_chunks_worth_fetching_never_exceed_the_chain(
    stretches: list[tuple[int, float | None]], rtt_s: float, prefill: float | None, left_s: float
) -> None:
    found = ask(*[Stretch(*s) for s in stretches], rtt_s=rtt_s, prefill=prefill, left_s=left_s)
    assert 0 <= found <= sum(count for count, _ in stretches)
