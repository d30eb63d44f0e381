"""The journal: a node's numbered log of the chunks that it admitted and evicted, and the chunks that it holds.

An entry is one change of one copy (a key on a tier). Entries are numbered by seq, from 1 at each start of the node (its
epoch). The newest ones are in a ring of fixed size. A follower that requests older ones compares fingerprints instead.
Admitting a copy that is already held, or evicting one that is not, is a no-op and adds no entry.

`kvmesh.discovery.journal.publisher` answers the followers. This module reads no clock and does no I/O. It is not
thread-safe: use it only on the event loop that owns the chunk store.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, ItemsView, Mapping, Sequence
from typing import Final

import xxhash

from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.journal.holdings import Holdings
from kvmesh.discovery.journal.tally import Record
from kvmesh.discovery.limits import DESCRIPTION_BYTES_MAX, DESCRIPTIONS_MAX, NAMESPACE_ID_BYTES
from kvmesh.discovery.packing import (
    ADMIT,
    DESCRIBE,
    EVICT,
    NO_KEY,
    NO_NAMESPACE,
    SHARED_TIERS,
    TIER_BITS,
    Entry,
    EntryHeader,
)
from kvmesh.transport.limits import KEY_BYTES

JOURNAL_RING_ENTRIES: Final = 65_536


class Journal:
    """The numbered log of the chunks that the node `name` has admitted and evicted since it started.

    `epoch` identifies this start of the node, and must be larger than that of any earlier start.
    """

    def __init__(self, name: str, epoch: int, *, ring_entries: int = JOURNAL_RING_ENTRIES) -> None:
        assert epoch > 0
        assert ring_entries > 0
        self.name = name
        self.epoch = epoch
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run after each entry, on the same thread."""

        self._node_id = node_id(name)
        self._ring: list[Entry] = []
        """Entry `seq` is at ``(seq - 1) % ring_entries``: a list, since a deque is slow to read in its middle."""
        self._ring_entries = ring_entries

        self.seq = 0
        """The sequence number of the newest entry. This field and the three below are read-only outside this class."""
        self.admitted_seq = 0
        """The sequence number of the newest entry that is not an eviction."""
        self.holdings = Holdings(name)
        self.descriptions = DescriptionTable()

    @property
    def head(self) -> Head:
        """The journal's current digest, against which peers check their replicas."""
        return Head(self._node_id, self.epoch, self.seq, self.holdings.count, self.holdings.fingerprint)

    def admit(self, key: bytes, namespace_id: bytes, size_bytes: int, tier: str) -> bool:
        """Record a copy of `key` on `tier` ("gpu", "ram" or "disk"). False if it was there already.

        `namespace_id` has 16 bytes; a chunk keeps that of its first copy. `size_bytes` is the size of the chunk, the
        same on each tier.
        """
        return self.admit_all((key,), namespace_id, size_bytes, tier) > 0

    def admit_all(self, keys: Sequence[bytes], namespace_id: bytes, size_bytes: int, tier: str) -> int:
        """`admit` for many distinct keys, faster than one by one. Returns how many copies are new."""
        assert len(namespace_id) == NAMESPACE_ID_BYTES
        bit = TIER_BITS[tier]

        new_keys = []
        for key in keys:
            assert len(key) == KEY_BYTES
            held = self.holdings.get(key)
            assert held is None or held.size_bytes == size_bytes, "a key must always have the same size"
            if held is None or not held.tiers & bit:
                new_keys.append(key)

        self.holdings.admit(new_keys, namespace_id, size_bytes, bit)
        header = EntryHeader(ADMIT, bit, namespace_id, size_bytes)
        for key in new_keys:
            self._append(Entry(header, key))
        return len(new_keys)

    def evict(self, key: bytes, tier: str) -> bool:
        """Record that the copy of `key` on `tier` is gone; copies on other tiers stay. False if there was none."""
        return self.evict_all((key,), tier) > 0

    def evict_all(self, keys: Sequence[bytes], tier: str) -> int:
        """`evict` for many distinct keys, faster than one by one. Returns how many had a copy."""
        bit = TIER_BITS[tier]
        held = self.holdings.on_tier(keys, bit)
        self.holdings.evict(held, bit)

        header = EntryHeader(EVICT, bit, NO_NAMESPACE, 0)
        for key in held:
            self._append(Entry(header, key))
        return len(held)

    def describe(self, namespace_id: bytes, description: bytes) -> bool:
        """Publish a namespace's description, at most 2 KiB of JSON. An empty description removes the current one.

        Returns False if nothing changes, or if `DESCRIPTIONS_MAX` namespaces are already described. Engines with the
        same tensor-parallel size can share chunks even without a description.
        """
        if not self.descriptions.set(namespace_id, description):
            return False
        self._append(Entry(EntryHeader(DESCRIBE, 0, namespace_id, 0), NO_KEY, description))
        return True

    def reaches(self, seq: int) -> bool:
        """Whether the entry after `seq` is still in the ring, or is the next one."""
        return self.seq - len(self._ring) <= seq <= self.seq

    def since(self, seq: int, limit: int) -> list[Entry]:
        """The entries after `seq`, oldest first, at most `limit`. Requires ``reaches(seq)``."""
        assert self.reaches(seq)
        count = min(limit, self.seq - seq)
        start = seq % self._ring_entries
        entries = self._ring[start : start + count]
        return entries + self._ring[: count - len(entries)]

    def evicted_since(self, seq: int) -> list[bytes] | None:
        """The keys that were evicted from RAM or disk after the entry `seq`, and that peers can no longer fetch from
        this node. None if the ring buffer does not go back to `seq`."""
        if not self.reaches(seq):
            return None

        evicted_keys = dict.fromkeys(
            entry.key
            for entry in self.since(seq, self.seq - seq)
            if entry.header.kind == EVICT and entry.header.tiers & SHARED_TIERS
        )
        return [key for key in evicted_keys if not self.holdings.shares(key)]

    def bucket(self, number: int) -> Mapping[bytes, Record]:
        """The chunks whose key starts with the byte `number`."""
        return self.holdings.bucket(number)

    def fingerprints(self) -> bytes:
        """The fingerprints of the 256 buckets, 8 bytes each, little-endian."""
        return self.holdings.fingerprints()

    def _append(self, entry: Entry) -> None:
        index = self.seq % self._ring_entries
        if index == len(self._ring):
            self._ring.append(entry)
        else:
            self._ring[index] = entry

        self.seq += 1
        if entry.header.kind != EVICT:
            self.admitted_seq = self.seq
        for callback in self.on_change:
            callback()


