"""How much of a node's recent prefill was due to eviction. Routers move fewer sessions while that is much. No I/O."""

from __future__ import annotations

from typing import Final

DECAY: Final = 0.99
"""The share is taken over about the last hundred requests."""


class MemoryPressure:
    """Of one node."""

    def __init__(self) -> None:
        self._prefilled_chunks = 0.0
        self._evicted_chunks = 0.0

    def add(self, prefilled_chunks: int, evicted_chunks: int) -> None:
        """A request has prefilled these chunks, of which the cluster had evicted `evicted_chunks`."""
        self._prefilled_chunks = DECAY * self._prefilled_chunks + prefilled_chunks
        self._evicted_chunks = DECAY * self._evicted_chunks + evicted_chunks

    @property
    def evicted_share(self) -> float:
        """From 0 to 1."""
        return min(self._evicted_chunks / max(self._prefilled_chunks, 1.0), 1.0)
