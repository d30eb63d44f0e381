"""Loads a disk: validates its records, and builds `Chunk` objects from them. Runs in the disk's writer thread.

A disk may have millions of records. So they stay packed in their table, and only data that outlives the load is kept as
Python objects: temporary objects in between would fragment the heap, and their memory would not be released. numpy
sorts the records, since Python's sort would hold the GIL.
"""

from __future__ import annotations

import bisect
import logging
import time
from array import array
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from kvmesh.agent.disk.eraser import Range
from kvmesh.agent.disk.record import RECORD_BYTES, Consistency, Record, is_marker, pack, record_at, unpack_all
from kvmesh.agent.disk.volume import Volume, aligned_buffer
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.extents import ExtentAllocator
from kvmesh.base.limits import EXTENT_ALIGNMENT_BYTES
from kvmesh.protocol.arena import page_aligned

log = logging.getLogger(__name__)


def shrink(volume: Volume, records: dict[int, Record]) -> dict[int, Record]:
    """Fit a disk's chunks into its new, smaller size, and return the records that remain.

    Of the chunks beyond the new end, pinned and then retained ones are relocated with their prefixes, evicting others
    as needed. The rest are dropped. `records` and the result are keyed by record number, in order of disk offset.
    """
    wall = time.time()
    wanted = _most_valuable(records, volume.size_bytes, wall)
    left = {number: record for number, record in records.items() if record.end <= volume.size_bytes}
    evictable = sorted(left.keys() - wanted.keys(), key=lambda number: -left[number].used_s)

    extents = ExtentAllocator(volume.size_bytes)
    extents.restore((record.offset, record.size_bytes) for record in left.values())

    for number in [number for number in wanted if number not in left]:
        record = records[number]
        while (offset := extents.allocate(record.size_bytes)) is None and evictable:
            coldest = evictable.pop()
            extents.free(left[coldest].offset, left[coldest].size_bytes)
            del left[coldest]

        if offset is not None:
            left[number] = record._replace(offset=offset)

    _apply(volume, records, left)

    dropped = {number: records[number] for number in records.keys() - left.keys()}
    log.warning(
        "--disk %s is smaller than before: %d of %d chunks were dropped, of which %d were pinned and %d retained",
        volume.path,
        len(dropped),
        len(records),
        sum(record.is_pinned for record in dropped.values()),
        sum(record.kept_until_s > wall for record in dropped.values()),
    )
    return {number: left[number] for number in sorted(left, key=lambda number: left[number].offset)}


def _most_valuable(records: dict[int, Record], room_bytes: int, wall: float) -> dict[int, None]:
    """The record numbers to preserve within `room_bytes`: pinned chunks, then retained ones, each after its prefix."""
    numbers = {record.key: number for number, record in records.items()}
    pinned = [number for number, record in records.items() if record.is_pinned]
    retained = [number for number, record in records.items() if record.kept_until_s > wall]

    wanted: dict[int, None] = {}
    for last in (*pinned, *retained):
        line: dict[int, None] = {}
        ancestor: int | None = last
        while ancestor is not None and ancestor not in wanted and ancestor not in line:
            line[ancestor] = None
            ancestor = numbers.get(records[ancestor].parent)

        for number in reversed(line):
            extent_bytes = page_aligned(records[number].size_bytes)
            if extent_bytes <= room_bytes:
                room_bytes -= extent_bytes
                wanted[number] = None
    return wanted


def _apply(volume: Volume, old: dict[int, Record], new: dict[int, Record]) -> None:
    """Change the files from the records `old` to `new`, so that no power cut leaves a record on the wrong bytes."""
    moved = [number for number in old if number in new and new[number].offset != old[number].offset]
    written_end = max((new[number].end for number in moved), default=0)

    # A move may overwrite the chunk that lies across the new end. That one has the lowest offset, so it is read first.
    overwritten = [number for number in moved if old[number].offset < written_end]
    for number in (*(old.keys() - new.keys()), *overwritten):
        volume.clear_record(number)
    volume.sync_records()

    for number in moved:
        buffer = aligned_buffer(old[number].size_bytes)
        volume.read(old[number].offset, buffer)
        volume.write(new[number].offset, buffer)
    volume.sync_data()

    for number in moved:
        volume.write_record(number, pack(new[number]))
    volume.sync_records()


class Contents(NamedTuple):
    """The contents of a disk, as found at startup."""

    table: memoryview
    """The packed table of all records."""
    chunks: list[Chunk]
    """The valid chunks in eviction order: least recently used first, and each chunk before its parent."""
    free_records: list[int]
    """The numbers of the unused record slots in the table, ascending."""
    to_erase: list[Range]
    """The byte ranges of deleted and expired chunks, which must still be zeroed."""
    marker: int | None
    """The number of the marker record, if there is one."""
    consistency: Consistency
    is_new: bool
    """Whether the data file was empty."""


class _Records(NamedTuple):
    """The record numbers of a table, classified as live, dead or invalid."""

    live: dict[bytes, int]
    """The record number of each valid chunk, by chunk key, in order of disk offset."""
    dead: array[int]
    """The records of deleted or expired chunks, whose data must still be erased."""
    invalid: list[int]


