"""Measures a vLLM engine's prefill throughput from the duration of its steps. Has no clock and does no I/O."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvmesh.engines.rate import PrefillRate

DECODED_SHARE_MAX: Final = 0.25
"""Steps with a larger share of decode tokens are not timed: decoding is memory-bound, and far slower per token."""


class StepTimer:
    """Times the steps of one engine for `rate`."""

    def __init__(self, rate: PrefillRate) -> None:
        self._rate = rate
        self._steps: deque[tuple[int, int, float]] = deque(maxlen=8)
        """Steps without output yet: (step, tokens, time at which it was planned)."""
        self._output_at = 0.0

    def planned(self, step: int, tokens: int, now: float, *, decoded: int = 0) -> None:
        """A step that computes `tokens` tokens goes to the workers. `decoded` of them are decode tokens."""
        if decoded <= DECODED_SHARE_MAX * tokens:
            self._steps.append((step, tokens, now))

    def processed(self, step: int, now: float) -> None:
        """The output of `step` has come."""
        while self._steps and self._steps[0][0] <= step:
            number, tokens, planned_at = self._steps.popleft()
            if number == step:
                # Steps may overlap. An overlapping step is timed from the previous output to its own.
                self._rate.observe(tokens, now - max(planned_at, self._output_at))
        self._output_at = now
