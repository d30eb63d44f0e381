"""Evicts duplicates before last copies, so that the memories of the nodes add up.

A conversation that moves to another node is fetched there, and its old copy would age through the whole LRU order. So
a chunk that a peer has read is evicted first, unless

- it is used here again, or is leased, pinned or kept;
- another held chunk follows it: a node that lost a common prefix would seem to hold nothing;
- the cluster index shows no new holder since the read. A new holder proves that the reader has the whole chunk in
  memory, and two holders that served the same reader do not both evict it after that reader is gone.

The same goes for the rest of its chain up to a branch, which the reader had already or takes from other holders.

No I/O. Runs on the agent's loop, and in `kvmesh replay`.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from kvmesh.store.chunk import Chunk
from kvmesh.store.order import EvictionOrder

LOOKED_AT_MAX: Final = 16
"""Candidates for one eviction."""
READER_SHOWS_S: Final = 60.0
"""If the cluster index shows no new holder this long after a read, the chunk returns to its usual place."""


class DuplicatesFirst:
    """Wraps the order `inner`. `holders(key)`: the live nodes that have a chunk in memory, one bit for each."""

    def __init__(
        self,
        inner: EvictionOrder,
        chunks: Mapping[bytes, Chunk],
        followers: Counter[bytes],
        holders: Callable[[bytes], int],
        clock: Callable[[], float],
    ) -> None:
        self.inner, self._chunks, self._followers, self._clock = inner, chunks, followers, clock
        self.evicted = 0
        """Duplicates that were evicted early."""
        self._holders = holders
        self._peer_reads: dict[bytes, tuple[int, float]] = {}
        """By key: its holders when a peer last read it, and when that was."""
        self._ends: OrderedDict[bytes, None] = OrderedDict()
        """The keys in `_peer_reads` that had no follower: the candidates for early eviction."""
        self._next: dict[bytes, bytes] = {}
        """By key: its newest follower."""

    def read_by_peer(self, key: bytes) -> None:
        """Record a peer's read of a held chunk, which makes it and its unbranched continuation candidates."""
        now = self._clock()
        while True:
            self._peer_reads[key] = self._holders(key), now
            if not self._followers[key]:
                self._ends[key] = None
            if self._followers[key] != 1 or (key := self._next.get(key, key)) in self._peer_reads:
                return

    def forget_readers(self) -> None:
        """Drop all candidates, because a node that the cluster index still shows is about to leave."""
        self._peer_reads.clear()
        self._ends.clear()

    def add(self, chunk: Chunk) -> None:
        self.inner.add(chunk)
        self._next[chunk.parent] = chunk.key

    def remove(self, chunk: Chunk) -> None:
        self.inner.remove(chunk)
        if self._next.get(chunk.parent) == chunk.key:
            del self._next[chunk.parent]
        if chunk.is_duplicate and chunk.key in self._peer_reads:
            self.evicted += 1
            (before, read_s), parent = self._peer_reads[chunk.key], self._chunks.get(chunk.parent)
            if parent is not None and parent.used_s <= read_s:
                self._peer_reads.setdefault(parent.key, (before | ~self._holders(chunk.key), read_s))
        self._forget([chunk.key])
        if chunk.parent in self._peer_reads and not self._followers[chunk.parent]:
            self._ends[chunk.parent] = None
            self._ends.move_to_end(chunk.parent, last=False)

    def used(self, chunks: Sequence[Chunk]) -> None:
        if self._peer_reads:
            self._forget(self._peer_reads.keys() & [chunk.key for chunk in chunks])
        self.inner.used(chunks)

    def is_duplicate(self, chunk: Chunk) -> bool:
        """Whether the cluster index shows a new holder since a peer has read the chunk."""
        return chunk.key in self._peer_reads and bool(self._holders(chunk.key) & ~self._peer_reads[chunk.key][0])

    def victims(self) -> Iterator[Chunk]:
        """The duplicates, and then all chunks."""
        for key in [*islice(self._ends, LOOKED_AT_MAX)]:
            end = self._chunks[key]
            if self._followers[key] or end.pinned or end.is_kept:
                self._forget([key])
            elif not (end.leases or end.copies) and self.is_duplicate(end):
                yield from self._unbranched(end)
            elif self._clock() - self._peer_reads[key][1] > READER_SHOWS_S:
                self._forget([key])
            else:
                self._ends.move_to_end(key)
        yield from self.inner.victims()

    def _unbranched(self, chunk: Chunk | None) -> Iterator[Chunk]:
        while chunk is not None and self._followers[chunk.key] <= 1 and self.is_duplicate(chunk):
            yield chunk
            chunk = self._chunks.get(chunk.parent)

    def _forget(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if self._peer_reads.pop(key, None) is not None:
                self._ends.pop(key, None)
