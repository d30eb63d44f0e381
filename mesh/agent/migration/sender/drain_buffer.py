"""Keeps the chunks of a drain's offer in memory while a peer reads them, and loads those that are only on disk.

Memory is usually full, and the load must not evict a chunk that has yet to move. So the next victims are handed over
ahead of their turn, and later loads reuse their room. Neither the load nor the peer's read counts as a use. Runs on the
agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.migration.adoption_room import next_victims
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.protocol.arena import page_aligned

MEMORY_SHARE_MAX: Final = 1 / 8
"""One offer loads at most this share of the usable memory."""
FRAGMENTATION_FACTOR: Final = 2
"""Victims of other sizes leave scattered holes, so a load may evict more bytes than it needs."""


class DrainBuffer:
    """The memory of a node that moves or copies its chunks. `save(chunks)` hands over chunks that it must evict."""

    def __init__(self, store: Store, disk: DiskTier, save: Callable[[list[Chunk]], Awaitable[None]]) -> None:
        self._store = store
        self._disk = disk
        self._save = save
        self._loading = asyncio.Lock()
        self._held_chunks = 0
        self._released = asyncio.Event()

    @contextlib.asynccontextmanager
    async def holding(self, chunks: Sequence[Chunk], *, loads: bool) -> AsyncIterator[Sequence[Chunk]]:
        """Yields the prefix of `chunks` that is to be offered. `loads`: False within `save`, or if no bytes move."""
        held: dict[bytes, Chunk] = {}
        loaded: list[bytes] = []

        def hold() -> None:
            others = [chunk.key for chunk in chunks if chunk.key not in held]
            for copy in filter(None, map(self._store.begin_copy, others)):
                held[copy.key] = copy
                self._held_chunks += 1

        try:
            if loads:
                async with self._loading:  # holding chunks changes the victims of another offer's load
                    hold()
                    while self._lacks_room(chunks[0]) and self._held_chunks > len(held):
                        self._released.clear()
                        await self._released.wait()

                    loaded = await self._load([chunk for chunk in chunks if chunk.key not in held])
                    hold()

                # If memory has no room at all, the peer's read waits for it.
                yield list(itertools.takewhile(lambda chunk: chunk.key in held, chunks)) or chunks[:1]
            else:
                hold()
                yield chunks
        finally:
            for copy in held.values():
                self._store.end_copy(copy)
            self._store.order.evict_first(filter(None, map(self._store.get, loaded)))
            self._held_chunks -= len(held)
            self._released.set()

    def _lacks_room(self, chunk: Chunk) -> bool:
        return self._store.get(chunk.key) is None and self._store.room_bytes() < page_aligned(chunk.size_bytes)

    async def _load(self, chunks: Sequence[Chunk]) -> list[bytes]:
        """Read the first of these chunks from the disks. Returns their keys."""
        keys = [chunk.key for chunk in chunks if self._disk.get(chunk.key)]
        if not keys:
            return []

        extent_bytes = page_aligned(chunks[0].size_bytes)
        del keys[max(1, int(MEMORY_SHARE_MAX * self._store.room_bytes()) // extent_bytes) :]

        saved: set[Chunk] = set()
        while True:
            victims = next_victims(self._store, FRAGMENTATION_FACTOR * len(keys), extent_bytes)
            unsaved = [chunk for chunk in victims if chunk not in saved and not self._disk.get(chunk.key)]
            if not unsaved:
                break
            saved.update(unsaved)
            await self._save(unsaved)

        reading = self._disk.bring(keys, is_use=False)
        if reading is not None:
            await asyncio.shield(reading)  # its threads write to the arena
        return keys
