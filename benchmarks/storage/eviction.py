"""Segmented LRU beside LRU: the hit rates of ``kvmesh replay`` with each policy.

python -m benchmarks.storage.eviction TRACE CHUNKS…

CHUNKS is the memory of each of eight nodes behind kvmesh's router.
"""

from __future__ import annotations

import contextlib
import io
import json
import math
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Final
from unittest import mock

from kvmesh.cli import main as kvmesh
from kvmesh.store import order
from kvmesh.store.chunk import Chunk

PROTECTED_SHARE: Final = 0.8


class SegmentedLruOrder:
    """A new chunk is on probation, and a hit protects it. The protected segment overflows into probation."""

    def __init__(self) -> None:
        self._probation: OrderedDict[Chunk, None] = OrderedDict()
        self._protected: OrderedDict[Chunk, None] = OrderedDict()
        self._capacity = 0
        """The most chunks that it has had."""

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


def hit_rate(new_order: Callable[[], order.EvictionOrder], trace: str, chunks: str) -> float:
    """In percent."""
    arguments = ["replay", trace, "--json", "--nodes=8", f"--capacity-chunks={chunks}", "--policy=kvmesh"]
    with mock.patch.object(order, "new_order", new_order), contextlib.redirect_stdout(io.StringIO()) as output:
        if kvmesh(arguments):
            raise RuntimeError("the replay has failed")

    return float(100 * json.loads(output.getvalue())["hit_rate"])


if __name__ == "__main__":
    for size in sys.argv[2:]:
        lru = hit_rate(order.LruOrder, sys.argv[1], size)
        segmented = hit_rate(SegmentedLruOrder, sys.argv[1], size)
        print(f"{size} chunks a node: LRU {lru:.2f} %, segmented LRU {segmented:.2f} %", flush=True)
