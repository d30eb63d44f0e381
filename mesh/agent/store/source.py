"""Lends the chunks of a node's store to its transport, so that peers can read them.

Each loan has a lease of its own in the store. The transport may end a loan in any thread, but only the loop may use the
store. Runs on the agent's event loop, except for `StoreLoan.release`.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.inspector import Inspector
from kvmesh.agent.store.store import Store
from kvmesh.protocol.arena import Arena
from kvmesh.transport.interface import Region


class StoreSource:
    """The store as a transport's source of chunks: `kvmesh.transport.interface.BringingSource`."""

    def __init__(
        self,
        store: Store,
        arena: Arena,
        inspector: Inspector,
        bring: Callable[[Sequence[bytes]], asyncio.Future[Any] | None],
        on_lend: Callable[[bytes], None],
        may_lend: Callable[[Chunk], bool],
    ) -> None:
        """Must be called on the agent's event loop."""
        self._on_lend = on_lend
        self._may_lend = may_lend
        self.bring = bring
        self._store = store
        self._arena = arena
        self._inspector = inspector
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        store.add_owner(self)

    @property
    def region(self) -> Region:
        """The whole arena."""
        return Region(self._arena.fileno(), self._arena.address, self._arena.size_bytes)

    def lend(self, key: bytes) -> StoreLoan | None:
        """The chunk `key`, which is not evicted until the loan is released."""
        chunk = self._store.lease(self, key, time.monotonic())
        if chunk is None:
            return None
        if not self._may_lend(chunk):
            self._store.release(self, chunk)
            return None

        self._on_lend(key)
        return StoreLoan(self, chunk, self._arena.view(chunk.offset, chunk.size_bytes))

    def suspect(self, key: bytes) -> None:
        """Schedule a checksum verification of a chunk that may be corrupt."""
        self._inspector.suspect(key)

    def take_back(self, chunk: Chunk) -> None:
        """Release the lease of a loan that has ended. Any thread may call this."""
        if threading.get_ident() == self._thread:
            self._store.release(self, chunk)
            return
        with contextlib.suppress(RuntimeError):  # the loop is closed: so is the store
            self._loop.call_soon_threadsafe(self._store.release, self, chunk)


class StoreLoan:
    """One lent chunk."""

    __slots__ = ("_chunk", "_source", "buffer", "checksum", "offset")

    def __init__(self, source: StoreSource, chunk: Chunk, buffer: memoryview) -> None:
        self._source: StoreSource | None = source
        self._chunk = chunk
        self.buffer = buffer
        self.offset = chunk.offset
        self.checksum = chunk.checksum

    def release(self) -> None:
        """Give the chunk back. A second call does nothing."""
        source = self._source
        self._source = None
        if source is not None:
            source.take_back(self._chunk)