class DescriptionTable:
    """Namespace id → description, with a fingerprint like that of `Holdings`. At most `DESCRIPTIONS_MAX`."""

    def __init__(self) -> None:
        self._texts: dict[bytes, bytes] = {}
        self._order: list[bytes] = []
        self.fingerprint = 0

    def __len__(self) -> int:
        return len(self._texts)

    def get(self, namespace_id: bytes) -> bytes | None:
        """The description of a namespace, or None."""
        return self._texts.get(namespace_id)

    def items(self) -> ItemsView[bytes, bytes]:
        """Each namespace id with its description."""
        return self._texts.items()

    def set(self, namespace_id: bytes, text: bytes) -> bool:
        """Record a description; an empty one removes it. False if it is unchanged or too long, or the table is full."""
        old = self._texts.get(namespace_id)
        if not text:
            if old is not None:
                self.fingerprint ^= xxhash.xxh3_64_intdigest(namespace_id + old)
                del self._texts[namespace_id]
                del self._order[bisect.bisect_left(self._order, namespace_id)]
            return old is not None

        full = old is None and len(self._texts) >= DESCRIPTIONS_MAX
        if old == text or full or len(text) > DESCRIPTION_BYTES_MAX or len(namespace_id) != NAMESPACE_ID_BYTES:
            return False

        if old is None:
            bisect.insort(self._order, namespace_id)
        else:
            self.fingerprint ^= xxhash.xxh3_64_intdigest(namespace_id + old)
        self.fingerprint ^= xxhash.xxh3_64_intdigest(namespace_id + text)
        self._texts[namespace_id] = text
        return True

    def past(self, after: bytes) -> list[bytes]:
        """The namespace ids larger than `after`, ascending."""
        return self._order[bisect.bisect_right(self._order, after) :]