class _Interned[T](dict[T, T]):
    """An interning table: `table[value]` returns one shared object for all equal values."""

    def __missing__(self, value: T) -> T:
        self[value] = value
        return value


def load(volume: Volume, extents: ExtentAllocator) -> Contents:
    """Read the records, resize the data file, and allocate the chunks in `extents`. Raises `SettingsError`."""
    table, old_bytes = volume.load()
    live, dead, invalid = _classify(table, old_bytes)

    marker = next((number for number in invalid if is_marker(record_at(table, number))), None)
    consistency = Consistency.UNORDERED
    if marker is not None:
        invalid.remove(marker)
        consistency = Consistency(record_at(table, marker).checksum)

    with volume.explained():
        for number in invalid:  # a stale record would point at another chunk's bytes
            volume.clear_record(number)

        if table:  # what a killed agent wrote last may be only in the page cache
            volume.sync_data()
            volume.sync_records()

        if live and record_at(table, next(reversed(live.values()))).end > volume.size_bytes:
            live = _shrink(volume, table, live)
        volume.cut()

    records = (record_at(table, number) for number in live.values())
    extents.restore((record.offset, record.size_bytes) for record in records)

    is_free = np.ones(len(table) // RECORD_BYTES, bool)
    is_free[array("q", live.values())] = False
    is_free[dead] = False
    if marker is not None:
        is_free[marker] = False
    free_records = np.flatnonzero(is_free).tolist()

    chunks = _chunks_coldest_first(table, live)
    to_erase = list(_to_erase(table, dead, extents))
    return Contents(table, chunks, free_records, to_erase, marker, consistency, is_new=not old_bytes)


def _classify(table: memoryview, data_bytes: int) -> _Records:
    """Classify the records of `table` as live, dead or invalid. `data_bytes`: the size of the data file.

    If records overlap or have the same key, only the one with the lowest offset (then the most recently used) is live.
    """
    wall = time.time()
    found = _Records({}, array("q"), [])
    numbers = array("q")
    offsets = array("Q")
    ages = array("d")
    for number, record in unpack_all(table):
        if 0 < record.expires_s <= wall:
            found.dead.append(number)
        else:
            numbers.append(number)
            offsets.append(record.offset)
            ages.append(wall - record.used_s)

    end = 0
    for index in np.lexsort((ages, offsets)):
        number = numbers[index]
        record = record_at(table, number)
        is_misplaced = record.offset < end or record.offset % EXTENT_ALIGNMENT_BYTES or record.end > data_bytes
        if is_misplaced or not record.size_bytes or record.key in found.live:
            found.invalid.append(number)
        else:
            found.live[record.key] = number
            end = record.end
    return found


def _shrink(volume: Volume, table: memoryview, live: dict[bytes, int]) -> dict[bytes, int]:
    """Fit the chunks into a smaller disk, and update `table`. Returns what is left of `live`."""
    left = shrink(volume, {number: record_at(table, number) for number in live.values()})
    for number, record in left.items():
        table[number * RECORD_BYTES : (number + 1) * RECORD_BYTES] = pack(record)
    return {record.key: number for number, record in left.items()}


def _chunks_coldest_first(table: memoryview, live: dict[bytes, int]) -> list[Chunk]:
    """Build the `Chunk` objects for the records in `live`, least recently used first. Empties `live`.

    Each chunk inherits the last-use time of its most recently used descendant, so a prefix is evicted after them.
    """
    numbers = array("q", live.values())
    wall = time.time()
    now = time.monotonic()
    ages = array("d", (max(0.0, wall - record_at(table, number).used_s) for number in numbers))

    # Intern equal values: each duplicate object would cost 32 to 80 bytes per chunk.
    ids = _Interned[bytes]()
    sizes = _Interned[int]()
    times = _Interned[float]()

    chunks: list[Chunk] = []
    for index in np.argsort(ages, kind="stable"):
        key = record_at(table, numbers[index]).key
        used_s = times[now - ages[index]]

        line = []
        while (number := live.pop(key, None)) is not None:
            record = record_at(table, number)
            chunk = Chunk(
                ids[key],
                ids[record.space_id],
                record.offset,
                sizes[record.size_bytes],
                record.checksum,
                ids[record.parent],
                made_s=times[record.made_s],
                used_s=used_s,
                record=number,
            )
            line.append(chunk)
            key = record.parent
        chunks += reversed(line)

    chunks.reverse()
    return chunks


def _to_erase(table: memoryview, dead: array[int], extents: ExtentAllocator) -> Iterator[Range]:
    """The range to erase for each dead record, clipped to free space because a live chunk may have reused it."""
    holes = extents.holes() if dead else []  # ascending, since they were just restored
    for number in dead:
        record = record_at(table, number)
        index = bisect.bisect(holes, (record.offset + 1,))
        if not index or record.offset % EXTENT_ALIGNMENT_BYTES:
            yield record.offset, 0, number
            continue

        hole_start, hole_bytes = holes[index - 1]
        yield record.offset, min(record.size_bytes, hole_start + hole_bytes - record.offset), number


def records_of(contents: Contents, chunks: Sequence[Chunk]) -> Iterator[tuple[bytes, Record]]:
    """The key and the record of each of these chunks."""
    return ((chunk.key, record_at(contents.table, chunk.record)) for chunk in chunks)
