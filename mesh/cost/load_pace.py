"""Decides when to abort a load: if it stalls, or can no longer beat prefill. No I/O.

The time that a load has taken is a sunk cost. So the load continues as long as the remaining tokens, at its pace so
far, are faster to load than to prefill. These tokens are the end of the prompt, whose prefill is slowest.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

START_S: Final = 5.0
START_SHARE: Final = 0.1
"""The grace period before a load can be aborted as too slow, because new connections start slowly. It is `START_S`
seconds (at most the prefill time), or this fraction of the prefill time if that is longer."""


@dataclass(frozen=True, slots=True)
class LoadPace:
    """The time limits of one load."""

    prefill_s: float
    """The seconds that it would take to prefill the tokens instead of loading them."""
    stall_s: float
    """The load is aborted after this long without progress."""
    growth: float = 1.0
    """The prefill time of the load's last token, divided by that of its first token."""
    weight: float = 1.0
    """A multiplier for the allowed time, above 1 when requests are queued. See `LoadPolicy.load_weight`."""

    def due_s(self, done: float, wanted: float, rivals: float = 1.0) -> float:
        """The deadline, in seconds since the load started, for it to have received the fraction `wanted` of its bytes.

        `done`: the fraction of its bytes that the load has received so far.
        `rivals`: how many such loads share the network link. Their prefills would share the GPU, too.
        """
        rest_factor = (1 + (self.growth - 1) * done + self.growth) / (1 + self.growth)
        start_s = max(min(self.prefill_s, START_S), START_SHARE * self.prefill_s)
        return max(wanted * self.prefill_s * rest_factor, start_s) * max(self.weight, rivals)
