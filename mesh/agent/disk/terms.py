"""Converts between the node's `RetentionTable` (pins, TTLs, hints, labels) and the disk records that persist it.

Records have wall-clock times, and the table has monotonic ones. Runs on the agent's event loop.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable

from kvmesh.agent.disk.record import Record
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.retention import Keep, RetentionTable
from kvmesh.keys.label_sets import mark_in, pack_labels, unpack_labels, with_mark, without_mark


def record_of(chunk: Chunk, table: RetentionTable) -> Record:
    """Build the record of an on-disk chunk from its last use and its current retention state."""
    wall = time.time()
    now = time.monotonic()
    key = chunk.key
    keep = table.kept.get(key)
    labels = table.labels.sets.get(key, 0)

    return Record(
        key,
        chunk.parent,
        chunk.space_id,
        chunk.offset,
        chunk.size_bytes,
        chunk.checksum,
        used_s=max(0.0, wall - (now - chunk.used_s)),
        expires_s=wall + table.expiring[key] - now if key in table.expiring else 0.0,
        is_pinned=int(chunk.pinned),
        kept_until_s=0.0 if keep is None else wall + keep.until_s - now,
        made_s=chunk.made_s,
        flags=mark_in(labels) << 1 | (keep is not None and keep.until_used),
        labels=pack_labels(without_mark(labels)),
    )


def restore_terms(
    records: Iterable[tuple[bytes, Record]], table: RetentionTable, unpinned: Collection[bytes]
) -> list[bytes]:
    """Merge a disk's records, each with its key, into `table`, which may have changed while the disk was loading. Call
    it before the disk counts as holding the chunks. Returns the keys whose records are then out of date."""
    now = time.monotonic()
    wall = time.time()
    labels = table.labels.sets

    outdated = []
    for key, record in records:
        has_changed = key in table.pinned or key in table.kept or key in table.expiring or key in labels
        is_unpinned = key in unpinned
        is_kept = record.kept_until_s > wall and not is_unpinned
        # Even if the clock was set back, no more time remains than when the chunk was stored or last used.
        shift_s = now - max(wall, record.used_s, record.made_s)

        if record.is_pinned or record.expires_s or key in table.expiring:
            expires_s = None
            if record.expires_s:
                expires_s = shift_s + max(record.expires_s, record.kept_until_s if is_kept else 0.0)
            table.begin(key, pinned=bool(record.is_pinned) and not is_unpinned, expires_s=expires_s)

        if is_kept:
            keep = Keep(shift_s + record.kept_until_s, bool(record.flags & 1))
            table.kept[key] = table.kept[key].merged(keep) if key in table.kept else keep

        saved_labels = unpack_labels(record.labels)
        if mark := record.flags >> 1:
            saved_labels = with_mark(saved_labels, mark)
        if saved_labels:
            labels[key] = labels[key] | saved_labels if key in labels else saved_labels

        if has_changed or is_unpinned or (record.expires_s and key not in table.expiring):
            outdated.append(key)
    return outdated
