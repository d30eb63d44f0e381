"""Translates between a disk's records and the node's `RetentionTable`, whose saved copy they are.

Records have wall-clock times, and the table has monotonic ones. Runs on the agent's loop.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable

from kvmesh.disk.record import Record
from kvmesh.store.chunk import Chunk
from kvmesh.store.label_table import pack_labels, unpack_labels
from kvmesh.store.retention import Keep, RetentionTable


def record_of(chunk: Chunk, table: RetentionTable) -> Record:
    """The record of a chunk on disk, as of now."""
    wall, now, key = time.time(), time.monotonic(), chunk.key
    keep = table.kept.get(key)
    return Record(
        key,
        chunk.parent,
        chunk.space_id,
        chunk.offset,
        chunk.size_bytes,
        chunk.checksum,
        used_s=wall,
        expires_s=wall + table.expiring[key] - now if key in table.expiring else 0.0,
        is_pinned=int(chunk.pinned),
        kept_until_s=0.0 if keep is None else wall + keep.until_s - now,
        made_s=chunk.made_s,
        is_kept_until_used=int(keep is not None and keep.until_used),
        labels=pack_labels(table.labels.sets.get(key, 0)),
    )


def restore_terms(records: Iterable[Record], table: RetentionTable, unpinned: Collection[bytes]) -> list[bytes]:
    """Merge a disk's records into `table`, which may have changed while the disk was loading. Call it before the disk
    counts as holding the chunks. Returns the keys whose records are then out of date."""
    now, wall, labels, changed = time.monotonic(), time.time(), table.labels.sets, []
    for one in records:
        key = one.key
        # Even if the clock was set back, no more time remains than when the record was written.
        shift_s = now - max(wall, one.used_s)
        is_kept = one.kept_until_s > wall and key not in unpinned
        is_stale = key in table.pinned or key in table.kept or key in table.expiring or key in labels or key in unpinned
        if one.is_pinned or one.expires_s or key in table.expiring:
            expires_s = shift_s + max(one.expires_s, one.kept_until_s * is_kept) if one.expires_s else None
            table.begin(key, pinned=bool(one.is_pinned) and key not in unpinned, expires_s=expires_s)
        if is_kept:
            keep = Keep(shift_s + one.kept_until_s, bool(one.is_kept_until_used))
            table.kept[key] = table.kept.get(key, keep).merged(keep)
        if own := unpack_labels(one.labels):
            labels[key] = labels.get(key, 0) | own
        if is_stale or (one.expires_s and key not in table.expiring):
            changed.append(key)
    return changed
