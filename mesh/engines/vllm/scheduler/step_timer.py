"""Measures a vLLM engine's prefill cost from the duration of its steps. Has no clock and does no I/O.

A worker's report does not say which step has ended: with transfer polling, vLLM adds it to an earlier step's output. So
a step has ended when the tokens of one of its requests are not in flight any more.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final, NamedTuple

from kvmesh.engines.rate import PrefillRate

DECODED_SHARE_MAX: Final = 0.25
"""Steps with a larger share of decode tokens are not timed: decoding is memory-bound, and far slower per token."""


class _Step(NamedTuple):
    tokens: int
    planned_at: float
    request: Any
    preemptions: int
    computed_before: int
    position: float

    @property
    def has_ended(self) -> bool:
        computed = self.request.num_computed_tokens - self.request.num_in_flight_tokens
        return bool(self.request.num_preemptions == self.preemptions and computed > self.computed_before)


class StepTimer:
    """Times an engine's prefill steps, and feeds the measurements to the throughput estimator `rate`."""

    def __init__(self, rate: PrefillRate) -> None:
        self._rate = rate
        self._steps: deque[_Step] = deque(maxlen=8)
        """The steps that have no output yet."""
        self._output_at = 0.0

    def planned(self, request: Any, tokens: int, now: float, *, decoded: int = 0, position: float = 0.0) -> None:
        """Start timing a step that is being sent to the workers.

        `request`: one of the step's requests, whose progress shows when the step has ended.
        `tokens`: the total number of tokens in the step.
        `decoded`: how many of those are decode tokens.
        `position`: the mean prompt position of the prefill tokens.
        """
        if decoded <= DECODED_SHARE_MAX * tokens:
            step = _Step(tokens, now, request, request.num_preemptions, request.num_computed_tokens, position)
            self._steps.append(step)

    def processed(self, now: float) -> None:
        """Record the durations of the steps that have ended. Called after the scheduler processes a step's output."""
        while any(step.has_ended for step in self._steps):
            step = self._steps.popleft()
            if step.has_ended:
                # Steps may overlap. An overlapping step is timed from the previous output to its own.
                self._rate.observe(step.tokens, now - max(step.planned_at, self._output_at), step.position)
        self._output_at = now
