"""Makes room for a chunk in a full store.

Among chunks of one size, one eviction frees the extent that the next chunk takes. Among mixed sizes, which every hybrid
model has, the victims are scattered, and evicting until a large enough hole appears would empty most of the store. So:

1. Evict in the policy's order, until the victims add up to the size that is needed.
2. If the freed holes are not contiguous, clear one *window*: a contiguous range of that size. In memory, the window's
   chunks (even pinned ones) are moved into the holes, which preserves the eviction order. On a disk, where moving needs
   I/O, they are evicted.

That evicts at most `EVICTED_MAX` times the size, unless a single victim is larger. A chunk that cannot fit is refused
before anything is evicted for it. No I/O but `move`. Runs on the agent's event loop.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from kvmesh.store.chains import lineage
from kvmesh.store.chunk import Chunk
from kvmesh.store.eviction import Eviction
from kvmesh.store.extents import Extent, ExtentAllocator, gaps, page_aligned
from kvmesh.store.keeps import KeptChunks

EVICTED_MAX: Final = 4
WINDOWS_TRIED: Final = 16
"""How many candidate windows (contiguous ranges to clear) that start at a cold chunk are tried before any others."""


class Occupancy(Protocol):
    """The parts of a store that cannot be evicted."""

    def room_bytes(self) -> int:
        """The store's capacity minus the bytes that cannot be evicted."""

    def fixed_extents(self) -> list[tuple[int, int]]:
        """The (offset, size) of each extent that can be neither evicted nor moved."""


@dataclass(slots=True)
class RoomRequest:
    """The room that one new chunk needs, and what must stay."""

    size_bytes: int
    """Page-aligned."""
    prefix_end: bytes
    """The key of a chunk that must not be evicted, along with its ancestors."""
    places: Container[int]
    """Chunks at these prompt positions must not be evicted: see `Chunk.place`."""
    evicts_kept: bool
    """Whether retained chunks may be evicted as a last resort."""
    evicted_bytes: int = 0
    needed: set[bytes] = field(default_factory=set)
    """The keys of chunks that must not be evicted. Filled in as candidate windows are examined."""

    def may_evict(self, chunk: Chunk, *, spares_kept: bool) -> bool:
        """Whether a chunk may be evicted ahead of the eviction order, to clear a contiguous range."""
        if chunk.leases or chunk.pinned or chunk.key in self.needed:
            return False
        return not (spares_kept and chunk.is_kept)


class _Window(NamedTuple):
    """A contiguous range of holes and chunks that can be cleared to make room for a new chunk."""

    holes: list[int]
    """The offsets of the holes in the range."""
    chunks: list[Chunk]


