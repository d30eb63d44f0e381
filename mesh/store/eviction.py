"""The eviction policy: which chunk of a store goes next. To try another one, implement `EvictionOrder`.

A chunk is useless without its prefix. So `LruOrder` counts a use of a chunk as a use of all chunks before it: a prefix
is always more recent than its continuation, and chains that branch keep their shared prefix.

Knows no memory or owners. Runs on the agent's loop.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Protocol

from kvmesh.store.chunk import Chunk


class EvictionOrder(Protocol):
    """The held chunks of one store, in the order of their eviction."""

    @property
    def chunks(self) -> Mapping[bytes, Chunk]:
        """By key, the next victim first. Always the same object."""

    @property
    def followers(self) -> Counter[bytes]:
        """By key: how many held chunks have it as their parent."""

    def add(self, chunk: Chunk) -> None:
        """A chunk is admitted."""

    def remove(self, chunk: Chunk) -> None:
        """A chunk is gone."""

    def used(self, keys: Iterable[bytes]) -> None:
        """These chunks were used. Some may not be held."""

    def read(self, chain: Sequence[Chunk]) -> None:
        """As `used`, for the chunks of one get in prompt order. This is on the path of every local hit."""

    def demote(self, keys: Sequence[bytes]) -> None:
        """Evict these held chunks before all others, in the given order."""

    def queues(self, ahead_bytes: float) -> list[Iterable[Chunk]]:
        """The queues from whose heads the victims for `ahead_bytes` more bytes will come."""

    def victim(self, front: bytes) -> Chunk | None:
        """The chunk to evict next: never one that is leased, pinned or kept, nor `front` or a chunk before it."""


class LruOrder:
    """Least recently used first; of one prompt the end first. A learned policy gained 0 to 2 points on three traces."""

    def __init__(self, clock: Callable[[], float] = float) -> None:
        """`clock` is for `Chunk.used_s`. By default it always returns 0."""
        self._clock = clock
        self.chunks: OrderedDict[bytes, Chunk] = OrderedDict()
        self.followers: Counter[bytes] = Counter()

    def add(self, chunk: Chunk) -> None:
        self.chunks[chunk.key], chunk.used_s = chunk, self._clock()
        self.followers[chunk.parent] += 1

    def remove(self, chunk: Chunk) -> None:
        del self.chunks[chunk.key]
        self.followers[chunk.parent] -= 1
        if not self.followers[chunk.parent]:
            del self.followers[chunk.parent]

    def used(self, keys: Iterable[bytes]) -> None:
        met: set[bytes] = set()
        now = self._clock()
        for line in reversed([list(lineage(self.chunks, key, met)) for key in keys]):
            for chunk in line:
                self.chunks.move_to_end(chunk.key)
                chunk.used_s = now

    def read(self, chain: Sequence[Chunk]) -> None:
        touch, now = self.chunks.move_to_end, self._clock()
        for chunk in reversed(chain):
            if not chunk.doomed:
                touch(chunk.key)
                chunk.used_s = now
        if chain and chain[0].parent in self.chunks:
            self.used([chain[0].parent])

    def demote(self, keys: Sequence[bytes]) -> None:
        for key in reversed(keys):
            self.chunks.move_to_end(key, last=False)
            self.chunks[key].used_s = -math.inf

    def sort(self) -> None:
        """Restore the order after `Chunk.used_s` was set from outside."""
        for chunk in sorted(self.chunks.values(), key=attrgetter("used_s")):
            self.chunks.move_to_end(chunk.key)

    def queues(self, ahead_bytes: float) -> list[Iterable[Chunk]]:
        return [self.chunks.values()]

    def victim(self, front: bytes) -> Chunk | None:
        """Chunks that cannot be evicted are marked as just used, so that later searches do not begin with them."""
        spared: list[bytes] = []
        needed: set[bytes] = set()  # `spared`, and all before them in their chains

        def spare(key: bytes) -> None:
            spared.append(key)
            list(lineage(self.chunks, key, needed))

        for chunk in self.chunks.values():
            if chunk.copies or chunk.key in needed:  # being copied is no access: keep the LRU position
                continue
            if chunk.leases or chunk.pinned or chunk.is_kept:
                spare(chunk.key)
                continue
            if front not in needed and (chunk.key == front or self.followers[chunk.key]):
                spare(front)  # this chunk may be in the prefix of the new one
                if chunk.key in needed:
                    continue
            if spared:
                self.used(spared[::-1])
            return chunk
        return None


def lineage(chunks: Mapping[bytes, Chunk], key: bytes, met: set[bytes]) -> Iterator[Chunk]:
    """The chunk `key` and its prefix, backwards, up to a chunk that is missing or in `met`. Adds their keys to `met`,
    since client-chosen keys may form a cycle."""
    while key not in met and (chunk := chunks.get(key)) is not None:
        met.add(key)
        yield chunk
        key = chunk.parent
