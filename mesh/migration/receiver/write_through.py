"""Writes the chunks of a draining peer through this node's memory to its disks.

Once memory is full, the disks decide how much fits. Memory is then only a buffer: the chunks that make room for it are
written first, and the drained ones are its next victims once they are on disk. So a drain of any size displaces little
from memory, and loses none of it. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from kvmesh.disk.disk import Disk
from kvmesh.disk.tier import DiskTier
from kvmesh.migration.adoption_room import Fit, coldest_idle_s, fitting_chunks, idle_bound_s, next_victims
from kvmesh.protocol.queries import AdoptQuery
from kvmesh.store.chunk import Chunk
from kvmesh.store.extents import page_aligned
from kvmesh.store.store import Store
from kvmesh.tiers.held_chunks import HeldChunks

WRITE_POLL_S: Final = 0.005
MEMORY_SHARE_MAX: Final = 1 / 2
"""One offer uses at most this fraction of usable memory, so that the next can be fetched while it is being written."""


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
        self._behind_bytes = 0

    def free_bytes(self) -> int:
        """The free space of the disks, once their queues are written."""
        free_bytes = sum(disk.index.extents.free_bytes for disk in self._disk.usable)
        queued = [chunk for chunk in self._passing if self._disk.offloader.is_waiting(chunk.key)]

        # `_behind` may be all of memory, which is too much to look through for each offer.
        waiting = min(self._disk.offloader.waiting - len(queued), len(self._behind))
        behind_bytes = self._behind_bytes * waiting // max(1, len(self._behind))
        return max(0, free_bytes - _extent_bytes(queued) - behind_bytes)

    async def prepare(self, offer: AdoptQuery, now: float) -> Fit:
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
            victims = await self._save_victims(new_chunks * extent_bytes, idle_bound_s(offer))

        fit = self._fit(offer, now)
        return Fit(min(count, fit.chunks), [*victims, *fit.victims], fit.is_full and fit.chunks <= count)

    def begin(self, keys: Sequence[bytes]) -> list[Chunk]:
        """Queue the writes of the chunks that have arrived, and keep them in memory. `finish` must follow."""
        chunks = list(filter(None, map(self._store.begin_copy, keys)))
        self._passing.update(chunks)
        for chunk in chunks:
            self._disk.offloader.add(chunk.key, avoided=self._full_disks)
        return chunks

    def write_behind(self, keys: Sequence[bytes], *, holds: bool) -> None:
        """Queue the writes of chunks that have taken free memory. `holds`: nothing may evict them before that."""
        if not self._behind:
            asyncio.get_running_loop().call_later(WRITE_POLL_S, self._release_written)

        for chunk in filter(None, map(self._store.begin_copy if holds else self._store.get, keys)):
            self._behind.append((chunk, holds))
            self._behind_bytes += page_aligned(chunk.size_bytes)
            self._disk.offloader.add(chunk.key)

    def _release_written(self) -> None:
        while self._behind:
            chunk, is_held = self._behind[0]
            if self._disk.usable and self._held.is_unwritten(chunk.key):
                asyncio.get_running_loop().call_later(WRITE_POLL_S, self._release_written)
                return

            self._behind.popleft()
            self._behind_bytes -= page_aligned(chunk.size_bytes)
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
        """What fits on the best disks. Free space comes before evictions."""
        disks = self._disk.usable
        pending_bytes = self._disk.offloader.waiting * page_aligned(offer.chunk_bytes)
        fits = {
            disk: fitting_chunks(disk.index, offer, self._held.get, now, pending_bytes=pending_bytes) for disk in disks
        }

        def merit(fit: Fit) -> tuple[int, bool, bool]:
            return fit.chunks, not fit.victims, not fit.is_full

        best = max(fits.values(), key=merit, default=Fit(0, [], is_full=True))
        self._full_disks = [disk for disk in disks if merit(fits[disk]) < merit(best)]
        return best._replace(victims=[victim for fit in fits.values() for victim in fit.victims])

    async def _save_victims(self, size_bytes: int, bound_s: float) -> list[Chunk]:
        """Write the chunks that memory would evict for `size_bytes`. Returns them, and what they evict on the disks."""
        victims: dict[Chunk, None] = {}
        while True:
            due = next_victims(self._store, size_bytes)
            saved = self._worth_saving([chunk for chunk in due if chunk not in victims], bound_s)
            victims.update(dict.fromkeys(due))

            saved_bytes = _extent_bytes(saved)
            for disk in self._disk.usable:
                victims.update(dict.fromkeys(next_victims(disk.index, saved_bytes)))
            for chunk in saved:
                self._disk.offloader.add(chunk.key, avoided=self._full_disks)

            unwritten = [chunk.key for chunk in due if self._held.is_unwritten(chunk.key)]
            if not unwritten:
                return list(victims)

            # A chunk is no victim while it is being written, so looking again any sooner would save further chunks.
            await self.wait_for_writes(unwritten, math.inf)

    def _worth_saving(self, chunks: Sequence[Chunk], bound_s: float) -> list[Chunk]:
        """The chunks that need a write, and for which the disks have free space, or a colder chunk that has been idle
        for more than `bound_s`."""
        free_bytes = self.free_bytes()
        coldest_s = max((coldest_idle_s(disk.index) for disk in self._disk.usable), default=0.0)

        saved = []
        for chunk in filter(self._needs_write, chunks):
            free_bytes -= page_aligned(chunk.size_bytes)
            if free_bytes >= 0 or coldest_s > max(bound_s, self._store.order.idle_s(chunk)):
                saved.append(chunk)
        return saved

    def _needs_write(self, chunk: Chunk) -> bool:
        """Whether a chunk is only in memory, may be used again, and is of a kind that disks take."""
        return self._disk.is_storable(chunk) and not (self._disk.is_obsolete(chunk) or self._disk.get(chunk.key))


def _extent_bytes(chunks: Iterable[Chunk]) -> int:
    return sum(page_aligned(chunk.size_bytes) for chunk in chunks)
