"""Which nodes hold each chunk: one entry a chunk, however many nodes hold it.

An entry has a mask of nodes for each tier. Chunks with equal entries share one object, as most chunks of a chain do.
Each node has one bit. When a node leaves, its bit no longer counts, so the node is out of the index at once. Later
writes remove the bit from the entries, in about as much time as they take themselves.

Plain data: no clock, no I/O, one thread. Each `Holdings` writes the bit of its own node.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from kvmesh.discovery.journal.departures import Departure, DepartureCause, DepartureLog
from kvmesh.discovery.limits import JOURNAL_BUCKETS
from kvmesh.discovery.packing import TIERS

_EQUAL_MAX: Final = 1 << 16
"""Entries that are remembered, so that equal ones share an object. Beyond it all are forgotten, which costs memory."""
_SWEPT_PER_CALL: Final = 256
_SWEPT_PER_COPY: Final = 8
"""Entries that a sweep may look at, for each write and for each copy that it changes."""


class Run(msgspec.Struct, frozen=True):
    """The chunks from the start of a chain that one node holds."""

    node: str
    run_chunks: int
    tier: str
    """The slowest tier that the run needs: each of its chunks is on this tier or a faster one."""
    size_bytes: int
    fast_chunks: int = 0
    """If `tier` is "disk": how many of its chunks are on a faster tier. Memory evicts a chain from its end, so cost
    models take these to be the first ones."""

    @property
    def disk_chunks(self) -> int:
        """How many of its chunks are on disk only."""
        return max(self.run_chunks - self.fast_chunks, 0) if self.tier == "disk" else 0


class HolderMasks(NamedTuple):
    """A chunk, and the nodes that hold it on each tier, as masks with one bit a node."""

    namespace_id: bytes
    size_bytes: int
    gpu: int
    ram: int
    disk: int

    def tiers(self, node: int) -> int:
        """The tiers on which the node (a bit) holds it, as a mask."""
        return (self.gpu & node > 0) | (self.ram & node > 0) << 1 | (self.disk & node > 0) << 2

    @property
    def nodes(self) -> int:
        """The nodes that hold it on any tier."""
        return self.gpu | self.ram | self.disk

    @property
    def shared(self) -> int:
        """The nodes from which others can read it."""
        return self.ram | self.disk


class ChunkIndex:
    """The copies that some nodes hold."""

    def __init__(self) -> None:
        self.buckets: list[dict[bytes, HolderMasks]] = [{} for _ in range(JOURNAL_BUCKETS)]
        self.entries = 0
        """Chunks, each counted once for each node that holds it."""
        self.departures: DepartureLog | None = None
        """Gets each chunk of which no copy is left that others can read."""
        self._equal: dict[HolderMasks, HolderMasks] = {}
        self._names: dict[int, str] = {}
        self._nodes = 0
        """Bits that count: those in `_names`."""
        self._gone = 0
        """Bits of nodes that left. They are being removed from the entries, bucket by bucket."""
        self._next = 0
        """The bucket that comes next."""
        self._credit = 0
        """Entries that the sweep may look at."""
        self._gone_later = 0
        """Bits of nodes that left since then. The next pass removes them."""
        self._former: dict[int, Departure] = {}
        """Which node had each of these bits, and when it left."""

    def join(self, name: str) -> int:
        """The bit of a new node: the lowest free one."""
        taken = self._nodes | self._gone | self._gone_later
        bit = ~taken & (taken + 1)
        self._nodes |= bit
        self._names[bit] = name
        return bit

    def leave(self, node: int, chunks: int) -> None:
        """The node is gone, and held so many chunks. If it held none, its bit is free at once."""
        self._nodes &= ~node
        self.entries -= chunks
        name = self._names.pop(node)
        if chunks:
            self._gone_later |= node
            if self.departures is not None:
                self._former[node] = Departure(name, DepartureCause.WITH_NODE, self.departures.clock())

    def counts(self, copies: HolderMasks) -> bool:
        """Whether a node that has not left holds one."""
        return copies.nodes & self._nodes > 0

    def holders(self, key: bytes) -> list[str]:
        """The nodes that hold `key`."""
        copies = self.buckets[key[0]].get(key)
        return [] if copies is None else [self._names[bit] for bit in _bits(copies.nodes & self._nodes)]

    def memory_mask(self, key: bytes) -> int:
        """The bits of the nodes that have `key` in memory."""
        copies = self.buckets[key[0]].get(key)
        return 0 if copies is None else copies.ram & self._nodes

    def departure(self, key: bytes) -> Departure | None:
        """The end of the last copy of `key` that others could read; None when no such end is known."""
        copies = self.buckets[key[0]].get(key)
        former = None if copies is None else self._former_holder(copies)  # its bit is not removed yet
        return former if former is not None or self.departures is None else self.departures.find(key)

    def log_lost(
        self,
        chunks: Mapping[HolderMasks, Sequence[bytes]],
        node: int = 0,
        name: str = "",
        *,
        is_time_known: bool = True,
    ) -> None:
        """No copy of these chunks is left that others can read: log how the last one went.

        `chunks` groups the keys by their former entries. If `node` (a bit) had a copy, the node `name` has evicted it.
        Otherwise the copy went with the last holder that left.
        """
        if self.departures is None:
            return
        for copies, keys in chunks.items():
            former = self._former_holder(copies)
            if copies.shared & node:
                self.departures.add(keys, name, DepartureCause.EVICTED, is_time_known=is_time_known)
            elif former is not None:
                self.departures.add(keys, *former)

    def _former_holder(self, copies: HolderMasks) -> Departure | None:
        """The last one to leave of the nodes that left with a copy."""
        left = [self._former[bit] for bit in _bits(copies.shared & ~self._nodes) if bit in self._former]
        return max(left, key=lambda departure: departure.at or 0.0, default=None)

    def sweep(self, written: int) -> None:
        """So many copies were written. Remove the bits of nodes that left from one more bucket, if that is due."""
        if not self._gone:
            if not self._gone_later:
                return
            self._gone, self._gone_later, self._next = self._gone_later, 0, 0
        gone, bucket = self._gone, self.buckets[self._next]
        self._credit += _SWEPT_PER_CALL + _SWEPT_PER_COPY * written
        if self._credit < len(bucket):
            return
        self._credit = 0
        stale = [(key, old) for key, old in bucket.items() if old.nodes & gone]
        lost: defaultdict[HolderMasks, list[bytes]] = defaultdict(list)
        for key, old in stale:
            new = self.altered(old, 0, 0)
            if new is None:
                del bucket[key]
            else:
                bucket[key] = new
            if old.shared and (new is None or not new.shared):
                lost[old].append(key)
        self.log_lost(lost)
        self._next += 1
        if self._next == len(self.buckets):
            self._former = {bit: former for bit, former in self._former.items() if not bit & gone}
            self._gone = 0

    def altered(self, old: HolderMasks, node: int, tiers: int) -> HolderMasks | None:
        """`old`, but with the node's copies on exactly these tiers. None when no node is left."""
        others = self._nodes & ~node
        gpu, ram, disk = (mask & others | node * (tiers >> bit & 1) for bit, mask in enumerate(old[2:]))
        if not gpu | ram | disk:
            return None
        if len(self._equal) >= _EQUAL_MAX:
            self._equal.clear()
        new = HolderMasks(old.namespace_id, old.size_bytes, gpu, ram, disk)
        return self._equal.setdefault(new, new)

    def runs(self, keys: Sequence[bytes], start: int, exclude: Collection[str], *, in_gpu: bool = True) -> list[Run]:
        """The run from ``keys[start]`` on of each node that holds this key and is not in `exclude`, in no order.
        Without `in_gpu` only copies that other nodes can read count."""
        buckets, nodes = self.buckets, self._nodes
        for bit, name in self._names.items() if exclude else ():
            if name in exclude:
                nodes &= ~bit
        if not nodes:
            return []
        found: list[Run] = []
        chunks = size_bytes = each = on_ram = disk_only = 0
        on_disk: dict[int, int] = {}  # nodes → chunks that just these have on disk only
        seen = None
        # Callers move along a chain by `start`, so this must not pass over all keys before it, as islice would.
        for key in map(keys.__getitem__, range(start, len(keys))) if start else keys:
            copies = buckets[key[0]].get(key)
            if copies is None:
                break
            if copies is not seen:  # most chunks of a chain share their entry
                seen = copies
                _, each, gpu, ram, disk = copies
                if not in_gpu:
                    gpu = 0
                left = nodes & (gpu | ram | disk)
                if left != nodes:
                    found += self._ended(nodes ^ left, chunks, size_bytes, on_ram, on_disk)
                    if not left:
                        return found
                    nodes = left
                on_ram |= ram & ~gpu
                disk_only = disk & ~(gpu | ram)
            if disk_only:
                on_disk[disk_only] = on_disk.get(disk_only, 0) + 1
            chunks += 1
            size_bytes += each
        found += self._ended(nodes, chunks, size_bytes, on_ram, on_disk)
        return found

    def _ended(self, nodes: int, chunks: int, size_bytes: int, on_ram: int, on_disk: dict[int, int]) -> Iterator[Run]:
        for bit in _bits(nodes) if chunks else ():
            slow = sum(count for mask, count in on_disk.items() if mask & bit) if on_disk else 0
            tier = TIERS[2 if slow else 1 if on_ram & bit else 0]
            yield Run(self._names[bit], chunks, tier, size_bytes, chunks - slow if slow else 0)


def _bits(mask: int) -> Iterator[int]:
    while mask:
        bit = mask & -mask
        mask ^= bit
        yield bit
