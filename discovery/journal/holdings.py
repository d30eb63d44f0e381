"""The set of chunks that one node holds, stored in a `ChunkIndex`.

The set has an overall fingerprint (checksum), and one for each of 256 buckets, selected by the first byte of the key.

A journal keeps its node's chunks in a `Holdings` with a private index. The map keeps one for each replica, all in one
shared index. So both compute the fingerprint in the same way. Two sets are equal when fingerprint and count are equal.

    fingerprint = xor over all (key, tier) of XXH3-64(key, seed=bit of the tier)   (order-independent)

XOR is its own inverse, so the same operation adds and removes a copy. A chunk may have a copy on several tiers, and the
node holds the chunk until its last copy is evicted. This module reads no clock, does no I/O, and is not thread-safe.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import xxhash

from kvmesh.discovery.journal.index import ChunkIndex, HolderMasks, Run
from kvmesh.discovery.journal.tally import Record, Tally
from kvmesh.discovery.limits import JOURNAL_BUCKETS
from kvmesh.discovery.packing import ALL_TIERS, SHARED_TIERS, TIERS

_TIER_BITS_IN: Final = [
    tuple(1 << bit for bit in range(len(TIERS)) if mask >> bit & 1) for mask in range(ALL_TIERS + 1)
]
_hash = xxhash.xxh3_64_intdigest


class Holdings:
    """The chunks that the node `name` holds: a per-node view of `index`, which other nodes may share."""

    def __init__(self, name: str = "", index: ChunkIndex | None = None) -> None:
        self._name = name
        self._index = index or ChunkIndex()
        self._node = self._index.join(name)
        self._fingerprints = [0] * JOURNAL_BUCKETS
        self.tally = Tally()
        self._chunks = 0
        self.count = 0
        """The number of copies: a chunk on two tiers counts twice."""
        self.fingerprint = 0
        """The 64-bit fingerprint of all copies."""

    def __len__(self) -> int:
        return self._chunks

    def __contains__(self, key: bytes) -> bool:
        copies = self._index.buckets[key[0]].get(key)
        return copies is not None and copies.nodes & self._node > 0

    def fingerprints(self) -> bytes:
        """The fingerprints of the 256 buckets, 8 bytes each, little-endian."""
        return struct.pack(f"<{JOURNAL_BUCKETS}Q", *self._fingerprints)

    def differing(self, fingerprints: bytes) -> bytes:
        """The numbers of the buckets, one byte each, whose fingerprints differ from a peer's packed `fingerprints`."""
        theirs = struct.unpack(f"<{JOURNAL_BUCKETS}Q", fingerprints)
        return bytes(number for number, ours in enumerate(self._fingerprints) if ours != theirs[number])

    def get(self, key: bytes) -> Record | None:
        """The namespace, size and tiers of the chunk `key` on this node; None if the node does not hold it."""
        copies = self._index.buckets[key[0]].get(key)
        return None if copies is None else self._record(copies)

    def on_tier(self, keys: Iterable[bytes], tier_bit: int) -> list[bytes]:
        """The keys among `keys` that have a copy on this tier."""
        buckets = self._index.buckets
        held_keys = []
        for key in keys:
            copies = buckets[key[0]].get(key)
            if copies is not None and copies.tiers(self._node) & tier_bit:
                held_keys.append(key)
        return held_keys

    def bucket(self, number: int) -> dict[bytes, Record]:
        """The chunks whose key starts with the byte `number`."""
        if not self._fingerprints[number]:
            return {}

        bucket = self._index.buckets[number]
        records = {copies: self._record(copies) for copies in set(bucket.values())}  # once per distinct index entry
        return {key: record for key, copies in bucket.items() if (record := records[copies]) is not None}

    def keys_in(self, number: int) -> list[bytes]:
        """The keys that start with the byte `number`."""
        if not self._fingerprints[number]:
            return []

        node = self._node
        bucket = self._index.buckets[number]
        return [key for key, (_, _, gpu, ram, disk) in bucket.items() if (gpu | ram | disk) & node]

    def items(self) -> Iterator[tuple[bytes, Record]]:
        """The key and record of every chunk."""
        for number in range(JOURNAL_BUCKETS):
            yield from self.bucket(number).items()

    def shares(self, key: bytes) -> bool:
        """Whether there is a copy of `key` that other nodes can read."""
        record = self.get(key)
        return record is not None and record.tiers & SHARED_TIERS > 0

    def runs(self, keys: Sequence[bytes], start: int, *, in_gpu: bool) -> list[Run]:
        """The consecutive chunks that this node holds from ``keys[start]`` on: see `ChunkIndex.runs`. Valid only if the
        index is private to this node."""
        return self._index.runs(keys, start, (), in_gpu=in_gpu)

    def admit(self, keys: Iterable[bytes], namespace_id: bytes, size_bytes: int, tiers: int) -> int:
        """Add a copy of each key on each tier in the bitmask `tiers`. Returns how many copies are new."""
        return self._change(keys, HolderMasks(namespace_id, size_bytes, 0, 0, 0), tiers, 0)

    def evict(self, keys: Iterable[bytes], tiers: int, *, is_time_known: bool = True) -> int:
        """Remove each key's copies from the tiers in the bitmask `tiers`. Returns how many copies were removed.

        `is_time_known` is False while a follower catches up: the node evicted them earlier, at an unknown time.
        """
        return self._change(keys, None, 0, tiers, is_time_known=is_time_known)

    def log_departures(self, peers: ChunkIndex) -> None:
        """Record chunks that lose their last copy in the log of `peers`, the index of the other nodes. Valid only if
        this node's index is private to it."""
        self._index.departures = peers.departures
        self._index.others = peers
        peers.others = self._index

    def close(self) -> None:
        """Remove the node from the index. Do not use this object afterwards."""
        self._index.leave(self._node, self._chunks)
        self.tally.rank_in(None)

    def _record(self, copies: HolderMasks) -> Record | None:
        tiers = copies.tiers(self._node)
        return Record(copies.namespace_id, copies.size_bytes, tiers) if tiers else None

    def _change(
        self,
        keys: Iterable[bytes],
        fresh: HolderMasks | None,
        added_tiers: int,
        removed_tiers: int,
        *,
        is_time_known: bool = True,
    ) -> int:
        """Add copies on `added_tiers` and remove those on `removed_tiers` (masks). Returns how many copies changed.

        `fresh` is the initial index entry for a chunk that no node holds yet. This is a hot path, so it is kept in one
        function. Most chunks of a prompt share one interned index entry, so the new entry is computed only once for
        each group of consecutive keys with the same old entry.
        """
        index = self._index
        node = self._node
        fingerprints = self._fingerprints
        fingerprint_change = changed = 0
        lost: defaultdict[HolderMasks, list[bytes]] = defaultdict(list)

        # For the current group of keys: the old and new index entry, and this node's old and new `Record`.
        group_entry = new = before = after = None
        group_chunks = 0
        changed_bits: tuple[int, ...] = ()
        lost_keys: list[bytes] | None = None  # set if the group loses its last copy that others can read

        for number, key in enumerate(keys):
            bucket_number = key[0]
            bucket = index.buckets[bucket_number]
            old = bucket.get(key)

            if old is not group_entry or not number:
                self._recount(before, after, group_chunks)
                group_entry = old
                group_chunks = 0
                base = old if old is not None and index.has_holder(old) else fresh
                old_tiers = 0 if old is None or base is None else old.tiers(node)
                new_tiers = (old_tiers | added_tiers) & ~removed_tiers
                changed_bits = _TIER_BITS_IN[old_tiers ^ new_tiers]
                if changed_bits:
                    assert base is not None
                    new = index.altered(base, node, new_tiers)
                    before = Record(base.namespace_id, base.size_bytes, old_tiers)
                    after = Record(base.namespace_id, base.size_bytes, new_tiers)
                    stays_shared = new is not None and new.shared
                    lost_keys = None if old is None or not old.shared or stays_shared else lost[old]
            if not changed_bits:
                continue

            if new is None:
                del bucket[key]
            else:
                bucket[key] = new
            if lost_keys is not None:
                lost_keys.append(key)

            for bit in changed_bits:
                copy_hash = _hash(key, bit)
                fingerprints[bucket_number] ^= copy_hash
                fingerprint_change ^= copy_hash
            group_chunks += 1
            changed += len(changed_bits)

        self._recount(before, after, group_chunks)
        if lost:
            index.log_lost(lost, node, self._name, is_time_known=is_time_known)
        index.sweep(changed)
        self.fingerprint ^= fingerprint_change
        self.count += changed if added_tiers else -changed
        return changed

    def _recount(self, before: Record | None, after: Record | None, times: int) -> None:
        """Move `times` chunks in the totals from the record `before` to the record `after`. A record without tiers
        means that the node has no copy."""
        if not times or before is None or after is None:
            return

        added_chunks = 0
        if after.tiers and not before.tiers:
            added_chunks = times
        elif before.tiers and not after.tiers:
            added_chunks = -times
        self._chunks += added_chunks
        self._index.entries += added_chunks

        if after.tiers:
            self.tally.count(after, times)
        if before.tiers:
            self.tally.count(before, -times)
