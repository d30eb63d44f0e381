"""The eviction policy. To try another one, implement `EvictionOrder`, and return it from `new_order`.

Memory, disks, each tenant under ``--quota`` and `kvmesh replay` all use `new_order`. A policy only ranks chunks, and is
free to choose any order. `kvmesh.agent.store.eviction` skips the chunks that must stay, evicts a chunk only after its
children, and applies the rules for quotas and duplicates.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
import math
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Protocol

from kvmesh.agent.store.chunk import Chunk


class EvictionOrder(Protocol):
    """The chunks of a store that are neither pinned nor retained, in the order of their eviction."""

    def add(self, chunk: Chunk) -> None:
        """Start ranking a chunk that was just admitted, or whose pin or retention has ended.

        Its `Chunk.used_s` may be long ago: a chunk keeps its age when it is written to a disk, or drained to a peer.
        """

    def remove(self, chunk: Chunk) -> None:
        """Stop ranking a chunk that was removed, pinned or retained."""

    def used(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        """These chunks are in use; a prompt's last chunk comes first.

        `is_hit`: a request has found them in the cache. Otherwise they were just written, or are the prefix of chunks
        that must stay, which says nothing about their popularity.
        """

    def victims(self) -> Iterator[Chunk]:
        """All chunks, the next victim first. Called for each eviction. Nothing changes while the iterator is used."""


class LruOrder:
    """Evicts the least recently used chunk first. Within a prompt, the last chunk is evicted first."""

    def __init__(self) -> None:
        self._chunks: OrderedDict[Chunk, None] = OrderedDict()
        self._newest_s = -math.inf
        self._backdated = _ChunksByTime()
        """Chunks that were added with an older last use than `_newest_s`, and have not been used since."""

    def add(self, chunk: Chunk) -> None:
        if chunk.used_s < self._newest_s:
            self._backdated.add(chunk)
        else:
            self._chunks[chunk] = None
            self._newest_s = chunk.used_s

    def remove(self, chunk: Chunk) -> None:
        if chunk in self._chunks:
            del self._chunks[chunk]
        else:
            self._backdated.remove(chunk)

    def used(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        for chunk in chunks:
            try:
                self._chunks.move_to_end(chunk)
            except KeyError:
                self._backdated.remove(chunk)
                self._chunks[chunk] = None

        if chunks:
            self._newest_s = max(self._newest_s, chunks[-1].used_s)

    def victims(self) -> Iterator[Chunk]:
        if not self._backdated:
            return iter(self._chunks)
        return iter(heapq.merge(self._backdated, self._chunks, key=attrgetter("used_s")))


class _ChunksByTime:
    """Chunks, sorted by the last use that they were added with.

    The chunks of a prompt share that time, and arrive from its start. So among equals, the latest comes first.
    """

    def __init__(self) -> None:
        self._time_of: dict[Chunk, float] = {}
        self._by_time: dict[float, OrderedDict[Chunk, None]] = {}
        self._times: list[float] = []

    def __len__(self) -> int:
        return len(self._time_of)

    def __iter__(self) -> Iterator[Chunk]:
        return itertools.chain.from_iterable(reversed(self._by_time[used_s]) for used_s in self._times)

    def add(self, chunk: Chunk) -> None:
        used_s = self._time_of[chunk] = chunk.used_s
        if used_s not in self._by_time:
            self._by_time[used_s] = OrderedDict()
            bisect.insort(self._times, used_s)
        self._by_time[used_s][chunk] = None

    def remove(self, chunk: Chunk) -> None:
        used_s = self._time_of.pop(chunk)
        del self._by_time[used_s][chunk]
        if not self._by_time[used_s]:
            del self._by_time[used_s]
            del self._times[bisect.bisect_left(self._times, used_s)]


def new_order() -> EvictionOrder:
    """An empty order of the policy in use."""
    return LruOrder()
