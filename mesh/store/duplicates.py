"""Evicts duplicates before last copies, so that the cluster's capacity is the sum of its nodes' memory.

A conversation that moves to another node is fetched there, and its old copy would age through the whole LRU order. So
a chunk that a peer has read is evicted first, unless

- it is used here again, or is leased, pinned or kept;
- it is the parent of another held chunk: a node that lost a shared prefix would seem to hold nothing;
- the cluster index shows no new holder since the read. A new holder proves that the reader has the whole chunk in
  memory. This check also keeps two nodes that served the same reader from both evicting it after that reader is gone.

The unbranched rest of the chunk's chain is evicted early too: the reader already had it, or fetches it from others.

No I/O. Runs on the agent's event loop, and in `kvmesh replay`.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from kvmesh.store.chunk import Chunk

LOOKED_AT_MAX: Final = 16
"""The maximum number of candidate chains that one eviction examines."""
READER_SHOWS_S: Final = 60.0
"""If the cluster index shows no new holder this long after a read, the chunk returns to the normal LRU order."""


class Duplicates:
    """Tracks which of `chunks` a peer has copied.

    `holders(key)` returns a bitmask of the live nodes that have a chunk in memory. If `holders` is None, no chunk is
    ever a duplicate.
    """

    def __init__(
        self, chunks: Mapping[bytes, Chunk], holders: Callable[[bytes], int] | None, clock: Callable[[], float]
    ) -> None:
        self.evicted = 0
        """Duplicates that were evicted early."""
        self._chunks = chunks
        self._has_peers = holders is not None
        self._holders = holders or (lambda _key: 0)
        self._clock = clock
        self._peer_reads: dict[bytes, tuple[int, float]] = {}
        """Chunk key → (bitmask of holders, time) at the last read by a peer."""
        self._ends: OrderedDict[bytes, None] = OrderedDict()
        """The keys in `_peer_reads` that had no child chunk: the candidates for early eviction."""
        self._next: dict[bytes, bytes] = {}
        """Chunk key → the key of its most recently added child."""

    def read_by_peer(self, key: bytes) -> None:
        """Record a peer's read of a held chunk.

        The chunk and its descendants, up to the next branch, become candidates for early eviction.
        """
        now = self._clock()
        chunk = self._chunks.get(key)
        while chunk is not None:
            self._peer_reads[chunk.key] = self._holders(chunk.key), now
            if not chunk.followers:
                self._ends[chunk.key] = None

            next_key = self._next.get(chunk.key, chunk.key)
            if chunk.followers != 1 or next_key in self._peer_reads:
                return
            chunk = self._chunks.get(next_key)

    def forget_readers(self) -> None:
        """Drop all candidates, because a node that the cluster index still shows is about to leave."""
        self._peer_reads.clear()
        self._ends.clear()

    def add(self, chunk: Chunk) -> None:
        """Record a newly admitted chunk as its parent's latest child."""
        if self._has_peers:
            self._next[chunk.parent] = chunk.key

    def remove(self, chunk: Chunk) -> None:
        """Forget a removed chunk. If it was evicted as a duplicate, its parent becomes the next candidate."""
        if self._next.get(chunk.parent) == chunk.key:
            del self._next[chunk.parent]
        if not self._peer_reads:
            return

        parent = self._chunks.get(chunk.parent)
        if chunk.is_duplicate and chunk.key in self._peer_reads:
            self.evicted += 1
            holders_before, read_s = self._peer_reads[chunk.key]
            if parent is not None and parent.used_s <= read_s:
                # Only the new holders of this chunk count as new holders of its parent.
                self._peer_reads.setdefault(parent.key, (holders_before | ~self._holders(chunk.key), read_s))

        self._forget([chunk.key])
        if parent is not None and not parent.followers and parent.key in self._peer_reads:
            self._ends[parent.key] = None
            self._ends.move_to_end(parent.key, last=False)

    def used(self, chunks: Sequence[Chunk]) -> None:
        """These chunks were used on this node, so they are not evicted early."""
        if self._peer_reads:
            self._forget(self._peer_reads.keys() & [chunk.key for chunk in chunks])

    def has_other_holder(self, key: bytes) -> bool:
        """Whether another live node has the chunk in memory."""
        return bool(self._holders(key))

    def is_duplicate(self, chunk: Chunk) -> bool:
        """Whether the cluster index shows a new holder since a peer has read the chunk."""
        if chunk.key not in self._peer_reads:
            return False
        holders_before, _ = self._peer_reads[chunk.key]
        return bool(self._holders(chunk.key) & ~holders_before)

    def victims(self) -> Iterator[Chunk]:
        """Yield evictable duplicates from up to `LOOKED_AT_MAX` chains, each from its last chunk backwards."""
        for key in list(islice(self._ends, LOOKED_AT_MAX)):
            end = self._chunks[key]
            _, read_s = self._peer_reads[key]

            if end.followers or end.pinned or end.is_kept:
                self._forget([key])
            elif not (end.leases or end.copies) and self.is_duplicate(end):
                yield from self._unbranched(end)
            elif self._clock() - read_s > READER_SHOWS_S:
                self._forget([key])
            else:
                self._ends.move_to_end(key)

    def _unbranched(self, chunk: Chunk | None) -> Iterator[Chunk]:
        while chunk is not None and chunk.followers <= 1 and self.is_duplicate(chunk):
            yield chunk
            chunk = self._chunks.get(chunk.parent)

    def _forget(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if self._peer_reads.pop(key, None) is not None:
                self._ends.pop(key, None)
