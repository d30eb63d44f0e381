"""The free-space allocator of the arena or a disk: best fit with coalescing, on plain offsets and sizes.

The chunks of a namespace have one size. So the next put takes exactly the extent that an eviction has freed: best fit
finds it, and there is hardly any fragmentation. Neighbouring holes are merged at once, so a larger chunk can take the
place of many small ones.

Only the holes are recorded, since the chunks know their own extents. It touches neither memory nor chunk keys. Runs on
the agent's event loop.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

from kvmesh.base.limits import EXTENT_ALIGNMENT_BYTES
from kvmesh.protocol.arena import page_aligned


class Extent(NamedTuple):
    """A range of bytes."""

    offset: int
    size_bytes: int


class ExtentWatcher(Protocol):
    """Is told of each extent that an allocator hands out or takes back."""

    def allocated(self, offset: int, size_bytes: int) -> None:
        """Called before the extent is handed out. Not called for `ExtentAllocator.claim` or `restore`."""

    def vacated(self, offset: int, size_bytes: int) -> None:
        """Called when the extent is freed."""


class ExtentAllocator:
    """The free-space map of `capacity_bytes` bytes. Offsets and sizes are multiples of a page."""

    def __init__(self, capacity_bytes: int, watcher: ExtentWatcher | None = None) -> None:
        self.capacity_bytes = capacity_bytes // EXTENT_ALIGNMENT_BYTES * EXTENT_ALIGNMENT_BYTES
        self.free_bytes = 0
        self._watcher = watcher
        self._size_at: dict[int, int] = {}
        """The size of each hole, by its offset."""
        self._offset_before: dict[int, int] = {}
        """The offset of each hole, by its end."""
        self._offsets_of_size: dict[int, dict[int, None]] = {}
        self._sizes: list[int] = []
        """The different sizes of holes, ascending. A purge may leave a million holes, but few sizes."""
        if self.capacity_bytes:
            self._add_hole(0, self.capacity_bytes)

    def allocate(self, size_bytes: int) -> int | None:
        """The offset of a new extent of at least `size_bytes`; None if no hole is large enough."""
        assert size_bytes > 0
        needed_bytes = page_aligned(size_bytes)
        best = bisect_left(self._sizes, needed_bytes)
        if best == len(self._sizes):
            return None

        offset = next(reversed(self._offsets_of_size[self._sizes[best]]))
        hole_bytes = self.claim(offset)
        if hole_bytes > needed_bytes:
            self._add_hole(offset + needed_bytes, hole_bytes - needed_bytes)

        if self._watcher is not None:
            self._watcher.allocated(offset, size_bytes)
        return offset

    def restore(self, extents: Iterable[tuple[int, int]]) -> None:
        """Allocate the extents of a previous run, (offset, size) each. The allocator must be empty, and the extents
        sorted and disjoint."""
        self.claim(0)

        end = 0
        for offset, size_bytes in extents:
            if offset > end:
                self._add_hole(end, offset - end)
            end = offset + page_aligned(size_bytes)

        if end < self.capacity_bytes:
            self._add_hole(end, self.capacity_bytes - end)

    def free(self, offset: int, size_bytes: int) -> int:
        """Free the extent that was allocated for `size_bytes`, and merge it with the holes beside it. Returns the
        offset of the merged hole."""
        end = offset + page_aligned(size_bytes)
        assert offset not in self._size_at
        assert end not in self._offset_before

        if self._watcher is not None:
            self._watcher.vacated(offset, size_bytes)

        if offset in self._offset_before:
            offset = self._offset_before[offset]
            self.claim(offset)
        if end in self._size_at:
            end += self.claim(end)
        self._add_hole(offset, end - offset)
        return offset

    def fits(self, size_bytes: int) -> bool:
        """Whether some hole is large enough for `size_bytes`."""
        return bool(self._sizes) and self._sizes[-1] >= size_bytes

    def usable_bytes(self, size_bytes: int) -> int:
        """The free space that chunks of `size_bytes` can take. A full store with mixed sizes has many smaller holes."""
        needed_bytes = page_aligned(size_bytes)
        large_enough = self._sizes[bisect_left(self._sizes, needed_bytes) :]
        return sum(len(self._offsets_of_size[size]) * (size - size % needed_bytes) for size in large_enough)

    def holes(self) -> list[tuple[int, int]]:
        """The free extents, (offset, size) each."""
        return list(self._size_at.items())

    def hole_at(self, offset: int) -> int:
        """The size of the hole that begins at `offset`; 0 if none does."""
        return self._size_at.get(offset, 0)

    def claim(self, offset: int) -> int:
        """Allocate the whole hole at `offset`. Returns its size."""
        size_bytes = self._size_at.pop(offset)
        del self._offset_before[offset + size_bytes]
        self.free_bytes -= size_bytes

        offsets = self._offsets_of_size[size_bytes]
        if offset == next(reversed(offsets)):
            offsets.popitem()  # `del` would leave a tombstone in the dict that slows down the next `reversed`
        else:
            del offsets[offset]
        if not offsets:
            del self._offsets_of_size[size_bytes]
            del self._sizes[bisect_left(self._sizes, size_bytes)]
        return size_bytes

    def _add_hole(self, offset: int, size_bytes: int) -> None:
        self._size_at[offset] = size_bytes
        self._offset_before[offset + size_bytes] = offset
        self.free_bytes += size_bytes

        if size_bytes not in self._offsets_of_size:
            self._offsets_of_size[size_bytes] = {}
            insort(self._sizes, size_bytes)
        self._offsets_of_size[size_bytes][offset] = None


def gaps(capacity_bytes: int, taken: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """The ranges, (start, end) each, between the extents `taken`, (offset, size) each."""
    start = 0
    for offset, size_bytes in sorted([*taken, (capacity_bytes, 0)]):
        yield start, offset
        start = offset + page_aligned(size_bytes)