class RoomMaker:
    """Frees contiguous space in one store.

    `evict`: removes a chunk without freeing its extent.
    `move`: copies a chunk to another offset. None if the store cannot move chunks.
    """

    def __init__(
        self,
        extents: ExtentAllocator,
        order: Eviction,
        kept: KeptChunks,
        evict: Callable[[Chunk], None],
        move: Callable[[Chunk, int], None] | None,
    ) -> None:
        self.by_offset: dict[int, Chunk] = {}
        """The held chunks by offset, which the store keeps up to date."""
        self._extents = extents
        self._order = order
        self._kept = kept
        self._evict = evict
        self._move = move

    def allocate(self, request: RoomRequest, occupancy: Occupancy) -> int | None:
        """The offset of a new extent; None if no room can be made."""
        size_bytes = request.size_bytes
        victim = self._victim(request)
        if victim is not None and page_aligned(victim.size_bytes) >= size_bytes:
            self._drop(victim, request)
            return self._extents.allocate(size_bytes)

        ranges = gaps(self._extents.capacity_bytes, occupancy.fixed_extents())
        range_starts = [start for start, end in ranges if end - start >= size_bytes]
        if not range_starts or occupancy.room_bytes() < size_bytes:
            return None

        hole_starts = []
        while victim is not None and request.evicted_bytes < size_bytes:
            hole_starts.append(victim.offset)
            self._drop(victim, request)
            if (offset := self._extents.allocate(size_bytes)) is not None:
                return offset
            victim = self._victim(request)

        if self._extents.free_bytes < size_bytes:
            return None

        cold_starts = [chunk.offset for chunk in itertools.islice(self._order.victims(), WINDOWS_TRIED)]
        window = self._find_window([*hole_starts[:WINDOWS_TRIED], *cold_starts, *range_starts], request)
        if window is None:
            return None

        self._clear(window, request)
        return self._extents.allocate(size_bytes)

    def _find_window(self, starts: Sequence[int], request: RoomRequest) -> _Window | None:
        """The first window that can be cleared, if possible without evicting a retained chunk."""
        request.needed = self._prefix_keys(request)
        passes = (True, False) if request.evicts_kept else (True,)

        for spares_kept, start in itertools.product(passes, starts):
            window = self._window(start, request.size_bytes)
            if window is None:
                continue

            request.needed.update(chunk.key for chunk in window.chunks if chunk.place and chunk.place in request.places)
            if all(
                self._can_move(chunk) or request.may_evict(chunk, spares_kept=spares_kept) for chunk in window.chunks
            ):
                return window
        return None

    def _window(self, start: int, size_bytes: int) -> _Window | None:
        """The extents that cover `size_bytes` from `start` on. None if one is neither a hole nor a held chunk."""
        window = _Window([], [])
        offset = start
        while offset < start + size_bytes:
            if hole_bytes := self._extents.hole_at(offset):
                window.holes.append(offset)
                offset += hole_bytes
            elif (chunk := self.by_offset.get(offset)) is not None:
                window.chunks.append(chunk)
                offset += page_aligned(chunk.size_bytes)
            else:
                return None
        return window

    def _clear(self, window: _Window, request: RoomRequest) -> None:
        """Move or evict a window's chunks. Its extents stay allocated until the end, so that nothing moves into it."""
        claimed = [Extent(offset, self._extents.claim(offset)) for offset in window.holes]
        for chunk in window.chunks:
            chunk.copies += 1  # so that the search for victims does not pick it

        def priority(chunk: Chunk) -> tuple[bool, int]:
            return request.may_evict(chunk, spares_kept=True), -chunk.size_bytes

        for chunk in sorted(window.chunks, key=priority):
            extent = Extent(chunk.offset, chunk.size_bytes)
            if self._relocate(chunk, request):
                claimed.append(extent)
            elif request.may_evict(chunk, spares_kept=False):
                claimed.append(extent)
                self._evict(chunk)

        for chunk in window.chunks:
            chunk.copies -= 1
        for extent in claimed:
            self._extents.free(*extent)

    def _relocate(self, chunk: Chunk, request: RoomRequest) -> bool:
        """Try to move a chunk out of its window, and return whether it moved.

        If the chunk must not be evicted and no hole fits it, other chunks are evicted to make one.
        """
        if self._move is None:
            return False

        target = self._extents.allocate(chunk.size_bytes)
        budget_bytes = (EVICTED_MAX - 2) * request.size_bytes  # leaves budget for evicting the window's own chunks
        while target is None and not request.may_evict(chunk, spares_kept=True):
            victim = self._order.victim(request.prefix_end, request.places)
            if victim is None or request.evicted_bytes + victim.size_bytes > budget_bytes:
                break
            self._drop(victim, request)
            target = self._extents.allocate(chunk.size_bytes)

        if target is not None:
            self._move(chunk, target)
        return target is not None

    def _can_move(self, chunk: Chunk) -> bool:
        return self._move is not None and not chunk.leases

    def _drop(self, victim: Chunk, request: RoomRequest) -> None:
        request.evicted_bytes += page_aligned(victim.size_bytes)
        self._evict(victim)
        self._extents.free(victim.offset, victim.size_bytes)

    def _victim(self, request: RoomRequest) -> Chunk | None:
        """The policy's victim. If there is none, some retained chunks lose their retention."""
        victim = self._order.victim(request.prefix_end, request.places)
        if victim is not None or not (self._kept.chunks and request.evicts_kept):
            return victim

        prefix_keys = self._prefix_keys(request)

        def is_only_kept(chunk: Chunk) -> bool:
            return not (chunk.leases or chunk.pinned or chunk.key in prefix_keys)

        while any(map(is_only_kept, self._kept.chunks)):
            if released := list(filter(is_only_kept, self._kept.give_up_some())):
                self._order.demote([chunk.key for chunk in released])
                return released[0]
        return None

    def _prefix_keys(self, request: RoomRequest) -> set[bytes]:
        return {chunk.key for chunk in lineage(self._order.chunks, request.prefix_end, set())}
