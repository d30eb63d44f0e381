"""Segmented LRU: the eviction policy that ``python -m benchmarks.replay_tables --only eviction`` compares with LRU."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

from kvmesh.agent.store.chunk import Chunk

PROTECTED_SHARE: Final = 0.8


class SegmentedLruOrder:
    """Segmented LRU: new chunks enter the probationary segment, which is evicted first.

    A hit promotes a chunk to the protected segment. When that is full, its least recently used chunk is demoted.
    """

    def __init__(self) -> None:
        self._probation: OrderedDict[Chunk, None] = OrderedDict()
        self._protected: OrderedDict[Chunk, None] = OrderedDict()
        self._capacity = 0
        """The peak number of chunks, as an estimate of the store's capacity."""

    def add(self, chunk: Chunk) -> None:
        self._probation[chunk] = None
        self._capacity = max(self._capacity, len(self._probation) + len(self._protected))

    def remove(self, chunk: Chunk) -> None:
        del (self._protected if chunk in self._protected else self._probation)[chunk]

    def used(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        for chunk in chunks:
            segment = self._protected if is_hit or chunk in self._protected else self._probation
            self.remove(chunk)
            segment[chunk] = None

        while len(self._protected) > math.ceil(PROTECTED_SHARE * self._capacity):
            coldest, _ = self._protected.popitem(last=False)
            self._probation[coldest] = None

    def victims(self) -> Iterator[Chunk]:
        return chain(self._probation, self._protected)
