"""The model of prefill cost by token position: how an engine fits it, and the load decisions and deadlines it gives."""

from random import Random

import pytest

from kvmesh.cost.load_pace import LoadPace
from kvmesh.cost.price import PrefillCost, chunks_worth_loading
from kvmesh.engines.rate import PrefillRate
from kvmesh.protocol.engine_report import EngineReport
from tests.support.long_engine import LLAMA_70B, Pace

MILLION = 1_000_000
SLOWDOWN = LLAMA_70B.attention_s / LLAMA_70B.token_s


def prefill(rate, tokens, *, first=0, pace=LLAMA_70B, step=2048, disturb=lambda seconds: seconds):
    for start in range(first, tokens, step):
        end = min(start + step, tokens)
        rate.observe(end - start, disturb(pace.seconds(start, end)), (start + end) / 2)
    return rate


def test_fit_from_20k_token_prompt_predicts_prefill_of_1m_tokens():
    rate = prefill(PrefillRate(), 20_000)

    assert rate.cost.seconds(0, MILLION) == pytest.approx(LLAMA_70B.seconds(0, MILLION))
    assert rate.cost.seconds(0, 1000) == pytest.approx(LLAMA_70B.seconds(0, 1000))


@pytest.mark.parametrize("seed", range(20))
def test_prefill_cost_fit_is_robust_to_noise_outliers_and_many_short_prompts(seed):
    rng, rate = Random(seed), PrefillRate()

    def disturb(seconds):
        return seconds * rng.uniform(0.95, 1.05) * (20 if rng.random() < 0.03 else 1)

    prefill(rate, 2048, disturb=lambda seconds: 100 * seconds)  # an outlier, as when kernels are compiled
    prefill(rate, 100_000, disturb=disturb)
    for _ in range(500):
        prefill(rate, rng.randrange(100, 5000), disturb=disturb)

    assert rate.cost.slowdown == pytest.approx(SLOWDOWN, rel=0.2)


@pytest.mark.parametrize("tokens", [500, 8000])
def test_prefill_rate_is_position_independent_if_only_short_prompts_were_seen(tokens):
    rate = PrefillRate()
    for _ in range(50):
        prefill(rate, tokens)

    assert rate.cost == (rate.tokens_per_s, 0)
    assert rate.add_to(EngineReport()).prefill_slowdown is None


def test_noise_and_per_step_overhead_are_not_fitted_as_positional_slowdown():
    rng, rate, flat = Random(0), PrefillRate(), Pace(4e-5)
    prefill(rate, 50_000, pace=flat, step=8192, disturb=lambda seconds: 0.02 + seconds * rng.uniform(0.9, 1.1))
    for first in range(50_000, 100_000, 1000):
        prefill(rate, first + 1000, first=first, pace=flat, disturb=lambda seconds: 0.02 + seconds)

    assert rate.cost.slowdown == 0


def test_prefill_slowdown_from_peer_is_used_until_engine_measures_its_own():
    rate = prefill(PrefillRate(), 4000)
    rate.assume(1.0, 2 * SLOWDOWN)
    assert rate.cost.slowdown == 2 * SLOWDOWN
    assert rate.tokens_per_s > 20_000

    assert prefill(rate, 20_000).cost.slowdown == pytest.approx(SLOWDOWN)


def test_slow_load_beats_prefill_for_long_prompt_but_not_for_short_one():
    cost = PrefillCost(1 / LLAMA_70B.token_s, SLOWDOWN)
    costs_s = [105 * chunks / 3906 for chunks in range(1, 3907)]  # 25 Gbit/s

    assert chunks_worth_loading(costs_s, 256, cost, 360) == 3906
    assert chunks_worth_loading(costs_s[:390], 256, cost, 7) == 0
    assert chunks_worth_loading(costs_s, 256, cost._replace(slowdown=0), 360) == 0


def test_load_deadline_scales_with_prompt_length_and_stall_timeout_is_capped():
    rate, unknown = prefill(PrefillRate(), 20_000), PrefillRate()

    assert rate.deadline_s(MILLION) == pytest.approx(362)
    assert (rate.stall_s(MILLION), rate.stall_s(10_000)) == (30, rate.deadline_s(10_000))
    assert (unknown.deadline_s(1000), unknown.deadline_s(100_000), unknown.stall_s(MILLION)) == (5, 20, 5)

    handover = rate.for_handover()
    assert (handover.deadline_s(MILLION), handover.deadline_s(1)) == (pytest.approx(724), 2)
    assert (handover.stall_s(MILLION), handover.break_even) == (60, None)


def test_configured_deadline_overrides_adaptive_deadline_and_break_even_rate():
    rate = prefill(PrefillRate(deadline_s=3.0), 20_000)
    rate.waiting_requests = 4

    assert (rate.load_deadline_s(MILLION), rate.load_pace(MILLION), rate.break_even) == (3, None, None)


def ends_at(pace, load_s, rivals=1.0):
    """The share of a load that is done when it is aborted; 1 if it completes. The whole load takes `load_s`."""
    shares = [piece / 100 for piece in range(100)]
    return next((done for done in shares if (done + 0.01) * load_s > pace.due_s(done, done + 0.01, rivals)), 1.0)


def test_load_is_aborted_early_only_if_prefill_would_be_faster():
    rate = prefill(PrefillRate(), 20_000)
    pace = rate.load_pace(MILLION)

    assert ends_at(pace, 350) == 1
    assert ends_at(pace, 1000) * 1000 <= 0.1 * pace.prefill_s
    assert ends_at(pace, 1000, rivals=3) == 1

    rate.waiting_requests = 3
    assert ends_at(rate.load_pace(MILLION), 1000) == 1


def test_short_load_may_take_as_long_as_its_prefill():
    assert LoadPace(0.4, 0.4).due_s(0, 0.25) == LoadPace(0.4, 0.4).due_s(0, 1) == 0.4
