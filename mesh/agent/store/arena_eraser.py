"""Overwrites with zeros what deleted and evicted chunks have left in the arena.

It knows one state for each page, which takes 1/4096 of the arena's size:

| a page that is | has | becomes so when |
|---|---|---|
| clean | zeros, and perhaps no memory yet | the arena is new, or the page was erased |
| used | a chunk, or whatever its writer finds and writes there | its extent is allocated |
| stale | bytes that belong to no chunk | its extent is freed or quarantined |

Only stale pages are erased. They stay free meanwhile, so erasing takes no room from a put. A put that is given pages
which the thread is erasing waits for that one batch. An extent that is leased or reserved when its turn comes is erased
once it is freed, unless a new chunk has overwritten it.

Knows nothing of chunks. Runs on the agent's event loop; a thread writes the zeros.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Iterable
from typing import Final

from kvmesh.base.limits import EXTENT_ALIGNMENT_BYTES as PAGE
from kvmesh.protocol.arena import Arena, page_aligned

BATCH_PAGES_MAX: Final = 1024
"""4 MiB take under a millisecond, which is the longest that a put waits."""
SEARCHED_PAGES_MAX: Final = 1 << 20
"""How many pages are searched for stale ones before yielding to the event loop."""

_USED: Final = b"\1"
_STALE: Final = b"\2"
_USED_TO_STALE: Final = bytes.maketrans(_USED, _STALE)
_STALE_RUN: Final = re.compile(_STALE + b"+")


class ArenaEraser:
    """The stale pages of one arena, and the background task that erases them."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._pages = bytearray(arena.size_bytes // PAGE)
        self._next_page = len(self._pages)
        """How far the pass over the whole arena has come."""
        self._erased_when_freed: set[int] = set()
        """The offsets of allocated extents that may have bytes which a pass should have erased."""
        self._freed: dict[int, int] = {}
        """Such extents, once they are freed: the end page of each, by its first page."""

        self._batch: list[range] = []
        """The pages that the thread is to erase, ascending. It holds `_lock` while it does."""
        self._lock = threading.Lock()
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def is_erasing(self) -> bool:
        """Whether extents that were free at the last `erase` may still have their bytes."""
        return self._next_page < len(self._pages)

    def erase(self, busy_offsets: Iterable[int]) -> None:
        """Erase all stale pages in the background, and the extents at `busy_offsets` once they are freed."""
        self._erased_when_freed.update(busy_offsets)
        self._cancel_batch()
        self._next_page = 0
        self._start()

    async def close(self) -> None:
        """Stop. The arena is not touched afterwards."""
        self._is_closed = True
        self._cancel_batch()
        if self._task is not None:
            await self._task

    # --- the life of an extent -------------------------------------------------------------------------------------
    def allocated(self, offset: int, size_bytes: int) -> None:
        """An extent may be written once this has returned."""
        first, end = _pages_of(offset, size_bytes)
        if self._task is not None and self._pages.find(_STALE, first, end) >= 0:
            self._erased_when_freed.add(offset)
            if self._batch and first < self._batch[-1].stop and self._batch[0].start < end:
                self._cancel_batch()

        self._pages[first:end] = _USED * (end - first)

    def filled(self, offset: int, size_bytes: int) -> None:
        """A chunk has overwritten its extent, except for the rest of its last page."""
        self._erased_when_freed.discard(offset)
        if padding_bytes := -size_bytes % PAGE:
            self._arena.zero(offset + size_bytes, padding_bytes)

    def vacated(self, offset: int, size_bytes: int) -> None:
        """Nobody reads or writes an extent any more."""
        first, end = _pages_of(offset, size_bytes)
        self._pages[first:end] = self._pages[first:end].translate(_USED_TO_STALE)

        if offset in self._erased_when_freed:
            self._erased_when_freed.remove(offset)
            self._erase_later(first, end)
            self._start()

    # --- internals -------------------------------------------------------------------------------------------------
    def _start(self) -> None:
        if self._task is None and not self._is_closed:
            self._task = asyncio.create_task(self._run())

    def _erase_later(self, first: int, end: int) -> None:
        self._freed[first] = max(end, self._freed.get(first, 0))

    def _cancel_batch(self) -> None:
        """Wait for the thread if it has begun the batch. Otherwise its pages stay stale."""
        with self._lock:
            self._batch = []

    async def _run(self) -> None:
        try:
            while not self._is_closed and (self.is_erasing or self._freed):
                if self.is_erasing:
                    self._next_page = self._plan_batch(self._next_page, len(self._pages))
                else:
                    first, end = self._freed.popitem()
                    if (first := self._plan_batch(first, end)) < end:
                        self._erase_later(first, end)

                await (asyncio.to_thread(self._erase_batch) if self._batch else asyncio.sleep(0))
        finally:
            self._task = None

    def _plan_batch(self, first: int, end: int) -> int:
        """Make a batch of the first stale pages in a range. Returns where the search must go on: at the batch itself,
        since it may be cancelled."""
        end = min(end, first + SEARCHED_PAGES_MAX)
        batch = []
        left_pages = BATCH_PAGES_MAX
        while left_pages and (first := self._pages.find(_STALE, first, end)) >= 0:
            run = _STALE_RUN.match(self._pages, first, min(end, first + left_pages))
            assert run is not None
            batch.append(range(first, run.end()))
            left_pages -= run.end() - first
            first = run.end()

        self._batch = batch
        return batch[0].start if batch else end

    def _erase_batch(self) -> None:
        """In a thread."""
        with self._lock:
            for pages in self._batch:
                self._arena.zero(pages.start * PAGE, len(pages) * PAGE)
                self._pages[pages.start : pages.stop] = bytes(len(pages))


def _pages_of(offset: int, size_bytes: int) -> tuple[int, int]:
    return offset // PAGE, (offset + page_aligned(size_bytes)) // PAGE
