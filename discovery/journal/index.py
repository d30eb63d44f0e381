"""The index of which nodes hold each chunk: one entry per chunk, however many nodes hold it.

An entry has a bitmask of holders for each tier, with one bit per node. Equal entries are interned, so most chunks of a
prompt share one object. When a node leaves, its bit is masked out of all lookups at once. The bit is then cleared from
the entries by an incremental sweep, which is amortized over later writes and costs about as much time as they do.

This module reads no clock, does no I/O, and is not thread-safe. Each `Holdings` writes the bit of its own node.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from kvmesh.discovery.journal.departures import Departure, DepartureCause, DepartureLog
from kvmesh.discovery.limits import JOURNAL_BUCKETS

_EQUAL_SPARE: Final = 1024
"""Beyond this many more interned entries than chunks, most belong to namespaces and nodes that are gone."""
_EQUAL_MAX: Final = 1 << 16
"""The capacity of the interning table, through which equal index entries share one object. A full table is cleared,
which only leads to some duplicate objects."""
_SWEPT_PER_CALL: Final = 256
_SWEPT_PER_COPY: Final = 8
"""The work budget of the sweep that clears departed nodes from the index: each write lets it scan `_SWEPT_PER_CALL`
entries, plus `_SWEPT_PER_COPY` for each chunk copy that the write changed."""


class Run(msgspec.Struct, frozen=True):
    """The consecutive chunks that one node holds from the start of a chain: its cached prefix."""

    node: str
    run_chunks: int
    tier: str
    """The slowest tier that the run needs: each of its chunks is on this tier or a faster one."""
    size_bytes: int
    fast_chunks: int = 0
    """If `tier` is "disk": how many of its chunks are on a faster tier. A chain is evicted from memory from its end, so
    cost models take these to be the first ones."""

    @property
    def disk_chunks(self) -> int:
        """How many chunks of the run are on disk only."""
        return max(self.run_chunks - self.fast_chunks, 0) if self.tier == "disk" else 0


class HolderMasks(NamedTuple):
    """A chunk, and the nodes that hold it on each tier, as masks with one bit per node."""

    namespace_id: bytes
    size_bytes: int
    gpu: int
    ram: int
    disk: int

    def tiers(self, node: int) -> int:
        """The bitmask of the tiers on which a node holds the chunk. `node` is that node's single-bit mask."""
        return (self.gpu & node > 0) | (self.ram & node > 0) << 1 | (self.disk & node > 0) << 2

    @property
    def nodes(self) -> int:
        """The bitmask of the nodes that hold the chunk on any tier."""
        return self.gpu | self.ram | self.disk

    @property
    def shared(self) -> int:
        """The bitmask of the nodes from which peers can fetch the chunk: those that hold it in RAM or on disk."""
        return self.ram | self.disk


