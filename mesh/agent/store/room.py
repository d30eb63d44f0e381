"""Makes room for a chunk in a full store.

Among chunks of one size, one eviction frees the extent that the next chunk takes. Tails and hybrid models mix sizes.
Then the victims are scattered, and evicting until a large enough hole appears would empty most of the store. So:

1. Evict in the policy's order, until the victims add up to the size that is needed.
2. If the freed holes are not contiguous, clear one *window*: a contiguous range of that size.

In memory, the window's chunks (even pinned ones) are moved into the holes. If they do not fit there, eviction continues
in its order, up to `EVICTED_MAX` times the size. No chunk is evicted for its position, since a hit ends at the first
missing chunk. On a disk, where moving needs I/O, a window is evicted if all its chunks are nearly as cold as the next
victim, together with the chunks that continue them. Until there is such a window, eviction continues in its order.

A chunk that cannot fit between the leased ones is refused before anything is evicted for it. No I/O but `move`. Runs on
the agent's event loop.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

from kvmesh.agent.store.chains import lineage
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.extents import Extent, ExtentAllocator, gaps
from kvmesh.agent.store.keeps import KeptChunks
from kvmesh.protocol.arena import page_aligned

EVICTED_MAX: Final = 64
"""A chunk is refused if evicting this multiple of its size has not made room for it."""
WINDOWS_TRIED: Final = 16
"""How many candidate windows (contiguous ranges to clear) that start at a cold chunk are tried before any others."""
IDLE_SHARE_MIN: Final = 0.75
"""A disk evicts a chunk for its position only if it has been idle for this share of the next victim's idle time."""


class Occupancy(Protocol):
    """The parts of a store that cannot be evicted."""

    def room_bytes(self) -> int:
        """The store's capacity minus the bytes that cannot be evicted."""

    def fixed_extents(self) -> list[tuple[int, int]]:
        """The (offset, size) of each extent that can be neither evicted nor moved."""


@dataclass(slots=True)
class RoomRequest:
    """The room that one new chunk needs, and what must stay."""

    key: bytes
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
    """The keys of `prefix_end` and its ancestors. Filled in only if a disk's windows are examined."""

    @property
    def is_over_budget(self) -> bool:
        """Whether nothing more may be evicted for the new chunk."""
        return self.evicted_bytes >= EVICTED_MAX * self.size_bytes

    def may_evict(self, chunk: Chunk) -> bool:
        """Whether a chunk on a disk may be evicted ahead of the eviction order, to clear a contiguous range."""
        is_needed = chunk.key in self.needed or (chunk.place and chunk.place in self.places)
        return chunk.is_evictable and not is_needed


class _Window(NamedTuple):
    """A contiguous range of holes and chunks that can be cleared to make room for a new chunk."""

    holes: list[int]
    """The offsets of the holes in the range."""
    chunks: list[Chunk]

    @property
    def largest_bytes(self) -> int:
        """The extent of its largest chunk."""
        return page_aligned(max((chunk.size_bytes for chunk in self.chunks), default=0))


