"""Estimates an engine's speed, by scaling the measured one of Llama 70B on two H100s (`defaults`). Pure functions.

Prefill is bound by compute, so it takes a time in proportion to the active parameters per GPU. Decoding is bound by
memory bandwidth, so a step takes a time in proportion to the parameters that it reads per GPU.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvmesh.tools.replay.defaults import GPUS, OUTPUT_TOKEN_MS, OUTPUT_TOKEN_MS_MIN, PREFILL_TOKENS_PER_S, STEP_REQUESTS
from kvmesh.tools.replay.models.known_models import LLAMA_70B
from kvmesh.tools.replay.models.weights import Weights, weights_of

_REFERENCE: Final = weights_of(LLAMA_70B)


class Rates(NamedTuple):
    """The speed of one node. The fields are named as the flags that set them."""

    prefill: float
    """Tokens a second, at the start of a prompt."""
    prefill_halves_at: int
    """The position at which attention takes as long as all the rest; 0 if prefill does not slow down."""
    output_token_ms: float


def rates_of_model(weights: Weights, gpus: int) -> Rates:
    """The rates of a model with fp8 weights on so many H100s."""
    assert _REFERENCE is not None
    gpu_ratio = gpus / GPUS
    prefill_ratio = weights.active / _REFERENCE.active / gpu_ratio
    step_ratio = weights.used_by(STEP_REQUESTS) / _REFERENCE.active / gpu_ratio

    halves_at = round(weights.active / weights.attention) if weights.attention else 0
    return Rates(PREFILL_TOKENS_PER_S / prefill_ratio, halves_at, _output_token_ms(step_ratio))


def rates_of_prefill(tokens_per_s: float) -> Rates:
    """The rates of an unknown model, taken for a dense one, of which only the prefill throughput is known."""
    return Rates(tokens_per_s, 0, _output_token_ms(PREFILL_TOKENS_PER_S / tokens_per_s))


def _output_token_ms(ratio: float) -> float:
    return max(OUTPUT_TOKEN_MS * ratio, OUTPUT_TOKEN_MS_MIN)
