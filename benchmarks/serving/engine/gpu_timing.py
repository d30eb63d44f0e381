"""How long the simulated GPU takes. Pure arithmetic."""

from __future__ import annotations

from typing import NamedTuple


class GpuTiming(NamedTuple):
    """The durations of a simulated GPU's work. `Testbed.timing` computes them."""

    step_s: float
    """The fixed cost of a step."""
    decode_token_s: float
    first_token_s: float
    """The prefill of a token at the start of a prompt."""
    slowdown: float
    """The token at position p takes 1 + p times this as long as the first: see `testbed.REFERENCE_SLOWDOWN`."""
    copy_token_s: float
    """A token's copy from the host's memory to the GPU."""

    def tokens_s(self, first: int, count: int) -> float:
        """What a request adds to a step that computes `count` of its tokens, from position `first` on."""
        if count == 1:
            return self.decode_token_s
        return count * self.first_token_s * (1 + self.slowdown * (first + count / 2))
