"""How much of a node's recent prefill was due to eviction. Routers move fewer sessions while it is high. No I/O."""

from __future__ import annotations

import math
from typing import Final

DECAY: Final = 0.99
"""The decay per request, so the moving average covers about the last hundred requests."""
IDLE_HALF_LIFE_S: Final = 120.0
"""The share also fades without requests. Otherwise it would keep routers from moving any to an idle node."""


class MemoryPressure:
    """A moving average of the share of one node's prefill that eviction has caused."""

    def __init__(self) -> None:
        self._prefilled_chunks = 0.0
        self._evicted_chunks = 0.0
        self._added_at = 0.0

    def add(self, prefilled_chunks: int, evicted_chunks: int, now: float) -> None:
        """Count the prefilled chunks of a request, of which the cluster had evicted `evicted_chunks`."""
        self._prefilled_chunks = DECAY * self._prefilled_chunks + prefilled_chunks
        self._evicted_chunks = DECAY * self._evicted_chunks + evicted_chunks
        self._added_at = now

    def evicted_share(self, now: float) -> float:
        """The share of the prefilled chunks that had been evicted, from 0 to 1."""
        half_lives = int(max(now - self._added_at, 0.0) / IDLE_HALF_LIFE_S)
        return math.ldexp(min(self._evicted_chunks / max(self._prefilled_chunks, 1.0), 1.0), -half_lives)
