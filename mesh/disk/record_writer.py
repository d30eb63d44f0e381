"""Keeps the records (per-chunk metadata) of one disk up to date: allocates their slots, and writes their changes.

Changes are batched for one event loop iteration, and submitted to the disk's writer thread in one call. That thread
runs calls in order. So to have a record written before other I/O, such as the reuse of its chunk's extent, call `flush`
first.

The record of a deleted chunk is first marked expired, and cleared once the bytes are erased. So after a crash the next
start erases them. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
from collections.abc import Iterable, Sequence
from concurrent.futures import Executor, Future
from typing import Final

from kvmesh.disk.record import RECORD_BYTES, Record, pack
from kvmesh.disk.terms import record_of
from kvmesh.disk.volume import Volume
from kvmesh.store.chunk import Chunk
from kvmesh.store.retention import RetentionTable

RECORDS_AT_ONCE: Final = 2000
"""How many outdated records are rewritten per second."""
DELETED_S: Final = 1.0
"""The expiry time that marks a record as deleted: a Unix timestamp far in the past."""
CLEARED: Final = bytes(RECORD_BYTES)

log = logging.getLogger(__name__)


class RecordWriter:
    """Allocates and writes the records of `volume`.

    `free`: the numbers of the unused record slots, ascending.
    `table_length`: the number of slots in the table. All slots beyond it are unused too.
    """

    def __init__(
        self, volume: Volume, writer: Executor, retention: RetentionTable, free: list[int], table_length: int
    ) -> None:
        self.has_failed_delete = False
        """Whether persisting a delete has failed, so that a deleted chunk may reappear after a restart."""
        self.outdated: dict[Chunk, None] = {}
        """Chunks whose records are stale. `save_some` rewrites them gradually."""

        self._volume = volume
        self._writer = writer
        self._retention = retention
        self._free = free
        self._table_length = table_length
        self._pending: dict[int, bytes] = {}
        self._has_pending_delete = False

    def add(self, chunk: Chunk) -> None:
        """Allocate the lowest free record slot to a new chunk."""
        if self._free:
            chunk.record = heapq.heappop(self._free)
        else:
            chunk.record = self._table_length
            self._table_length += 1

    def save(self, chunks: Iterable[Chunk]) -> None:
        """Queue a write of the records of these chunks, which must be on the disk."""
        for chunk in chunks:
            self.outdated.pop(chunk, None)
            self._queue(chunk.record, pack(record_of(chunk, self._retention)))

    def save_later(self, chunks: Iterable[Chunk]) -> None:
        """Mark the records of these on-disk chunks as outdated, for `save_some` to rewrite."""
        self.outdated.update(dict.fromkeys(chunks))

    def save_some(self) -> None:
        """Write the records that have been outdated longest."""
        self.save(list(itertools.islice(self.outdated, RECORDS_AT_ONCE)))

    def evicted(self, chunk: Chunk) -> None:
        """Clear the record of an evicted chunk."""
        self.outdated.pop(chunk, None)
        self.clear([chunk.record])

    def deleted(self, chunk: Chunk) -> None:
        """Mark the record of a deleted chunk as expired. `clear` follows when its bytes are erased."""
        self.outdated.pop(chunk, None)
        self._has_pending_delete = True
        self._queue(chunk.record, pack(Record(b"", b"", b"", chunk.offset, chunk.size_bytes, 0, 0.0, DELETED_S, 0)))

    def clear(self, numbers: Sequence[int]) -> None:
        """Free these records."""
        for number in numbers:
            heapq.heappush(self._free, number)
            self._queue(number, CLEARED)

    def flush(self, *, syncs: bool = False) -> Future[OSError | None]:
        """Submit the pending changes to the writer thread. Returns a future for the first I/O error, or None.

        `syncs`: also sync the device.
        """
        records = self._pending
        confirms_delete = self._has_pending_delete or syncs
        self._pending = {}
        self._has_pending_delete = False
        return self._writer.submit(lambda: self._write(records, confirms_delete=confirms_delete, syncs=syncs))

    def flush_pending(self) -> None:
        """As `flush`, if there are changes."""
        if self._pending:
            self.flush()

    def _queue(self, number: int, packed: bytes) -> None:
        if not self._pending:
            asyncio.get_running_loop().call_soon(self.flush_pending)
        self._pending[number] = packed

    def _write(self, records: dict[int, bytes], *, confirms_delete: bool, syncs: bool) -> OSError | None:
        """Write `records`, in the writer thread. Returns the first error, or None.

        Continues after an error, because a record that cannot be written loses at most one chunk.
        """
        errors = []
        for first, packed in _adjacent(records):
            try:
                self._volume.write_record(first, packed)
            except OSError as error:
                errors.append(error.with_traceback(None))

        if syncs:
            try:
                self._volume.sync()
            except OSError as error:
                errors.append(error.with_traceback(None))

        if not errors:
            return None
        log.debug("--disk %s: %s", self._volume.path, errors[0].strerror)
        self.has_failed_delete |= confirms_delete
        return errors[0]


def _adjacent(records: dict[int, bytes]) -> list[tuple[int, bytes]]:
    """The runs of consecutive records: the first number of each, and their bytes."""
    runs: list[tuple[int, list[bytes]]] = []
    for number in sorted(records):
        if not runs or runs[-1][0] + len(runs[-1][1]) != number:
            runs.append((number, []))
        runs[-1][1].append(records[number])
    return [(first, b"".join(parts)) for first, parts in runs]