class RoomMaker:
    """Frees contiguous space in one store.

    `evict(victim, key)`: removes a chunk for the new chunk `key`, without freeing its extent.
    `move`: copies a chunk to another offset. None if the store cannot move chunks.
    """

    def __init__(
        self,
        extents: ExtentAllocator,
        order: Eviction,
        kept: KeptChunks,
        evict: Callable[[Chunk, bytes], None],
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
            hole_starts.append(self._drop(victim, request))
            if (offset := self._extents.allocate(size_bytes)) is not None:
                return offset
            victim = self._victim(request)

        if self._extents.free_bytes < size_bytes:
            return None

        cold_starts = [chunk.offset for chunk in itertools.islice(self._order.victims(), WINDOWS_TRIED)]
        starts = [*hole_starts[:WINDOWS_TRIED], *cold_starts, *range_starts]
        if self._move is None:
            return self._evict_window(starts, request)
        return self._compact(starts, request)

    # --- in memory -------------------------------------------------------------------------------------------------
    def _compact(self, starts: Iterable[int], request: RoomRequest) -> int | None:
        """Move the chunks of a window away, and allocate it. Each further victim's hole is one more window to try."""
        size_bytes = request.size_bytes
        while (window := self._movable_window(starts, size_bytes)) is None:
            victim = None if request.is_over_budget else self._victim(request)
            if victim is None:
                return None

            starts = [self._drop(victim, request)]
            if self._extents.fits(size_bytes):
                return self._extents.allocate(size_bytes)

        self._move_out(window, request)
        return self._extents.allocate(size_bytes)

    def _movable_window(self, starts: Iterable[int], size_bytes: int) -> _Window | None:
        """The window whose largest chunk is the smallest. A chunk of `size_bytes` would need the hole that it makes."""
        windows = filter(None, (self._window(start, size_bytes) for start in starts))
        unleased = (window for window in windows if not any(chunk.leases for chunk in window.chunks))

        best = min(unleased, key=attrgetter("largest_bytes"), default=None)
        return best if best is not None and best.largest_bytes < size_bytes else None

    def _move_out(self, window: _Window, request: RoomRequest) -> None:
        """Empty a window, unless the evictions for that make room elsewhere first, or reach their bound.

        The window's extents stay allocated until the end, so that nothing moves into it.
        """
        assert self._move is not None
        claimed = [Extent(offset, self._extents.claim(offset)) for offset in window.holes]
        left = dict.fromkeys(sorted(window.chunks, key=attrgetter("size_bytes"), reverse=True))

        while left and not self._extents.fits(request.size_bytes):
            chunk = next(iter(left))
            target = self._extents.allocate(chunk.size_bytes)
            if target is not None:
                claimed.append(Extent(chunk.offset, chunk.size_bytes))
                del left[chunk]
                self._move(chunk, target)
                continue

            victim = None if request.is_over_budget else self._victim(request)
            if victim is None:
                break
            if victim in left:
                claimed.append(Extent(victim.offset, victim.size_bytes))
                del left[victim]
                self._evict(victim, request.key)
            else:
                self._drop(victim, request)

        for extent in claimed:
            self._extents.free(*extent)

    # --- on a disk -------------------------------------------------------------------------------------------------
    def _evict_window(self, starts: Sequence[int], request: RoomRequest) -> int | None:
        """Evict the first window that may go, and allocate it. Each further victim's hole is one more to try."""
        size_bytes = request.size_bytes
        request.needed = self._prefix_keys(request)

        while not request.is_over_budget and (victim := self._victim(request)) is not None:
            idle_s = IDLE_SHARE_MIN * self._order.idle_s(victim)
            windows = filter(None, (self._window(start, size_bytes) for start in starts))
            choices = (self._with_descendants(window, idle_s, request) for window in windows)

            for chunk in next(filter(None, choices), [victim]):
                starts = [self._drop(chunk, request)]
            if self._extents.fits(size_bytes):
                return self._extents.allocate(size_bytes)
        return None

    def _with_descendants(self, window: _Window, idle_s: float, request: RoomRequest) -> list[Chunk]:
        """The chunks of a window and all that continue them, each before its parent. Empty if one of them must stay,
        has been idle for less than `idle_s`, or if they are too many."""
        left_bytes = EVICTED_MAX * request.size_bytes - request.evicted_bytes
        keys = {chunk.key for chunk in window.chunks}
        chunks = [chunk for chunk in window.chunks if chunk.parent not in keys]

        for chunk in chunks:
            left_bytes -= page_aligned(chunk.size_bytes)
            if left_bytes < 0 or not request.may_evict(chunk) or self._order.idle_s(chunk) < idle_s:
                return []
            chunks += self._order.chains.children(chunk.key)
        return list(dict.fromkeys(reversed(chunks)))

    # --- in both ---------------------------------------------------------------------------------------------------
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

    def _drop(self, victim: Chunk, request: RoomRequest) -> int:
        """Evict a chunk. Returns the offset of the hole that it leaves."""
        request.evicted_bytes += page_aligned(victim.size_bytes)
        self._evict(victim, request.key)
        return self._extents.free(victim.offset, victim.size_bytes)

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
