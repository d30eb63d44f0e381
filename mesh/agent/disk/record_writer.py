"""Keeps the records (per-chunk metadata) of one disk up to date: allocates their slots, and writes their changes.

Changes are batched for one event loop iteration, and submitted to the disk's writer thread in one call. That thread
runs calls in order. Before the bytes of an extent change, call `flush_pending`, and then `sync` in that thread: or a
power cut could leave the extent's old record on its new bytes. Changes that fail are written again by the next sync.

The record of a deleted chunk is first marked expired, and cleared once the bytes are erased. So after a crash the next
start erases them. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor, Future
from typing import Final

from kvmesh.agent.disk.record import RECORD_BYTES, Consistency, Record, pack, pack_marker
from kvmesh.agent.disk.terms import record_of
from kvmesh.agent.disk.volume import NO_SPACE, Volume
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.retention import RetentionTable

RECORDS_AT_ONCE: Final = 2000
"""How many outdated records are rewritten per second."""
DELETED_S: Final = 1.0
"""The expiry time that marks a record as deleted: a Unix timestamp far in the past."""
CLEARED: Final = bytes(RECORD_BYTES)


class RecordWriter:
    """Allocates and writes the records of `volume`.

    `free`: the numbers of the unused record slots, ascending.
    `table_length`: the number of slots in the table. All slots beyond it are unused too.
    `marker`: the slot of the marker record, if there is one.
    """

    def __init__(
        self,
        volume: Volume,
        writer: Executor,
        retention: RetentionTable,
        on_error: Callable[[OSError], None],
        *,
        free: list[int],
        table_length: int,
        marker: int | None,
    ) -> None:
        self.has_failed = False
        """Whether a change has failed since the last good sync, so that a removed chunk may reappear at a restart."""
        self.outdated: dict[Chunk, None] = {}
        """Chunks whose records are stale. `save_some` rewrites them gradually."""

        self._volume = volume
        self._writer = writer
        self._retention = retention
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()

        self._free = free
        self._table_length = table_length
        self._marker = self._allocate() if marker is None else marker
        self._marked = Consistency.UNORDERED
        self._pending: dict[int, bytes] = {}
        self._unsynced: dict[int, bytes] = {}
        """The changes since the last good sync. Only the writer thread modifies it."""

    def add(self, chunk: Chunk) -> None:
        """Allocate the lowest free record slot to a new chunk."""
        chunk.record = self._allocate()

    def save(self, chunks: Iterable[Chunk]) -> None:
        """Queue a write of the records of these chunks, which must be on the disk."""
        for chunk in chunks:
            self.outdated.pop(chunk, None)
            self._queue(chunk.record, pack(record_of(chunk, self._retention)))

    def save_later(self, chunks: Iterable[Chunk]) -> None:
        """Mark the records of these on-disk chunks as outdated, for `save_some` to rewrite."""
        self.outdated.update(dict.fromkeys(chunks))

    def save_some(self) -> None:
        """Write the records that have been outdated longest, and sync all changes."""
        self.save(list(itertools.islice(self.outdated, RECORDS_AT_ONCE)))
        if self._pending or self._unsynced:
            self.flush(syncs=True)

    def evicted(self, chunk: Chunk) -> None:
        """Clear the record of an evicted chunk."""
        self.outdated.pop(chunk, None)
        self.clear([chunk.record])

    def deleted(self, chunk: Chunk) -> None:
        """Mark the record of a deleted chunk as expired. `clear` follows when its bytes are erased."""
        self.outdated.pop(chunk, None)
        self._queue(chunk.record, pack(Record(b"", b"", b"", chunk.offset, chunk.size_bytes, 0, 0.0, DELETED_S, 0)))

    def clear(self, numbers: Sequence[int]) -> None:
        """Free these records."""
        for number in numbers:
            heapq.heappush(self._free, number)
            self._queue(number, CLEARED)

    def mark(self, consistency: Consistency) -> None:
        """Update the marker, once all changes so far are synced."""

        def write() -> None:
            self.sync()
            self._write({self._marker: pack_marker(consistency)})
            self.sync()

        if consistency != self._marked:
            self._marked = consistency
            self.flush_pending()
            self._submit(write)

    def flush(self, *, syncs: bool = False) -> Future[None]:
        """Submit the pending changes to the writer thread. `syncs`: also sync them, with all earlier ones."""
        records = self._pending
        self._pending = {}

        def write() -> None:
            self._write(records)
            if syncs:
                self.sync()

        return self._submit(write)

    def flush_pending(self) -> None:
        """As `flush`, if there are changes."""
        if self._pending:
            self.flush()

    def sync(self) -> None:
        """In the writer thread: make all flushed changes survive a power cut. Raises `OSError`."""
        if self.has_failed:
            self._write(dict(self._unsynced))  # Linux does not retry the pages of a failed sync

        try:
            if self._unsynced:
                self._volume.sync_records()
        except OSError:
            self.has_failed = True
            raise

        self._unsynced = {}
        self.has_failed = False

    def _allocate(self) -> int:
        if self._free:
            return heapq.heappop(self._free)

        self._table_length += 1
        return self._table_length - 1

    def _queue(self, number: int, packed: bytes) -> None:
        if not self._pending:
            self._loop.call_soon(self.flush_pending)
        self._pending[number] = packed

    def _submit(self, write: Callable[[], None]) -> Future[None]:
        """Run `write` in the writer thread, and report its I/O error on the event loop."""

        def run() -> None:
            try:
                write()
            except OSError as error:
                self._loop.call_soon_threadsafe(self._on_error, error.with_traceback(None))

        return self._writer.submit(run)

    def _write(self, records: dict[int, bytes]) -> None:
        """In the writer thread: write as many of `records` as possible. Raises the first `OSError`."""
        self._unsynced |= records

        errors = []
        for first, packed in _adjacent(records):
            try:
                self._volume.write_record(first, packed)
            except OSError as error:
                errors.append(error.with_traceback(None))
        if not errors:
            return

        if errors[0].errno in NO_SPACE:
            self._give_up_beyond_the_table(records)

        self.has_failed = bool(self._unsynced)
        raise errors[0]

    def _give_up_beyond_the_table(self, numbers: Iterable[int]) -> None:
        """On a full file system the table cannot grow. Beyond its end is no stale record, so no retry is needed."""
        with contextlib.suppress(OSError):
            length = self._volume.table_length()
            for number in numbers:
                if number >= length:
                    del self._unsynced[number]


def _adjacent(records: dict[int, bytes]) -> list[tuple[int, bytes]]:
    """The runs of consecutive records: the first number of each, and their bytes."""
    runs: list[tuple[int, list[bytes]]] = []
    for number in sorted(records):
        if not runs or runs[-1][0] + len(runs[-1][1]) != number:
            runs.append((number, []))
        runs[-1][1].append(records[number])
    return [(first, b"".join(parts)) for first, parts in runs]
