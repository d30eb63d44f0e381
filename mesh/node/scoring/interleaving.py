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
    """An unfinished prefill that is ahead of the new prompt on an engine."""

    left_s: float
    token_s: float
    """The prefill time of one of its tokens."""


class Interleaving(NamedTuple):
    """The delay that the prefills of other requests cause for a new prompt."""

    in_flight_s: float
    step_s: float
    """The time that the other prefills add to each engine step of the new prompt's prefill."""
    slice_tokens: int

    def wait_s(self, tokens: float) -> float:
        """The delay for a prompt with `tokens` uncached tokens."""
        return self.in_flight_s + math.ceil(tokens / self.slice_tokens) * self.step_s


def interleaving_of(report: EngineReport, ahead: Sequence[PrefillAhead], open_requests: float) -> Interleaving | None:
    """The delay that the prefills `ahead` cause for a new prompt that shares engine steps with them.

    None if the prompt has to queue behind them: the engine does not slice prefills, or their slices already use up the
    token budget of a step.
    """
    slice_tokens = report.prefill_slice_tokens
    if not slice_tokens or (len(ahead) + 1) * slice_tokens > report.step_tokens:
        return None

    def others_s(tokens: float) -> float:
        return sum(min(prefill.left_s, tokens * prefill.token_s) for prefill in ahead)

    tokens_in_flight = report.step_tokens if open_requests <= 1 else slice_tokens  # a lone request gets whole steps
    return Interleaving(others_s(STEPS_IN_FLIGHT * tokens_in_flight), others_s(slice_tokens), slice_tokens)
