"""Evicts duplicates before last copies, so that the cluster's capacity is the sum of its nodes' memory.

A conversation that moves to another node is fetched there, and its old copy would age through the whole LRU order. So
a chunk that a peer has read is evicted first, unless

- it is used here again, or is leased, pinned or kept;
- another prompt on this node continues it: a node that lost a shared prefix would seem to hold nothing;
- the cluster index shows no new holder since the read. A new holder proves that the reader has the whole chunk in
  memory. This check also keeps two nodes that served the same reader from both evicting it after that reader is gone.

The rest of the chunk's chain is evicted early too if the reader has it: from before, or from other holders. So are the
chain's short branches (`chains`), which no reader fetches.

No I/O. Runs on the agent's event loop, and in `kvmesh replay`.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvmesh.agent.store.chains import BRANCH_CHUNKS_MAX, Chains, lineage
from kvmesh.agent.store.chunk import Chunk

LOOKED_AT_MAX: Final = 64
"""The maximum number of candidate chains that one eviction examines."""
READER_SHOWS_S: Final = 60.0
"""If the cluster index shows no new holder this long after a read, the chunk returns to the normal LRU order."""
READ_PAUSE_S: Final = 2.0
"""Until this long after a read, the reader may still fetch what follows, so that does not count as a short branch."""


class _PeerRead(NamedTuple):
    ignored_holders: int
    """A bitmask of the nodes that cannot be the reader."""
    at_s: float
    covers_children: bool = True
    """False for a prefix that the reader had before. Its other children are other conversations."""


class Duplicates:
    """Tracks which chunks of `chains` a peer has copied.

    `holders(key)` returns a bitmask of the live nodes that have a chunk in memory. If `holders` is None, no chunk is
    ever a duplicate.
    """

    def __init__(self, chains: Chains, holders: Callable[[bytes], int] | None, clock: Callable[[], float]) -> None:
        self.evicted = 0
        """Duplicates that were evicted early."""
        self._chains = chains
        self._chunks = chains.chunks
        self._holders = holders or (lambda _key: 0)
        self._clock = clock
        self._peer_reads: dict[bytes, _PeerRead] = {}
        """The last read of each chunk by a peer, or of the neighbour in its chain."""
        self._ends: OrderedDict[bytes, float] = OrderedDict()
        """The keys in `_peer_reads` that may be the last duplicate of a chain, each with the time to look at it."""

    def read_by_peer(self, key: bytes) -> None:
        """Record a peer's read of a held chunk, which makes its chain a candidate for early eviction."""
        chunk = self._chunks.get(key)
        if chunk is None:
            return

        # An earlier reader still counts: the conversation may return to it, and the new reader then evicts its copy.
        now = self._clock()
        self._peer_reads[key] = _PeerRead(self._holders(key) & ~self._readers(chunk), now)
        self._ends.pop(chunk.parent, None)
        self._ends[key] = now

    def forget_readers(self) -> None:
        """Drop all candidates, because a node that the cluster index still shows is about to leave."""
        self._peer_reads.clear()
        self._ends.clear()

    def remove(self, chunk: Chunk) -> None:
        """Forget a removed chunk. If it was evicted as a duplicate, its parent becomes the next candidate."""
        if not self._peer_reads:
            return

        parent = self._chunks.get(chunk.parent)
        if chunk.is_duplicate and chunk.key in self._peer_reads:
            self.evicted += 1
            if parent is not None:
                self._extend_read(chunk, parent)

        self._forget([chunk.key])
        if chunk.parent in self._peer_reads:
            self._look_first_at(chunk.parent)

    def used(self, chunks: Sequence[Chunk]) -> None:
        """These chunks were used on this node, so they are not evicted early."""
        if self._peer_reads:
            self._forget(self._peer_reads.keys() & [chunk.key for chunk in chunks])

    def is_duplicate(self, chunk: Chunk) -> bool:
        """Whether the cluster index shows a new holder since a peer has read the chunk."""
        return bool(self._readers(chunk))

    def victims(self) -> Iterator[Chunk]:
        """Yield evictable duplicates from up to `LOOKED_AT_MAX` chains, each from its last chunk backwards."""
        now = self._clock()
        for key in list(islice(self._ends, LOOKED_AT_MAX)):
            if key not in self._ends:
                continue

            candidate = self._chunks[key]
            if now < self._ends[key] and (candidate.followers or not self.is_duplicate(candidate)):
                self._ends.move_to_end(key)
                continue

            end = self._last_duplicate(candidate, now)
            chain = self._from_end(end, now)
            first = next(chain, None)
            if first is None:
                self._postpone(end, now)
            else:
                yield first
                yield from chain

    def _readers(self, chunk: Chunk) -> int:
        read = self._peer_reads.get(chunk.key)
        return 0 if read is None else self._holders(chunk.key) & ~read.ignored_holders

    def _extend_read(self, chunk: Chunk, neighbour: Chunk) -> None:
        """Count the parent or a child of a duplicate as read too, if the same reader has it."""
        readers = self._readers(chunk) & self._holders(neighbour.key)
        read_s = self._peer_reads[chunk.key].at_s
        if not readers or neighbour.used_s > read_s:
            return

        if self.is_duplicate(neighbour):
            # Its own reader may evict it before this node does, if the conversation has moved on from there.
            read = self._peer_reads[neighbour.key]
            if read.ignored_holders & readers:
                self._peer_reads[neighbour.key] = read._replace(ignored_holders=read.ignored_holders & ~readers)
        else:
            # Apart from the reader, a node that holds the chunk now may be about to evict it for the same reason.
            others = self._holders(neighbour.key) & ~readers
            self._peer_reads[neighbour.key] = _PeerRead(others, read_s, neighbour.parent == chunk.key)

    def _last_duplicate(self, start: Chunk, now: float) -> Chunk:
        """Follow a candidate's chain as far as its reader has it. That end replaces the candidate."""
        end = start
        if now - self._peer_reads[start.key].at_s >= READ_PAUSE_S:
            # The reader may have evicted the end of what it has read, such as a tail. That may be a short branch.
            prefix = islice(lineage(self._chunks, start.key, set()), BRANCH_CHUNKS_MAX)
            end = next(filter(self.is_duplicate, prefix), start)

        while (child := self._duplicate_child(end)) is not None:
            end = child

        if end is not start:
            del self._ends[start.key]
            self._look_first_at(end.key)
        return end

    def _duplicate_child(self, chunk: Chunk) -> Chunk | None:
        for child in islice(self._chains.children(chunk.key), BRANCH_CHUNKS_MAX):
            if self._peer_reads[chunk.key].covers_children:
                self._extend_read(chunk, child)
            if self.is_duplicate(child):
                return child
        return None

    def _from_end(self, chunk: Chunk | None, now: float) -> Iterator[Chunk]:
        """Yield a duplicate and its ancestors, each after its short branches, up to the first that must stay."""
        trunk: tuple[bytes, ...] = ()
        while chunk is not None and chunk.is_evictable and self.is_duplicate(chunk):
            if chunk.followers > len(trunk):
                read_s = self._peer_reads[chunk.key].at_s
                if now - read_s < READ_PAUSE_S:
                    return

                branches = self._chains.short_branches(chunk.key, trunk, unused_since_s=read_s)
                if branches is None or any(branch.leases for branch in branches):
                    return
                yield from branches

            yield chunk
            trunk = (chunk.key,)
            chunk = self._chunks.get(chunk.parent)

    def _postpone(self, end: Chunk, now: float) -> None:
        """Look at a chain again later, while its reader may still be fetching."""
        read_s = self._peer_reads[end.key].at_s
        if now - read_s > READER_SHOWS_S:
            del self._ends[end.key]  # the removal of a child brings it back
            if not self.is_duplicate(end):
                del self._peer_reads[end.key]
            return

        self._ends.move_to_end(end.key)
        if now - read_s >= READ_PAUSE_S:
            self._ends[end.key] = now + READ_PAUSE_S  # searching its chain for every eviction would be slow

    def _look_first_at(self, key: bytes) -> None:
        self._ends[key] = self._clock()
        self._ends.move_to_end(key, last=False)

    def _forget(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if self._peer_reads.pop(key, None) is not None:
                self._ends.pop(key, None)
