"""Loads a disk: validates its records, and fits them into its configured size. Runs in the disk's writer thread."""

from __future__ import annotations

import bisect
import logging
import mmap
import time
from collections.abc import Iterator
from typing import NamedTuple

from kvmesh.disk.record import RECORD_BYTES, Record, pack, unpack_all
from kvmesh.disk.volume import Volume
from kvmesh.limits import EXTENT_ALIGNMENT_BYTES
from kvmesh.store.chunk import Chunk
from kvmesh.store.extents import ExtentAllocator, page_aligned
from kvmesh.store.label_table import unpack_labels
from kvmesh.store.store import Store

log = logging.getLogger(__name__)


class Contents(NamedTuple):
    """The valid records by their numbers, in the order of their offsets, and the length of their table."""

    live: dict[int, Record]
    dead: dict[int, Record]
    """Deleted or expired: their bytes are still to be erased."""
    table_length: int


class Tables(NamedTuple):
    """What a disk keeps of its records. With a million of them, making this would stall the loop for seconds."""

    numbers: dict[bytes, int]
    """The number of each chunk's record."""
    free: list[int]
    """The numbers that no record has, in order."""
    with_terms: list[Record]
    """The records with a pin, a retention hint, a TTL or a label, the most recently used first."""


def load(volume: Volume) -> Contents:
    """Read the records, and give the disk its size. Raises `SettingsError`."""
    table, old_bytes = volume.load()
    found, wall = dict(unpack_all(table)), time.time()
    dead = {number: one for number, one in found.items() if 0 < one.expires_s <= wall}
    live: dict[int, Record] = {}
    keys: set[bytes] = set()
    end = 0
    for number, one in sorted(found.items(), key=lambda each: (each[1].offset, -each[1].used_s)):
        is_misplaced = one.offset < end or one.offset % EXTENT_ALIGNMENT_BYTES or _end(one) > old_bytes
        if not (is_misplaced or number in dead or not one.size_bytes or one.key in keys):
            live[number], end = one, _end(one)
            keys.add(one.key)
    with volume.explained():
        # Clear invalid records: a stale record would point at another chunk's bytes.
        for number in found.keys() - live.keys() - dead.keys():
            volume.clear_record(number)
        if end > volume.size_bytes:
            live = _shrink(volume, live, wall)
        volume.cut()
    return Contents(live, dead, len(table) // RECORD_BYTES)


def restore(index: Store, contents: Contents) -> None:
    """Enter the live records into a new index, in the order and with the times of their last use."""
    records, offset_s = contents.live.values(), time.monotonic() - time.time()
    chunks = [
        Chunk(one.key, one.space_id, one.offset, one.size_bytes, one.checksum, one.parent, made_s=one.made_s)
        for one in records
    ]
    index.restore(chunks, [one.key for one in sorted(records, key=lambda one: -one.used_s)])
    for chunk, one in zip(chunks, records, strict=True):
        chunk.used_s = min(chunk.used_s, one.used_s + offset_s) if chunk.used_s else 0.0  # 0: the order has no clock


def tables_of(index: Store, contents: Contents) -> Tables:
    """`index`: after `restore`."""
    numbers = {one.key: number for number, one in contents.live.items()}
    taken = contents.live.keys() | contents.dead.keys()
    free = [number for number in range(contents.table_length) if number not in taken]

    records = (contents.live[numbers[chunk.key]] for chunk in index.hottest())
    with_terms = [
        one for one in records if one.is_pinned or one.expires_s or one.kept_until_s or unpack_labels(one.labels)
    ]
    return Tables(numbers, free, with_terms)


def to_erase(contents: Contents, extents: ExtentAllocator) -> Iterator[tuple[int, int, int]]:
    """Offset, size and number of each dead record, as far as its range is free: it may be in use again."""
    holes = sorted(extents.holes()) if contents.dead else []
    for number, one in contents.dead.items():
        start, size_bytes = holes[bisect.bisect(holes, (one.offset + 1,)) - 1] if holes else (0, 0)
        is_free = start <= one.offset and not one.offset % EXTENT_ALIGNMENT_BYTES
        yield one.offset, min(one.size_bytes, start + size_bytes - one.offset) if is_free else 0, number


def _shrink(volume: Volume, records: dict[int, Record], wall: float) -> dict[int, Record]:
    """Move pinned, then retained chunks, with their prefixes, from beyond the new size, evicting others as needed."""
    numbers = {one.key: number for number, one in records.items()}
    pinned = [number for number, one in records.items() if one.is_pinned]
    wanted: dict[int, None] = {}
    room_bytes = volume.size_bytes
    for last in (*pinned, *(number for number, one in records.items() if one.kept_until_s > wall)):
        line: dict[int, None] = {}
        at: int | None = last
        while at is not None and at not in wanted and at not in line:
            line[at], at = None, numbers.get(records[at].parent)
        for number in reversed(line):
            if page_aligned(records[number].size_bytes) <= room_bytes:
                room_bytes -= page_aligned(records[number].size_bytes)
                wanted[number] = None
    left = {number: one for number, one in records.items() if _end(one) <= volume.size_bytes}
    extents = ExtentAllocator(volume.size_bytes)
    extents.restore((one.offset, one.size_bytes) for one in left.values())
    spare = sorted(left.keys() - wanted.keys(), key=lambda number: -left[number].used_s)
    for number in [number for number in wanted if number not in left]:
        one = records[number]
        while (offset := extents.allocate(one.size_bytes)) is None and spare:
            volume.clear_record(spare[-1])
            extents.free(left.pop(spare.pop()).offset)
        if offset is not None:
            with mmap.mmap(-1, one.size_bytes) as buffer, memoryview(buffer) as view:
                volume.read(one.offset, view)
                volume.write(offset, view)
            left[number] = one._replace(offset=offset)
            volume.write_record(number, pack(left[number]))
    dropped = [records[number] for number in records.keys() - left.keys()]
    for number in records.keys() - left.keys():
        volume.clear_record(number)
    log.warning(
        "--disk %s is smaller than before: %d of %d chunks were dropped, of which %d were pinned and %d retained",
        volume.path,
        len(dropped),
        len(records),
        sum(one.is_pinned for one in dropped),
        sum(one.kept_until_s > wall for one in dropped),
    )
    return dict(sorted(left.items(), key=lambda each: each[1].offset))


def _end(record: Record) -> int:
    return record.offset + page_aligned(record.size_bytes)
