"""Writes the chunks of a draining peer through a cache node's memory to its disks.

The disks decide how much fits. Memory is only a buffer: the node pulls as much as it can hold without evicting a chunk
that is not written yet, and responds once the chunks are on disk. The draining peer then offers the rest. Runs on the
agent's event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Final

from kvmesh.disk.tier import DiskTier
from kvmesh.node.adoption_room import fitting_chunks
from kvmesh.protocol.queries import AdoptQuery, OfferedChunk
from kvmesh.store.extents import page_aligned
from kvmesh.store.store import Store
from kvmesh.tiers.held_chunks import HeldChunks

WRITE_POLL_S: Final = 0.005
MEMORY_SHARE_MAX: Final = 1 / 2
"""One offer uses at most this fraction of usable memory, so that the next can be fetched while it is being written."""


class WriteThrough:
    """The disks of a cache node, as the target of drains."""

    def __init__(self, store: Store, disk: DiskTier, held: HeldChunks) -> None:
        self._store = store
        self._disk = disk
        self._held = held
        self._batches: list[Sequence[OfferedChunk]] = []
        """The chunks of each offer since the last `restore_order`."""

    @property
    def is_usable(self) -> bool:
        """Whether at least one disk can store chunks."""
        return bool(self._disk.usable)

    def fitting(self, offer: AdoptQuery, now: float) -> int:
        """How many of the offered chunks fit on a disk."""
        pending_bytes = self._disk.offloader.waiting * page_aligned(offer.chunk_bytes)
        counts = (
            fitting_chunks(disk.index, offer, self._held.get, now, pending_bytes=pending_bytes)
            for disk in self._disk.usable
        )
        return max(counts, default=0)

    async def buffer(self, count: int, chunk_bytes: int, deadline: float) -> int:
        """Wait until memory has room for up to `count` chunks without evicting one that is not on disk yet.

        Returns the number of chunks that may be fetched; 0 on timeout.
        """
        extent_bytes = page_aligned(chunk_bytes)
        count = min(count, max(1, int(MEMORY_SHARE_MAX * self._store.room_bytes()) // extent_bytes))

        while self._would_lose_chunks(count * extent_bytes):
            if time.monotonic() >= deadline:
                return 0
            await asyncio.sleep(WRITE_POLL_S)
        return count

    def note(self, chunks: Sequence[OfferedChunk]) -> None:
        """Record the chunks of an offer for `restore_order`."""
        if chunks:
            self._batches.append(chunks)

    async def restore_order(self) -> None:
        """A drain sends its most valuable chunks first, so the disks would evict those first. Reverse that."""
        batches = self._batches
        self._batches = []
        for chunks in reversed(batches):
            self._disk.touch([chunk.key for chunk in chunks])
            await asyncio.sleep(0)

    def _would_lose_chunks(self, size_bytes: int) -> bool:
        """Whether making this much room in memory would evict a chunk that waits for its write."""
        room_bytes = self._store.extents.free_bytes
        for victim in self._store.order.victims():
            if room_bytes >= size_bytes:
                break
            if self._held.is_unwritten(victim.key):
                return True
            room_bytes += page_aligned(victim.size_bytes)
        return room_bytes < size_bytes and self._disk.offloader.unwritten > 0
