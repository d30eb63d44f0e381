"""How much of a node's recent prefill was due to eviction. Routers move fewer sessions while it is high. No I/O."""

from __future__ import annotations

from typing import Final

DECAY: Final = 0.99
"""The decay per request, so the moving average covers about the last hundred requests."""


class MemoryPressure:
    """A moving average of the share of one node's prefill that eviction has caused."""

    def __init__(self) -> None:
        self._prefilled_chunks = 0.0
        self._evicted_chunks = 0.0

    def add(self, prefilled_chunks: int, evicted_chunks: int) -> None:
        """Count the prefilled chunks of a request, of which the cluster had evicted `evicted_chunks`."""
        self._prefilled_chunks = DECAY * self._prefilled_chunks + prefilled_chunks
        self._evicted_chunks = DECAY * self._evicted_chunks + evicted_chunks

    @property
    def evicted_share(self) -> float:
        """The share of the prefilled chunks that had been evicted, from 0 to 1."""
        return min(self._evicted_chunks / max(self._prefilled_chunks, 1.0), 1.0)
