"""Fits the chunks of a disk into a smaller ``--disk`` size. Runs in the disk's writer thread, while it is loaded."""

from __future__ import annotations

import logging
import time

from kvmesh.agent.disk.record import Record, pack
from kvmesh.agent.disk.volume import Volume, aligned_buffer
from kvmesh.agent.store.extents import ExtentAllocator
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
