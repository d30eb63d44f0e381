"""The simulated GPU's timing model: the durations of prefill, decode and KV cache copies."""

from __future__ import annotations

from typing import NamedTuple


class GpuTiming(NamedTuple):
    """The durations of a simulated GPU's work. `Testbed.timing` computes them."""

    step_s: float
    """The fixed duration of an engine step, to which the time for its tokens is added."""
    decode_token_s: float
    first_token_s: float
    """The time to prefill one token at position 0 of a prompt."""
    slowdown: float
    """The growth of attention cost: prefilling the token at position p takes ``first_token_s * (1 + p * slowdown)``."""
    copy_token_s: float
    """The time to copy one token's KV cache from host memory to the GPU."""

    def tokens_s(self, first: int, count: int) -> float:
        """GPU seconds to compute `count` tokens of a request from position `first`. One token counts as a decode."""
        if count == 1:
            return self.decode_token_s
        return count * self.first_token_s * (1 + self.slowdown * (first + count / 2))
