"""How long a prompt waits on an engine that prefills several prompts in each step.

By default vLLM gives a step's tokens to the oldest prefill, so a new prompt waits for all of the queue. With
``--long-prefill-token-threshold``, a prefill gets only a *slice* of each step (``vllm/v1/core/sched/scheduler.py``). A
short turn then waits for a few steps of a long prefill, not for its end. Pure functions.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvmesh.protocol.engine_report import EngineReport

STEPS_IN_FLIGHT: Final = 1.5
"""When a request arrives, one step is half done on average, and the next is already scheduled."""


class PrefillAhead(NamedTuple):
    """A prompt that an engine has yet to finish."""

    left_s: float
    token_s: float
    """The prefill time of one of its tokens."""


class Interleaving(NamedTuple):
    """The delay that the prefills of other requests cause for a new prompt."""

    in_flight_s: float
    step_s: float
    """The other prefills' part of each step in which the new prompt is computed."""
    slice_tokens: int

    def wait_s(self, tokens: float) -> float:
        """The delay for a prompt with `tokens` uncached tokens."""
        return self.in_flight_s + math.ceil(tokens / self.slice_tokens) * self.step_s


def interleaving_of(report: EngineReport, ahead: Sequence[PrefillAhead], open_requests: float) -> Interleaving | None:
    """The delay by the prefills `ahead`. None if a new prompt has to wait its turn: the engine does not slice prefills,
    or they fill its steps."""
    slice_tokens = report.prefill_slice_tokens
    if not slice_tokens or (len(ahead) + 1) * slice_tokens > report.step_tokens:
        return None

    def others_s(tokens: float) -> float:
        return sum(min(prefill.left_s, tokens * prefill.token_s) for prefill in ahead)

    tokens_in_flight = report.step_tokens if open_requests <= 1 else slice_tokens  # a lone request gets whole steps
    return Interleaving(others_s(STEPS_IN_FLIGHT * tokens_in_flight), others_s(slice_tokens), slice_tokens)
