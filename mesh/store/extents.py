"""The free bytes of the arena: best fit with coalescing, over plain numbers.

The chunks of a namespace have one size. So the next put takes exactly the extent that an eviction has freed: best fit
finds it, and there is hardly any fragmentation. Neighbouring holes are merged at once, so a larger chunk can take the
place of many small ones.

Knows numbers only: no memory, no keys. Runs on the agent's loop.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator

from kvmesh.limits import EXTENT_ALIGNMENT_BYTES


def page_aligned(size_bytes: int) -> int:
    """`size_bytes` rounded up to whole pages: the size of an extent for them."""
    return -(-size_bytes // EXTENT_ALIGNMENT_BYTES) * EXTENT_ALIGNMENT_BYTES


class ExtentAllocator:
    """The free-space map of `capacity_bytes` bytes. Offsets and sizes are multiples of a page."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes // EXTENT_ALIGNMENT_BYTES * EXTENT_ALIGNMENT_BYTES
        self.free_bytes = self.capacity_bytes
        self._used: dict[int, int] = {}  # offset -> size
        self._free: dict[int, int] = {}  # offset -> size
        self._free_ends: dict[int, int] = {}  # end -> offset, to find the hole on the left
        self._sizes: list[tuple[int, int]] = []  # (size, offset), sorted
        if self.capacity_bytes:
            self._add_hole(0, self.capacity_bytes)

    def allocate(self, size_bytes: int) -> int | None:
        """The offset of a new extent of at least `size_bytes`; None if no hole is large enough."""
        assert size_bytes > 0
        need = page_aligned(size_bytes)
        at = bisect_left(self._sizes, (need, 0))
        if at == len(self._sizes):
            return None
        size, offset = self._sizes[at]
        self._remove_hole(offset, size)
        if size > need:
            self._add_hole(offset + need, size - need)
        self._used[offset] = need
        self.free_bytes -= need
        return offset

    def restore(self, extents: Iterable[tuple[int, int]]) -> None:
        """Allocate the extents of a previous run, (offset, size) each. The allocator must be empty, and the extents
        sorted and disjoint."""
        self._remove_hole(0, self.capacity_bytes)
        end = 0
        for offset, size_bytes in extents:
            if offset > end:
                self._add_hole(end, offset - end)
            self._used[offset] = page_aligned(size_bytes)
            end = offset + self._used[offset]
        if end < self.capacity_bytes:
            self._add_hole(end, self.capacity_bytes - end)
        self.free_bytes = sum(self._free.values())

    def free(self, offset: int) -> None:
        """Free the extent at `offset`, and merge it with the holes beside it."""
        size = self._used.pop(offset)
        self.free_bytes += size
        left = self._free_ends.get(offset)
        if left is not None:
            left_size = self._free[left]
            self._remove_hole(left, left_size)
            offset, size = left, left_size + size
        right_size = self._free.get(offset + size)
        if right_size is not None:
            self._remove_hole(offset + size, right_size)
            size += right_size
        self._add_hole(offset, size)

    def holes(self) -> list[tuple[int, int]]:
        """The free extents, (offset, size) each."""
        return list(self._free.items())

    def window(self, start: int, size_bytes: int) -> list[tuple[int, bool]]:
        """The extents from `start` on that cover `size_bytes`: the offset of each, and whether it is free. Empty if no
        extent begins at `start`, or if they would pass the end."""
        found, at = [], start
        while at < start + size_bytes and (size := self._free.get(at) or self._used.get(at)):
            found.append((at, at in self._free))
            at += size
        return found if at >= start + size_bytes else []

    def claim(self, offset: int) -> int:
        """Allocate the whole hole at `offset`, and return `offset`."""
        size = self._used[offset] = self._free[offset]
        self._remove_hole(offset, size)
        self.free_bytes -= size
        return offset

    def _add_hole(self, offset: int, size: int) -> None:
        self._free[offset] = size
        self._free_ends[offset + size] = offset
        insort(self._sizes, (size, offset))

    def _remove_hole(self, offset: int, size: int) -> None:
        del self._free[offset]
        del self._free_ends[offset + size]
        del self._sizes[bisect_left(self._sizes, (size, offset))]


def gaps(capacity_bytes: int, taken: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """The ranges, (start, end) each, between the extents `taken`, (offset, size) each."""
    at = 0
    for offset, size in sorted([*taken, (capacity_bytes, 0)]):
        yield at, offset
        at = offset + page_aligned(size)
