"""Writes chunks from memory to the disks: which disk gets a chunk, and when.

An eviction from memory cannot wait for a disk. So chunks are written ahead of it: the coldest prompt first, and each
prompt from its start. A chunk that is evicted before it is written is lost, and counted.

A chunk goes to the disk of its parent, so a conversation stays on one disk and survives the loss of any other. Where a
chain begins or branches, it goes to the disk with the fewest bytes assigned relative to its size, counting the prefix
that it would need there. That prefix is copied, so a shared system prompt is on each disk.

A *spare* chunk is one that the admission policy has not selected. It takes only free space, waits until a disk has
nothing else to write, and gives way to other chunks until it is used again (`spare`).

Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from kvmesh.agent.disk.batches import WRITE_BYTES_MAX, WRITE_CHUNKS_MAX, WRITE_SHARE_MAX, batched
from kvmesh.agent.disk.disk import DISK_END_S, Disk
from kvmesh.agent.store.chains import lineage
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.protocol.arena import Arena, page_aligned

COLDEST_LOOKED_AT: Final = 64
PLACED_AT_ONCE: Final = 2048
"""How many chunks to assign to disks before yielding to the event loop. The backlog can be the whole memory cache,
after a disk was loading or had its writes paused."""
RETAINED_AT_ONCE: Final = 4096
"""The most retained chunks to write before renewing the retention of their prefixes (see `_retain_prefixes`)."""
RETRY_S: Final = 0.1
"""The interval in seconds between attempts to assign waiting chunks to a writable disk."""

log = logging.getLogger(__name__)


class WriteQueue:
    """The keys of the chunks that wait for a disk, the oldest first, and the room that they need."""

    def __init__(self) -> None:
        self._extent_bytes: dict[bytes, int] = {}
        self._count_by_size: Counter[int] = Counter()

    def __len__(self) -> int:
        return len(self._extent_bytes)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._extent_bytes)

    def __contains__(self, key: object) -> bool:
        return key in self._extent_bytes

    def size_bytes(self, chunk_bytes_min: int = 0) -> int:
        """The room that the chunks of at least this size need."""
        smallest = page_aligned(chunk_bytes_min)
        return sum(size * count for size, count in self._count_by_size.items() if size >= smallest)

    def add(self, chunk: Chunk) -> None:
        """Append a chunk, unless it is queued."""
        self._add(chunk.key, page_aligned(chunk.size_bytes))

    def discard(self, key: bytes) -> bool:
        """Returns whether the chunk was queued."""
        size = self._extent_bytes.pop(key, None)
        if size is None:
            return False

        self._count_by_size[size] -= 1
        if not self._count_by_size[size]:
            del self._count_by_size[size]
        return True

    def move_to(self, other: WriteQueue) -> None:
        """Append all chunks to `other`."""
        for key, size in self._extent_bytes.items():
            other._add(key, size)
        self._extent_bytes.clear()
        self._count_by_size.clear()

    def _add(self, key: bytes, size: int) -> None:
        if key not in self._extent_bytes:
            self._extent_bytes[key] = size
            self._count_by_size[size] += 1


class Offloader:
    """The queues and writers of one node's disks."""

    def __init__(self, disks: Sequence[Disk], arena: Arena, store: Store, is_storable: Callable[[Chunk], bool]) -> None:
        """`is_storable`: whether disks take a chunk at all."""
        self.lost = 0
        self._is_storable = is_storable
        self._disks = disks
        self._arena = arena
        self._store = store

        self._unplaced = WriteQueue()
        """Chunks that wait to be assigned to a disk."""
        self._queues = {disk: WriteQueue() for disk in disks}
        self._spare: set[bytes] = set()
        """The spare chunks, until they are written."""
        self._idle_work = WriteQueue()
        """Those of them that are in no other queue yet."""
        self._writing: dict[Disk, set[bytes]] = {}
        self._refused_by: dict[bytes, set[Disk]] = {}
        self._given_bytes: Counter[Disk] = Counter()
        self._workers: dict[Disk, asyncio.Task[None]] = {}
        self._timer: asyncio.Handle | None = None
        self._ends_s: float | None = None
        """Set at shutdown: the deadline for writing the rest of memory."""

    @property
    def unwritten(self) -> int:
        """The number of chunks queued or being written. At 0, every chunk selected for offloading survives a crash."""
        return self.waiting + len(self._idle_work) + sum(map(len, self._writing.values()))

    @property
    def waiting(self) -> int:
        """The number of queued chunks whose write has not started."""
        return len(self._unplaced) + sum(map(len, self._queues.values()))

    def room_bytes(self, disk: Disk, chunk_bytes: int) -> int:
        """The free space of `disk` for chunks of this size, once the chunks that may go there are written. Negative if
        those evict others. Smaller chunks also fit into holes that are too small for these."""
        queues = self._unplaced, self._queues[disk]
        extents = disk.index.extents
        in_all_holes = extents.free_bytes - sum(queue.size_bytes() for queue in queues)
        in_large_holes = extents.usable_bytes(chunk_bytes) - sum(queue.size_bytes(chunk_bytes) for queue in queues)
        return min(in_all_holes, in_large_holes)

    def __contains__(self, key: bytes) -> bool:
        return key in self._unplaced or any(self._is_due(key, disk) for disk in self._disks)

    def add(self, key: bytes, *, avoided: Collection[Disk] = ()) -> None:
        """Queue a chunk in memory for writing, unless a disk has it. `avoided`: disks that have no room for it."""
        if key in self._spare:
            self._spare.remove(key)
            self._idle_work.discard(key)
            self._refused_by.pop(key, None)

        chunk = None if self._is_written(key) else self._store.get(key)
        if chunk is None or key in self or not self._is_storable(chunk):
            return

        self._unplaced.add(chunk)
        if avoided:
            self._refused_by[key] = set(avoided)
        self._place_soon()

    def add_spare(self, chunk: Chunk) -> None:
        """Queue a spare chunk that has just entered memory, if a disk has free space."""
        if any(disk.index.extents.free_bytes >= chunk.size_bytes and not disk.is_out for disk in self._disks):
            self._spare.add(chunk.key)
            self._idle_work.add(chunk)
            self._place_soon()

    def discard(self, key: bytes) -> bool:
        """Remove a chunk from all write queues. Returns whether it was queued, and not as a spare one."""
        self._refused_by.pop(key, None)
        was_waiting = False
        for queue in (self._idle_work, self._unplaced, *self._queues.values()):
            was_waiting |= queue.discard(key)

        was_spare = key in self._spare
        self._spare.discard(key)
        return was_waiting and not was_spare

    async def finish(self, keys: Sequence[bytes], within_s: float) -> None:
        """At shutdown, write `keys` (most valuable first) for up to `within_s` seconds."""
        self._ends_s = time.monotonic() + within_s
        for key in keys:
            self.discard(key)

        room_bytes = sum(disk.size_bytes for disk in self._disks)
        for key in keys:
            room_bytes -= page_aligned(self._store.order.chunks[key].size_bytes)
            if room_bytes >= 0:  # otherwise hotter chunks need its room
                for disk in self._disks:
                    disk.index.begin_copy(key)  # protect it from eviction by the colder chunks written later
            self.add(key)

        while time.monotonic() < self._ends_s + DISK_END_S:  # a write is never cancelled: its thread uses the arena
            self._place_all()
            workers = [task for disk, task in self._workers.items() if disk.takes_chunks]
            if not workers:
                break
            await asyncio.wait(workers, timeout=RETRY_S)

        self.stop()

    def stop(self) -> None:
        """Start no further write."""
        self._ends_s = 0.0

    async def join(self) -> None:
        """After `stop`, wait for the writes that are under way."""
        if self._workers:
            await asyncio.wait(self._workers.values(), timeout=DISK_END_S)

    def _place_soon(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_soon(self._place_all)

    def _place_all(self) -> None:
        """Assign the waiting chunks to disks, and start the disks' writers."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

        usable = [disk for disk in self._disks if disk.takes_chunks]
        for disk in self._queues.keys() - _responsive(usable):
            self._queues[disk].move_to(self._unplaced)

        # A loading disk may already hold these chunks, so wait for it, except at shutdown.
        is_stopping = self._ends_s is not None
        is_loading = any(disk.is_loading and not disk.is_stalled for disk in self._disks)
        can_place = bool(usable) and (is_stopping or not is_loading)
        has_idle_disk = not (self._unplaced or all(self._queues[disk] for disk in usable))
        if can_place and has_idle_disk and not is_stopping:
            self._release_spare(usable)
        if can_place:
            count = len(self._unplaced) if is_stopping else PLACED_AT_ONCE
            self._place_some(usable, count)
        self._start_writers(usable)

        if (self.waiting or self._idle_work) and not is_stopping and not all(disk.is_out for disk in self._disks):
            delay_s = 0.0 if can_place and (self._unplaced or not self.waiting) else RETRY_S
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._place_all)

    def _release_spare(self, usable: Sequence[Disk]) -> None:
        """Queue one batch of spare chunks for the disks that have room for them, and drop those that fit nowhere."""
        oldest = [self._store.order.chunks[key] for key in itertools.islice(self._idle_work, WRITE_CHUNKS_MAX)]
        for chunk in next(batched(oldest, _size_of, WRITE_CHUNKS_MAX, WRITE_BYTES_MAX), ()):
            full = {disk for disk in usable if self.room_bytes(disk, chunk.size_bytes) < chunk.size_bytes}
            if len(full) == len(usable):
                self.discard(chunk.key)
            else:
                self._idle_work.discard(chunk.key)
                self._unplaced.add(chunk)
                self._refused_by[chunk.key] = full

    def _start_writers(self, usable: Sequence[Disk]) -> None:
        for disk in usable:
            if self._queues[disk] and disk not in self._workers and self._may_write(disk):
                self._workers[disk] = asyncio.create_task(self._work(disk))

    def _place_some(self, usable: Sequence[Disk], count: int) -> None:
        for key in list(itertools.islice(self._unplaced, count)):
            for chunk in self._prefix_first(key, self._unplaced, set()):
                self._unplaced.discard(chunk.key)
                refusing = self._refused_by.get(chunk.key, ())
                self._place(chunk, _responsive([disk for disk in usable if disk not in refusing]))

    def _place(self, chunk: Chunk, disks: Sequence[Disk]) -> None:
        """Queue a chunk for one of `disks`, with the part of its prefix that must be copied there."""
        if not disks and chunk.key not in self._spare:
            self.lost += 1
        if not disks or self._is_written(chunk.key):
            self.discard(chunk.key)
            return

        # The chain branches if the parent has another child. The count in memory includes `chunk` itself, hence > 1.
        is_branch = self._store.order.followers(chunk.parent) > 1 or any(
            disk.index.order.followers(chunk.parent) for disk in self._disks
        )
        homes = [disk for disk in disks if self._has(chunk.parent, disk)]
        choices = homes if homes and not is_branch else disks

        writes = {disk: chunks for disk in choices if (chunks := self._with_prefix(chunk, disk))}
        if not writes:
            writes = {disks[0]: [chunk]}
        sizes = {disk: sum(queued.size_bytes for queued in chunks) for disk, chunks in writes.items()}

        target = min(
            writes, key=lambda disk: (disk.loaded_bytes + self._given_bytes[disk] + sizes[disk]) / disk.size_bytes
        )
        self._given_bytes[target] += sizes[target]
        for queued in reversed(writes[target]):
            self._queues[target].add(queued)

    def _with_prefix(self, chunk: Chunk, disk: Disk) -> list[Chunk]:
        """The chunks to write if `chunk` goes to `disk`: itself, then its ancestors that only other disks have.

        Returns an empty list if one of these ancestors is not in memory, and so cannot be copied.
        """
        chunks = [chunk]
        for before in lineage(self._store.order.chunks, chunk.parent, {chunk.key}):
            if self._has(before.key, disk) or not any(self._has(before.key, other) for other in self._disks):
                return chunks
            chunks.append(before)

        parent = chunks[-1].parent
        if self._is_written(parent) and not self._has(parent, disk):
            return []
        return chunks

    async def _work(self, disk: Disk) -> None:
        queue = self._queues[disk]
        share_bytes = WRITE_SHARE_MAX * min(self._arena.size_bytes, disk.size_bytes)
        retained: list[Chunk] = []
        try:
            while queue and self._may_write(disk):
                due = self._most_urgent(queue)
                for batch in batched(due, _size_of, WRITE_CHUNKS_MAX, min(WRITE_BYTES_MAX, share_bytes)):
                    if self._may_write(disk):
                        await self._write([chunk.key for chunk in batch if chunk.key in queue], disk)

                retained += [chunk for chunk in due if chunk.key in self._store.retention.kept]
                if not queue or len(retained) >= RETAINED_AT_ONCE:
                    _retain_prefixes(disk, retained)
                    retained = []
        except Exception:
            log.exception("internal error: a write to --disk %s failed", disk.path)
        finally:
            del self._workers[disk]

        if self._idle_work:
            self._place_all()

    def _most_urgent(self, queue: WriteQueue) -> list[Chunk]:
        """The next chunks of `queue` to write, each preceded by its queued ancestors.

        Prefers chunks that are about to be evicted from memory. If there are none, takes the oldest in the queue.
        """
        looked_at_max = COLDEST_LOOKED_AT if self._ends_s is None else 0  # at shutdown, keep the queue's order
        coldest = self._store.order.victims(looked_at_max=looked_at_max)
        keys = [chunk.key for chunk in coldest if chunk.key in queue] or itertools.islice(queue, WRITE_CHUNKS_MAX)

        met: set[bytes] = set()
        return [chunk for key in keys for chunk in self._prefix_first(key, queue, met)]

    async def _write(self, keys: Sequence[bytes], disk: Disk) -> None:
        chunks = [chunk for chunk in map(self._store.begin_copy, keys) if chunk is not None]
        for key in keys:
            self._queues[disk].discard(key)

        self._writing[disk] = set(keys)
        try:
            writes = [(chunk, self._arena.view(chunk.offset, chunk.size_bytes)) for chunk in chunks]
            written = await disk.write(writes, self._spare)
        finally:
            del self._writing[disk]
            for chunk in chunks:
                self._store.end_copy(chunk)

        for chunk in chunks:
            if chunk.key in self._spare:
                self.discard(chunk.key)
                continue

            if chunk.key in written or chunk.doomed:
                self._refused_by.pop(chunk.key, None)
                if self._ends_s is not None:
                    disk.index.begin_copy(chunk.key)
                continue

            if disk.takes_chunks:  # the disk is full, so skip it; one that had an I/O error is tried again later
                self._refused_by.setdefault(chunk.key, set()).add(disk)
            self.add(chunk.key)

    def _prefix_first(self, key: bytes, among: WriteQueue, met: set[bytes]) -> list[Chunk]:
        """The in-memory chunk `key` and its ancestors, in prompt order.

        The walk towards the root stops at the first chunk that is not in `among`, or is already in `met` (visited).
        """
        line = itertools.takewhile(lambda chunk: chunk.key in among, lineage(self._store.order.chunks, key, met))
        return list(line)[::-1]

    def _may_write(self, disk: Disk) -> bool:
        return disk.takes_chunks and (self._ends_s is None or time.monotonic() < self._ends_s)

    def _is_due(self, key: bytes, disk: Disk) -> bool:
        return key in self._queues[disk] or key in self._writing.get(disk, ())

    def _has(self, key: bytes, disk: Disk) -> bool:
        return disk.has(key) or self._is_due(key, disk)

    def _is_written(self, key: bytes) -> bool:
        for disk in self._disks:  # noqa: SIM110 - a generator takes three times as long, for each key of each request
            if disk.has(key):
                return True
        return False


def _responsive(disks: list[Disk]) -> list[Disk]:
    """The disks that do not stall; all of them if each does."""
    return [disk for disk in disks if not disk.is_stalled] or disks


def _size_of(chunk: Chunk) -> int:
    return chunk.size_bytes


def _retain_prefixes(disk: Disk, written: Sequence[Chunk]) -> None:
    """Renew the retention of the prefixes of newly written chunks.

    If retained chunks exceed --keep-share, a prompt's last chunks then lose their retention before its prefix does.
    """
    parents = {chunk.parent for chunk in written}
    for end in (chunk.key for chunk in written if chunk.key not in parents):
        line = [chunk.key for chunk in lineage(disk.index.order.chunks, end, set())]
        disk.index.retain(line[::-1])
