"""Makes room for a chunk in a full store.

Among chunks of one size, one eviction frees the extent that the next chunk takes. Among mixed sizes, which every hybrid
model has, the victims are scattered, and evicting until a large enough hole happens would empty most of the store. So:

1. Evict in the policy's order, until the victims add up to the size that is needed.
2. If their holes do not join, clear one window of that size. In memory its chunks move into the holes, pinned ones too,
   so the order of eviction is kept. On a disk, where moving is I/O, they are evicted.

That evicts at most `EVICTED_MAX` times the size, unless a single victim is larger. A chunk that cannot fit is refused
before anything is evicted for it. No I/O but `move`. Runs on the agent's loop.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container
from typing import Final

from kvmesh.store.chunk import Chunk
from kvmesh.store.eviction import Eviction, lineage
from kvmesh.store.extents import ExtentAllocator, gaps, page_aligned
from kvmesh.store.keeps import KeptChunks

EVICTED_MAX: Final = 4
WINDOWS_TRIED: Final = 16
"""How many windows that begin at a cold chunk are tried before any other window."""


class RoomMaker:
    """For one store. `evict` removes a chunk, but not its extent. `move` copies a chunk to another offset."""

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
        self._left_bytes = 0
        """How much more may be evicted for the current chunk."""
        self._evicts_kept = True
        self._places: Container[int] = ()

    def allocate(
        self,
        size_bytes: int,
        prefix_end: bytes,
        taken: Callable[[], list[tuple[int, int]]],
        *,
        places: Container[int] = (),
        evicts_kept: bool = True,
    ) -> int | None:
        """The offset of a new extent. `prefix_end` and the chunks before it stay, and those at `places`. `taken` lists
        the extents that cannot be evicted, (offset, size) each. `evicts_kept`: kept chunks go if no others can."""
        self._evicts_kept, self._places = evicts_kept, places
        need, victim = page_aligned(size_bytes), self._victim(prefix_end)
        if victim is not None and page_aligned(victim.size_bytes) >= need:
            self._drop(victim)
            return self._extents.allocate(need)
        blocked = taken()
        fixed = [one for one in blocked if not self._can_move(self.by_offset.get(one[0]))]
        free = [(start, end) for start, end in gaps(self._extents.capacity_bytes, fixed) if end - start >= need]
        if not free or self._extents.capacity_bytes - sum(page_aligned(size) for _, size in blocked) < need:
            return None
        self._left_bytes, holes = EVICTED_MAX * need, []
        while victim is not None and self._left_bytes > (EVICTED_MAX - 1) * need:
            holes.append(victim.offset)
            self._drop(victim)
            if (offset := self._extents.allocate(need)) is not None:
                return offset
            victim = self._victim(prefix_end)
        if self._extents.free_bytes < need:
            return None
        needed = {chunk.key for chunk in lineage(self._order.chunks, prefix_end, set())}
        cold = (chunk.offset for chunk in itertools.islice(self._order.victims(), WINDOWS_TRIED))
        starts = (*holes[:WINDOWS_TRIED], *cold, *(start for start, _ in free))
        for spares_kept, start in itertools.product((True, False) if evicts_kept else (True,), starts):
            window = self._extents.window(start, need)
            chunks = [self.by_offset.get(offset) for offset, is_free in window if not is_free]
            needed.update(one.key for one in chunks if one is not None and one.place and one.place in places)
            if window and all(self._can_move(one) or _can_evict(one, needed, spares_kept) for one in chunks):
                return self._clear(window, prefix_end, needed, need)
        return None

    def _clear(self, window: list[tuple[int, bool]], prefix_end: bytes, needed: set[bytes], need: int) -> int | None:
        """Empty a window, whose extents stay allocated meanwhile: nothing may move into it."""
        claimed = [self._extents.claim(offset) for offset, is_free in window if is_free]
        chunks = [self.by_offset[offset] for offset, is_free in window if not is_free]
        for chunk in chunks:
            chunk.copies += 1  # so that the search below does not pick it as a victim
        for chunk in sorted(chunks, key=lambda one: (_can_evict(one, needed, True), -one.size_bytes)):
            target = self._extents.allocate(chunk.size_bytes) if self._move is not None else None
            while target is None and self._move is not None and not _can_evict(chunk, needed, True):
                victim = self._order.victim(prefix_end, self._places)
                # Save eviction budget for the window itself.
                if victim is None or self._left_bytes - victim.size_bytes < 2 * need:
                    break
                self._drop(victim)
                target = self._extents.allocate(chunk.size_bytes)
            if target is not None and self._move is not None:
                claimed.append(chunk.offset)
                self._move(chunk, target)
            elif _can_evict(chunk, needed, False):
                claimed.append(chunk.offset)
                self._evict(chunk)
        for chunk in chunks:
            chunk.copies -= 1
        for offset in claimed:
            self._extents.free(offset)
        return self._extents.allocate(need)

    def _can_move(self, chunk: Chunk | None) -> bool:
        return self._move is not None and chunk is not None and not chunk.leases

    def _drop(self, victim: Chunk) -> None:
        self._left_bytes -= page_aligned(victim.size_bytes)
        self._evict(victim)
        self._extents.free(victim.offset)

    def _victim(self, prefix_end: bytes) -> Chunk | None:
        """The policy's victim. If there is none, some retained chunks lose their retention."""
        if (victim := self._order.victim(prefix_end, self._places)) is not None or not (
            self._kept.chunks and self._evicts_kept
        ):
            return victim
        needed = {chunk.key for chunk in lineage(self._order.chunks, prefix_end, set())}

        def is_free(chunk: Chunk) -> bool:
            return not (chunk.leases or chunk.pinned or chunk.key in needed)

        while any(map(is_free, self._kept.chunks.values())):
            if free := list(filter(is_free, self._kept.give_up_some())):
                self._order.demote([chunk.key for chunk in free])
                return free[0]
        return None


def _can_evict(chunk: Chunk | None, needed: set[bytes], spares_kept: bool) -> bool:
    if chunk is None or chunk.leases or chunk.pinned or chunk.key in needed:
        return False
    return not (spares_kept and chunk.is_kept)
