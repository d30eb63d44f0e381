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

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvmesh.store.chunk import Chunk
from kvmesh.store.eviction import LruOrder

LOOKED_AT_MAX: Final = 16
"""Candidates for one eviction."""
READER_SHOWS_S: Final = 60.0
"""If the cluster index shows no new holder this long after a read, the chunk returns to plain LRU order."""


class DuplicatesFirst(LruOrder):
    """`holders(key)`: the live nodes that have a chunk in memory, one bit for each."""

    def __init__(self, holders: Callable[[bytes], int], clock: Callable[[], float]) -> None:
        super().__init__(clock)
        self.evicted = 0
        """Duplicates that were evicted early."""
        self._holders = holders
        self._lent: dict[bytes, tuple[int, float]] = {}
        """By key: its holders when a peer last read it, and when that was."""
        self._ends: OrderedDict[bytes, None] = OrderedDict()
        """The keys in `_lent` that had no follower: the candidates for early eviction."""
        self._next: dict[bytes, bytes] = {}
        """By key: its newest follower."""

    def lent(self, key: bytes) -> None:
        """Record a peer's read of a held chunk, which makes it and its unbranched continuation candidates."""
        now = self._clock()
        while True:
            self._lent[key] = self._holders(key), now
            if not self.followers[key]:
                self._ends[key] = None
            if self.followers[key] != 1 or (key := self._next.get(key, key)) in self._lent:
                return

    def forget_readers(self) -> None:
        """Drop all candidates, because a node that the cluster index still shows is about to leave."""
        self._lent.clear()
        self._ends.clear()

    def add(self, chunk: Chunk) -> None:
        super().add(chunk)
        self._next[chunk.parent] = chunk.key

    def remove(self, chunk: Chunk) -> None:
        super().remove(chunk)
        if self._next.get(chunk.parent) == chunk.key:
            del self._next[chunk.parent]
        if chunk.is_duplicate and chunk.key in self._lent:
            self.evicted += 1
            (before, read_s), parent = self._lent[chunk.key], self.chunks.get(chunk.parent)
            if parent is not None and parent.used_s <= read_s:
                self._lent.setdefault(parent.key, (before | ~self._holders(chunk.key), read_s))
        self._keep([chunk.key])
        if chunk.parent in self._lent and not self.followers[chunk.parent]:
            self._ends[chunk.parent] = None
            self._ends.move_to_end(chunk.parent, last=False)

    def used(self, keys: Iterable[bytes]) -> None:
        if self._lent:
            self._keep(keys := list(keys))
        super().used(keys)

    def read(self, chain: Sequence[Chunk]) -> None:
        if self._lent:
            self._keep(self._lent.keys() & [chunk.key for chunk in chain])
        super().read(chain)

    def victim(self, front: bytes) -> Chunk | None:
        for _ in range(min(len(self._ends), LOOKED_AT_MAX)):
            key = next(iter(self._ends))
            chunk, (before, read_s) = self.chunks[key], self._lent[key]
            if self.followers[key] or key == front or chunk.pinned or chunk.is_kept:
                self._keep([key])
            elif not (chunk.leases or chunk.copies) and self._holders(key) & ~before:
                chunk.is_duplicate = True
                return chunk
            elif self._clock() - read_s > READER_SHOWS_S:
                self._keep([key])
            else:
                self._ends.move_to_end(key)
        return super().victim(front)

    def _keep(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if self._lent.pop(key, None) is not None:
                self._ends.pop(key, None)
