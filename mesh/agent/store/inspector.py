"""Inspection: checks whether a held chunk still has its original bytes, and removes it if not.

A chunk may be reported as corrupt by a client that verified it, by a peer that received it, or by the transport, which
verifies a chunk before it sends a part of it. Such a report may be wrong, since the network flips bits as well. So the
node hashes its own copy in a thread, and removes the chunk only if that copy is wrong. Then its extent is not used for
a while (`Store.quarantine`), and the journal removes it from the peers' cluster indexes.

Inspections run one at a time, from a queue of limited length. After each one the inspector rests nine times as long as
it took. So reports of corrupt chunks, from clients or peers, cost at most a tenth of one core. Runs on the agent's
loop; the loop goes on while the thread hashes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from typing import Final

from kvmesh.agent.store.store import Store
from kvmesh.protocol.arena import Arena
from kvmesh.transport.checksum import checksum

INSPECTION_REST: Final = 9.0
"""After each inspection the inspector rests this many times as long as it took: it uses at most a tenth of one core."""
SUSPECTS_MAX: Final = 64
"""The most reported chunks that may wait for inspection."""

log = logging.getLogger(__name__)


class Inspector:
    """Verifies the reported chunks of one store."""

    def __init__(self, store: Store, arena: Arena) -> None:
        self._store = store
        self._arena = arena
        self._queue: deque[bytes] = deque()
        self._task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        self.counts: Counter[str] = Counter()
        """Counts by outcome. "suspected": all reports. "sound": the local copy matched its checksum. "corrupt": it did
        not match, and was removed."""

    def suspect(self, key: bytes) -> None:
        """Inspect the chunk `key` soon. Returns at once."""
        self.counts["suspected"] += 1
        if key in self._queue or len(self._queue) >= SUSPECTS_MAX or self._closing.is_set():
            return

        self._queue.append(key)
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        """Stop. Waits for the hash that is being computed."""
        self._closing.set()
        self._queue.clear()
        if self._task is not None:
            await self._task

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._queue:
                began = loop.time()
                await self._inspect(self._queue.popleft())
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(INSPECTION_REST * (loop.time() - began)):
                        await self._closing.wait()
        finally:
            self._task = None

    async def _inspect(self, key: bytes) -> None:
        owner = object()
        self._store.add_owner(owner)
        try:
            chunk = self._store.lease(owner, key, time.monotonic())
            if chunk is None:
                return

            view = self._arena.view(chunk.offset, chunk.size_bytes)
            actual_checksum = await asyncio.to_thread(checksum, view)
            view.release()  # the thread may still refer to it, which would keep a closed arena mapped

            if actual_checksum == chunk.checksum:
                self.counts["sound"] += 1
            elif self._store.quarantine(chunk):
                self.counts["corrupt"] += 1
                log.error(
                    "chunk %s is corrupt in this node's memory (%d bytes at offset %d) and was dropped; if this "
                    "repeats, test the host's memory",
                    key.hex()[:16],
                    chunk.size_bytes,
                    chunk.offset,
                )
        finally:
            self._store.drop_owner(owner)
