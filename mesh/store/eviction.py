"""The eviction policy: which chunk of a store goes next. To try another one, implement `EvictionOrder`.

A chunk is useless without the chunks before it in its chain. So `LruOrder` counts a use of a chunk as a use of all
before it: the front of a chain is always more recent than its end, and chains that branch keep their common front.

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
        """The same for the chunks of one get, front first. This is on the path of every local hit."""

    def demote(self, keys: Sequence[bytes]) -> None:
        """These held chunks go before all others, the first one first."""

    def queues(self, ahead_bytes: float) -> list[Iterable[Chunk]]:
        """Where the victims for so many more bytes will come from: the fronts of these."""

    def victim(self, front: bytes) -> Chunk | None:
        """The chunk to evict next: never one that is leased, pinned or kept, nor `front` or a chunk before it."""


class LruOrder:
    """Least recently used first; of one prompt the end first. A learned policy gained 0 to 2 points on three traces."""

    def __init__(self, clock: Callable[[], float] = float) -> None:
        """`clock` is for `Chunk.used_s`. By default it stands still."""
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
        """What may not be evicted counts as just used, so that later searches do not begin with it."""
        spared: list[bytes] = []
        needed: set[bytes] = set()  # `spared`, and all before them in their chains

        def spare(key: bytes) -> None:
            spared.append(key)
            list(lineage(self.chunks, key, needed))

        for chunk in self.chunks.values():
            if chunk.copies or chunk.key in needed:  # a copy is no use: the chunk stays as cold as it is
                continue
            if chunk.leases or chunk.pinned or chunk.is_kept:
                spare(chunk.key)
                continue
            if front not in needed and (chunk.key == front or self.followers[chunk.key]):
                spare(front)  # the chunk may stand before the new one, whose chain is in use
                if chunk.key in needed:
                    continue
            if spared:
                self.used(spared[::-1])
            return chunk
        return None


def lineage(chunks: Mapping[bytes, Chunk], key: bytes, met: set[bytes]) -> Iterator[Chunk]:
    """The chunk `key` and those before it, up to one that is missing or in `met`. Adds them to `met`: keys that a
    client has chosen may follow each other in a ring."""
    while key not in met and (chunk := chunks.get(key)) is not None:
        met.add(key)
        yield chunk
        key = chunk.parent
