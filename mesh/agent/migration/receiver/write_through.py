"""Writes the chunks of a draining peer through this node's memory to its disks.

While memory is free, an offer does not wait for the disks. Its chunks are written behind, whatever ``--disk-write``
says: they are old, and so memory's first victims, and may have been on the peer's disk.

Once memory is full, the disks decide how much fits. Memory is then only a buffer: the chunks that make room for it are
written first, and the drained ones are its next victims once they are on disk. So a drain of any size displaces little
from memory, and loses none of it. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.migration.adoption_room import Fit, coldest_idle_s, fitting_chunks, next_victims
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.protocol.arena import page_aligned
from kvmesh.protocol.queries.migration import AdoptQuery

WRITE_POLL_S: Final = 0.005
MEMORY_SHARE_MAX: Final = 1 / 2
"""One offer uses at most this fraction of usable memory, so that the next can be fetched while it is being written."""

type OnSaving = Callable[[Iterable[bytes]], None]
"""Called with the keys of chunks that are about to be written so that memory can evict them."""


class WriteThrough:
    """The disks of a node, as the target of drains."""

    def __init__(self, store: Store, disk: DiskTier, held: HeldChunks) -> None:
        self._store = store
        self._disk = disk
        self._held = held
        self._passing: set[Chunk] = set()
        """The drained chunks in memory that wait for their write."""
        self._full_disks: list[Disk] = []
        """The disks that suit the current offer less than another one."""
        self._behind: deque[tuple[Chunk, bool]] = deque()
        """The chunks of `write_behind` that wait for their write, each with whether it is held in memory."""

    def free_bytes(self, chunk_bytes: int) -> int:
        """The free space of the disks for chunks of this size, once their queues are written."""
        return sum(max(0, self._disk.offloader.room_bytes(disk, chunk_bytes)) for disk in self._disk.usable)

    async def prepare(self, offer: AdoptQuery, now: float, on_saving: OnSaving) -> Fit:
        """Make room in memory for as much of an offer as fits there and on a disk. Raises `TimeoutError` if the disks
        are too slow for that."""
        extent_bytes = page_aligned(offer.chunk_bytes)
        async with asyncio.timeout_at(now + offer.within_s):
            fit = self._fit(offer, now)
            while (self._passing or self._behind) and (fit.is_full or self._store.room_bytes() < extent_bytes):
                await asyncio.sleep(WRITE_POLL_S)  # once they are written, they may give way
                fit = self._fit(offer, now)

            count = min(fit.chunks, max(1, int(MEMORY_SHARE_MAX * self._store.room_bytes()) // extent_bytes))
            new_chunks = sum(self._held.get(chunk.key) is None for chunk in offer.chunks[:count])
            await self._save_victims(new_chunks, extent_bytes, offer.evicts_idle_s, on_saving)

        fit = self._fit(offer, now)
        return Fit(min(count, fit.chunks), fit.victims, fit.is_full and fit.chunks <= count)

    def begin(self, offer: AdoptQuery, keys: Sequence[bytes], now: float) -> list[Chunk]:
        """Queue the writes of the chunks that have arrived, and keep them in memory. `finish` must follow."""
        chunks = list(filter(None, map(self._store.begin_copy, keys)))
        self._passing.update(chunks)
        self._queue_writes(offer, keys, now)
        return chunks

    def write_behind(self, offer: AdoptQuery, keys: Sequence[bytes], now: float, *, holds: bool) -> None:
        """Queue the writes of chunks that have taken free memory. `holds`: nothing may evict them before that."""
        self._queue_writes(offer, keys, now)
        queued = list(filter(self._held.is_unwritten, keys))
        if queued and not self._behind:
            asyncio.get_running_loop().call_later(WRITE_POLL_S, self._release_written)

        for chunk in filter(None, map(self._store.begin_copy if holds else self._store.get, queued)):
            self._behind.append((chunk, holds))

    def _queue_writes(self, offer: AdoptQuery, keys: Sequence[bytes], now: float) -> None:
        """Queue those chunks of an offer, `keys`, that have arrived and fit on a disk.

        A full disk evicts colder chunks for them at once, so that the response names those, however slow the writes.
        """
        offloader = self._disk.offloader
        arrived = filter(self._needs_write, filter(None, map(self._store.get, keys)))
        unqueued = {chunk.key for chunk in arrived if chunk.key not in offloader}
        offered = [chunk for chunk in offer.chunks if chunk.key in unqueued]
        if not (offered and self._disk.usable):
            return

        # An offer's bound is about where its chunks go. These are here, so only their ages count.
        unbounded = AdoptQuery(offer.node, [], offered, offer.parent, offer.space_id, chunk_bytes=offer.chunk_bytes)
        fits = self._fits(unbounded, self._disk.get, now)
        disk, fit = max(fits.items(), key=lambda item: _merit(item[1]))
        if not fit.chunks:
            return

        disk.evict(fit.victims, offered[0].key)
        avoided = [other for other in fits if other is not disk and (fit.victims or _merit(fits[other]) < _merit(fit))]
        for chunk in offered[: fit.chunks]:
            offloader.add(chunk.key, avoided=avoided)

    def _release_written(self) -> None:
        while self._behind:
            chunk, is_held = self._behind[0]
            if self._disk.usable and self._held.is_unwritten(chunk.key):
                asyncio.get_running_loop().call_later(WRITE_POLL_S, self._release_written)
                return

            self._behind.popleft()
            if is_held:
                self._store.end_copy(chunk)

    async def finish(self, chunks: Sequence[Chunk], deadline: float) -> None:
        """Wait for the writes that `begin` has queued. Memory then evicts those chunks first."""
        try:
            await self.wait_for_writes([chunk.key for chunk in chunks], deadline)
        finally:
            self._passing.difference_update(chunks)
            for chunk in chunks:
                self._store.end_copy(chunk)

        written = (chunk for chunk in chunks if not chunk.doomed and self._disk.get(chunk.key))
        self._store.order.evict_first(written)

    async def wait_for_writes(self, keys: Sequence[bytes], deadline: float) -> None:
        """Wait until none of these chunks is queued for a disk, or until `deadline`."""
        while time.monotonic() < deadline:
            if not any(map(self._held.is_unwritten, keys)):
                return
            await asyncio.sleep(WRITE_POLL_S)

    def _fit(self, offer: AdoptQuery, now: float) -> Fit:
        """What fits on the best disks."""
        fits = self._fits(offer, self._held.get, now)
        best = max(fits.values(), key=_merit, default=Fit(0, [], is_full=True))
        self._full_disks = [disk for disk, fit in fits.items() if _merit(fit) < _merit(best)]
        return best

    def _fits(self, offer: AdoptQuery, is_held: Callable[[bytes], object], now: float) -> dict[Disk, Fit]:
        fits = {}
        for disk in self._disk.usable:
            room_bytes = self._disk.offloader.room_bytes(disk, offer.chunk_bytes)
            fits[disk] = fitting_chunks(disk.index, offer, is_held, now, room_bytes=room_bytes)
        return fits

    async def _save_victims(self, count: int, chunk_bytes: int, bound_s: float, on_saving: OnSaving) -> None:
        """Write the chunks that memory would evict for `count` new ones."""
        seen: set[Chunk] = set()
        while True:
            due = next_victims(self._store, count, chunk_bytes)
            saved = [chunk.key for chunk in self._worth_saving([chunk for chunk in due if chunk not in seen], bound_s)]
            seen.update(due)

            on_saving(saved)
            for key in saved:
                self._disk.offloader.add(key, avoided=self._full_disks)

            unwritten = [chunk.key for chunk in due if self._held.is_unwritten(chunk.key)]
            if not unwritten:
                return

            # A chunk is no victim while it is being written, so looking again any sooner would save further chunks.
            await self.wait_for_writes(unwritten, math.inf)

    def _worth_saving(self, chunks: Sequence[Chunk], bound_s: float) -> list[Chunk]:
        """The chunks that need a write, and for which the disks have free space, or a colder chunk that has been idle
        for more than `bound_s`."""
        unwritten = list(filter(self._needs_write, chunks))
        free_bytes = self.free_bytes(_largest_bytes(unwritten))
        coldest_s = max((coldest_idle_s(disk.index) for disk in self._disk.usable), default=0.0)

        saved = []
        for chunk in unwritten:
            free_bytes -= page_aligned(chunk.size_bytes)
            if free_bytes >= 0 or coldest_s > max(bound_s, self._store.order.idle_s(chunk)):
                saved.append(chunk)
        return saved

    def _needs_write(self, chunk: Chunk) -> bool:
        """Whether a chunk is only in memory, may be used again, and is of a kind that disks take."""
        return self._disk.is_storable(chunk) and not (self._disk.is_obsolete(chunk) or self._disk.get(chunk.key))


def _largest_bytes(chunks: Iterable[Chunk]) -> int:
    return max((chunk.size_bytes for chunk in chunks), default=1)


def _merit(fit: Fit) -> tuple[int, bool, bool]:
    """Ranks disks for an offer. Free space comes before evictions."""
    return fit.chunks, not fit.victims, not fit.is_full
