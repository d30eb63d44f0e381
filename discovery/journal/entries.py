"""Checks a batch of journal entries from a peer, and writes it into the peer's replica.

No clock, no I/O. Only `kvmesh.discovery.journal.follower` uses this module.
"""

from __future__ import annotations

import itertools
import operator
from collections import defaultdict
from collections.abc import Iterable

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.journal.map import JournalReplica
from kvmesh.discovery.journal.snapshot import Snapshot
from kvmesh.discovery.messages import Entries
from kvmesh.discovery.packing import ADMIT, DESCRIBE, EVICT, EntryHeader, unpack

_ENTRY_KINDS = frozenset({ADMIT, EVICT, DESCRIBE})


def apply_entries(batch: Entries, head_seq: int, replica: JournalReplica, snapshot: Snapshot | None) -> int:
    """Apply a batch of journal entries to `replica`, skipping those that a page of `snapshot` already reflects.

    Returns the number of entries in the batch. Raises `ProtocolError` for an invalid batch, before writing anything.
    """
    headers, index, keys = unpack(batch.packed, _ENTRY_KINDS)
    if keys and (batch.first_seq != replica.seq + 1 or replica.seq + len(keys) > head_seq):
        raise ProtocolError("the response has journal entries that were not requested")
    if sum(headers[number].kind == DESCRIBE for number in index) != len(batch.descriptions):
        raise ProtocolError("the number of descriptions differs from the number of DESCRIBE entries")

    entry_headers = [headers[number] for number in index]
    descriptions = iter(batch.descriptions)
    changes = []
    for seq, (header, key) in enumerate(zip(entry_headers, keys, strict=True), replica.seq + 1):
        if header.kind == DESCRIBE:
            replica.descriptions.set(header.namespace_id, next(descriptions))
        elif snapshot is None or not snapshot.includes(key, seq):
            changes.append((header, key))
    replica.seq += len(keys)

    if len(changes) <= replica.room:
        _write(replica, changes)
    else:
        # The index is nearly full: keep the order, so that evictions make room for the admissions after them.
        for _, run in itertools.groupby(changes, key=operator.itemgetter(0)):
            _write(replica, run)
    return len(keys)


def _write(replica: JournalReplica, changes: Iterable[tuple[EntryHeader, bytes]]) -> None:
    """Apply `changes` in batches: all admissions first, then the evictions of chunks that were not readmitted later.

    The result equals that of applying them in order. But batching takes one call per distinct entry header, whereas a
    full node alternates evictions and admissions, which would take two calls per put.
    """
    admitted: defaultdict[EntryHeader, list[bytes]] = defaultdict(list)
    evicted: defaultdict[int, dict[bytes, None]] = defaultdict(dict)
    for header, key in changes:
        if header.kind == ADMIT:
            admitted[header].append(key)
            evicted[header.tiers].pop(key, None)
        else:
            evicted[header.tiers][key] = None

    for header, keys in admitted.items():
        replica.admit(keys, header.namespace_id, header.size_bytes, header.tiers)
    for tiers, evicted_keys in evicted.items():
        if evicted_keys:
            replica.evict(evicted_keys, tiers)
