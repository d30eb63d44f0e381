"""Decides when to abort a load: if it stalls, or can no longer beat prefill. No I/O.

The time that a load has taken is a sunk cost. So the load continues as long as the remaining tokens, at its pace so
far, are faster to load than to prefill. These tokens are the end of the prompt, whose prefill is slowest.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

START_S: Final = 5.0
START_SHARE: Final = 0.1
"""A load's pace is not judged in its first seconds, nor in this share of its time: new connections start slowly."""


@dataclass(frozen=True, slots=True)
class LoadPace:
    """The time limits of one load."""

    prefill_s: float
    """The time to prefill its tokens."""
    stall_s: float
    """The load is aborted after this long without progress."""
    growth: float = 1.0
    """How many times as long the prefill of its last token takes as that of its first."""
    weight: float = 1.0
    """See `PrefillRate.load_weight`."""

    def due_s(self, done: float, wanted: float, rivals: float = 1.0) -> float:
        """The time since its start by which a load that has the fraction `done` of its bytes must have `wanted`.

        `rivals`: how many such loads share the link. Their prefills would share the GPU, too.
        """
        rest_factor = (1 + (self.growth - 1) * done + self.growth) / (1 + self.growth)
        start_s = max(min(self.prefill_s, START_S), START_SHARE * self.prefill_s)
        return max(wanted * self.prefill_s * rest_factor, start_s) * max(self.weight, rivals)
