"""Counts the chunks that the cluster loses because this node evicts them for a peer's drain.

Engines keep storing chunks during a drain, so not every eviction is the drain's. Each offer counts the victims that it
expected (`adoption_room`). Quotas may evict others instead, since each new chunk changes which tenant is furthest over
its share. So other evictions count too, up to the size of the expected victims that were spared.

No I/O. Runs on the agent's event loop.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from kvmesh.store.chunk import Chunk
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.transport.bounded import BoundedDict

REMEMBERED_MAX: Final = 16_384


class Displacement:
    """`has_holder(key)`: whether the cluster index shows the chunk on any node."""

    def __init__(self, held: HeldChunks, has_holder: Callable[[bytes], bool]) -> None:
        self._held = held
        self._has_holder = has_holder
        self._open_offers = 0
        self._evicted: BoundedDict[bytes, Chunk] = BoundedDict(REMEMBERED_MAX)
        """The chunks that have left memory or a disk during the open offers."""
        self._reported: BoundedDict[bytes, None] = BoundedDict(REMEMBERED_MAX)
        """The keys that were counted last. Offers whose writes overlap expect some of the same victims, or one expects
        a chunk's copy in memory and another its copy on disk."""

    @contextlib.contextmanager
    def offer(self) -> Iterator[None]:
        """Record evictions while an offer is open."""
        self._open_offers += 1
        try:
            yield
        finally:
            self._open_offers -= 1
            if not self._open_offers:
                self._evicted.clear()

    def evicted(self, chunks: Iterable[Chunk]) -> None:
        """These chunks are leaving memory or a disk."""
        if not self._open_offers:
            return

        for chunk in chunks:
            self._reported.pop(chunk.key, None)  # a chunk that was cached again can be lost again
            self._evicted.put(chunk.key, chunk)

    def take(self, expected: Sequence[Chunk]) -> list[Chunk]:
        """The lost chunks of an offer that has ended, given the victims that it expected. Each loss counts once."""
        lost = {chunk.key: chunk for chunk in expected if self._is_new_loss(chunk)}

        stores = self._held.indexes()
        spared = (chunk for chunk in expected if any(store.get(chunk.key) is chunk for store in stores))
        spared_bytes = sum(chunk.size_bytes for chunk in spared)
        while spared_bytes > 0 and self._evicted:
            key, chunk = self._evicted.popitem(last=False)
            if key not in lost and self._is_new_loss(chunk):
                spared_bytes -= chunk.size_bytes
                lost[key] = chunk

        for key in lost:
            self._reported.put(key, None)
        return list(lost.values())

    def _is_new_loss(self, chunk: Chunk) -> bool:
        key = chunk.key
        return not (key in self._reported or chunk.doomed or self._held.get(key) or self._has_holder(key))