class ChunkIndex:
    """The chunks of a set of nodes, each with its holders."""

    def __init__(self) -> None:
        self.buckets: list[dict[bytes, HolderMasks]] = [{} for _ in range(JOURNAL_BUCKETS)]
        self.entries = 0
        """The size of the index, in (chunk, holder) pairs."""
        self.departures: DepartureLog | None = None
        """Where to record each chunk that loses its last fetchable (RAM or disk) copy; None to record nothing."""
        self.others: ChunkIndex | None = None
        """The index of the remaining nodes. A process has its own chunks in one index, and its peers' in another."""

        self._equal: dict[HolderMasks, HolderMasks] = {}
        self._names: dict[int, str] = {}
        self._nodes = 0
        """The bits of the current nodes, which are the keys of `_names`."""

        self._gone = 0
        """Bits of nodes that left. They are being removed from the entries, bucket by bucket."""
        self._next = 0
        """The bucket that is swept next."""
        self._credit = 0
        """The sweep's accumulated work budget, in entries. A bucket is swept once the budget covers its size."""
        self._gone_later = 0
        """Bits of nodes that left during the current pass of the sweep. The next pass removes them."""
        self._former: dict[int, Departure] = {}
        """Maps the bit of each departed node to its name and the time when it left."""

    def join(self, name: str) -> int:
        """Add a node, and return its bit: the lowest free one."""
        taken = self._nodes | self._gone | self._gone_later
        bit = ~taken & (taken + 1)
        self._nodes |= bit
        self._names[bit] = name
        return bit

    def leave(self, node: int, chunks: int) -> None:
        """Remove the node whose bit is `node`, and which held `chunks` chunks. If it held none, its bit can be reused
        at once; otherwise only after a sweep."""
        self._nodes &= ~node
        self.entries -= chunks
        name = self._names.pop(node)
        if chunks:
            self._gone_later |= node
            if self.departures is not None:
                self._former[node] = Departure(name, DepartureCause.WITH_NODE, self.departures.clock())

    def has_holder(self, copies: HolderMasks) -> bool:
        """Whether a node that has not left holds the chunk."""
        return copies.nodes & self._nodes > 0

    def holders(self, key: bytes) -> list[str]:
        """The nodes that hold `key`."""
        copies = self.buckets[key[0]].get(key)
        if copies is None:
            return []
        return [self._names[bit] for bit in _bits(copies.nodes & self._nodes)]

    def shares(self, key: bytes) -> bool:
        """Whether a node has a fetchable (RAM or disk) copy of `key`."""
        copies = self.buckets[key[0]].get(key)
        return copies is not None and copies.shared & self._nodes > 0

    def memory_mask(self, key: bytes) -> int:
        """The bits of the nodes that have `key` in memory."""
        copies = self.buckets[key[0]].get(key)
        return 0 if copies is None else copies.ram & self._nodes

    def memory_mask_among(self, key: bytes, counts: Callable[[str], bool]) -> int:
        """`memory_mask` of the nodes for whose names `counts` holds."""
        return sum(bit for bit in _bits(self.memory_mask(key)) if counts(self._names[bit]))

    def departure(self, key: bytes) -> Departure | None:
        """Where, when and why the chunk `key` lost its last fetchable (RAM or disk) copy; None if unknown."""
        copies = self.buckets[key[0]].get(key)
        if copies is not None:
            former = self._former_holder(copies)  # a departed holder whose bit has not been swept yet
            if former is not None:
                return former

        if self.departures is None:
            return None
        return self.departures.find(key)

    def log_lost(
        self,
        chunks: Mapping[HolderMasks, Sequence[bytes]],
        node: int = 0,
        name: str = "",
        *,
        is_time_known: bool = True,
    ) -> None:
        """Record why these chunks lost their last fetchable (RAM or disk) copy.

        If the evicting node had such a copy, the cause is its eviction. Otherwise the cause is the departure of the
        holder that left last.

        Args:
            chunks: The chunk keys, grouped by their index entry before the loss.
            node: The bit of the evicting node; 0 if there is none.
            name: The name of the evicting node.
            is_time_known: False if the eviction happened earlier, at an unknown time.
        """
        if self.departures is None:
            return

        for copies, keys in chunks.items():
            former = self._former_holder(copies)
            if copies.shared & node:
                self.departures.add(keys, name, DepartureCause.EVICTED, is_time_known=is_time_known)
                last_copies = len(keys) - (0 if self.others is None else sum(map(self.others.shares, keys)))
                self.departures.count_evicted(last_copies * copies.size_bytes)
            elif former is not None:
                self.departures.add(keys, *former)

    def _former_holder(self, copies: HolderMasks) -> Departure | None:
        """The departure of the holder that left last; None if no holder of a readable copy has left."""
        left = [self._former[bit] for bit in _bits(copies.shared & ~self._nodes) if bit in self._former]
        return max(left, key=lambda departure: departure.at or 0.0, default=None)

    def sweep(self, written: int) -> None:
        """Advance the incremental sweep after a write that changed `written` copies: add to its work budget and, if
        that covers the next bucket, clear the bits of departed nodes from that bucket."""
        if not self._gone:
            if not self._gone_later:
                return
            self._gone = self._gone_later
            self._gone_later = 0
            self._next = 0

        gone = self._gone
        bucket = self.buckets[self._next]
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
        """An interned copy of the entry `old` in which `node` holds the chunk on exactly `tiers`, and departed nodes
        are cleared. None if no holder is left."""
        others = self._nodes & ~node
        gpu, ram, disk = (mask & others | node * (tiers >> bit & 1) for bit, mask in enumerate(old[2:]))
        if not gpu | ram | disk:
            return None

        if len(self._equal) >= _EQUAL_MAX or len(self._equal) > self.entries + _EQUAL_SPARE:
            self._equal.clear()
        new = HolderMasks(old.namespace_id, old.size_bytes, gpu, ram, disk)
        return self._equal.setdefault(new, new)

    def runs(self, keys: Sequence[bytes], start: int, exclude: Collection[str], *, in_gpu: bool = True) -> list[Run]:
        """Find how many consecutive chunks each node holds from ``keys[start]`` on.

        Returns one `Run`, in arbitrary order, for each node that holds that key and is not in `exclude`.

        Without `in_gpu`, only copies that other nodes can read count. This is a hot path.
        """
        buckets = self.buckets
        nodes = self._nodes  # the bitmask of the nodes that hold every key so far
        if exclude:
            for bit, name in self._names.items():
                if name in exclude:
                    nodes &= ~bit
        if not nodes:
            return []

        runs: list[Run] = []
        chunks = size_bytes = chunk_bytes = on_ram = disk_only = 0
        on_disk: dict[int, int] = {}  # mask of nodes → chunks that exactly these nodes have on disk only
        previous = None
        # Callers call this repeatedly with a growing `start`, so index directly: islice would take O(start) each time.
        remaining_keys = map(keys.__getitem__, range(start, len(keys))) if start else keys

        for key in remaining_keys:
            copies = buckets[key[0]].get(key)
            if copies is None:
                break
            if copies is not previous:  # fast path: consecutive chunks usually share one interned entry
                previous = copies
                _, chunk_bytes, gpu, ram, disk = copies
                if not in_gpu:
                    gpu = 0
                # One AND follows all nodes at once, so a chunk costs the same in a cluster of any size.
                continuing = nodes & (gpu | ram | disk)
                if continuing != nodes:
                    runs += self._ended(nodes ^ continuing, chunks, size_bytes, on_ram, on_disk)
                    if not continuing:
                        return runs
                    nodes = continuing
                on_ram |= ram & ~gpu
                disk_only = disk & ~(gpu | ram)

            if disk_only:
                on_disk[disk_only] = on_disk.get(disk_only, 0) + 1
            chunks += 1
            size_bytes += chunk_bytes

        runs += self._ended(nodes, chunks, size_bytes, on_ram, on_disk)
        return runs

    def _ended(self, nodes: int, chunks: int, size_bytes: int, on_ram: int, on_disk: dict[int, int]) -> Iterator[Run]:
        """Yield a `Run` for each node in the bitmask `nodes`, whose cached prefixes all end after `chunks` chunks."""
        if not chunks:
            return

        for bit in _bits(nodes):
            name = self._names[bit]
            disk_chunks = sum(count for mask, count in on_disk.items() if mask & bit) if on_disk else 0
            if disk_chunks:
                yield Run(name, chunks, "disk", size_bytes, chunks - disk_chunks)
            elif on_ram & bit:
                yield Run(name, chunks, "ram", size_bytes)
            else:
                yield Run(name, chunks, "gpu", size_bytes)


def _bits(mask: int) -> Iterator[int]:
    while mask:
        bit = mask & -mask
        mask ^= bit
        yield bit
