"""Copies the cache of a host that has lost its engines to the cache nodes, with ``--ephemeral-disks``.

Autoscalers remove such a host some minutes later, and most do not wait for its agent to drain. The copy is a `Drain`
that leaves the agent in service, with all its chunks. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from kvmesh.discovery import Discovery
from kvmesh.migration.sender.drain import Drain
from kvmesh.protocol.queries import cache_bytes_of
from kvmesh.routing.engine_loads import EngineLoads
from kvmesh.store.chunk import Chunk

WITHOUT_ENGINE_S: Final = 60.0
"""The copy begins after this long without an engine, and is repeated at most this often."""
POLL_S: Final = 1.0

log = logging.getLogger(__name__)


class IdleCopy:
    """Starts and stops the copy.

    `held_chunks()`: all chunks of this node, the most valuable first.
    `is_stopping()`: whether the agent drains or shuts down.
    """

    def __init__(
        self,
        discovery: Discovery,
        engines: EngineLoads,
        new_copy: Callable[[], Drain],
        held_chunks: Callable[[], list[Chunk]],
        is_stopping: Callable[[], bool],
    ) -> None:
        self._discovery = discovery
        self._engines = engines
        self._new_copy = new_copy
        self._held_chunks = held_chunks
        self._is_stopping = is_stopping

    async def run(self) -> None:
        """Copy whenever the host is idle, and its chunks or the cache nodes have changed. Never returns."""
        copied = None
        due_at = math.inf
        while True:
            await asyncio.sleep(POLL_S)
            if not self._is_idle():
                copied = None
                due_at = math.inf
                continue

            due_at = min(due_at, time.monotonic() + WITHOUT_ENGINE_S)
            if time.monotonic() >= due_at and self._state() != copied:
                copied = self._state()
                await self._copy_while_idle()
                due_at = math.inf

    def _is_idle(self) -> bool:
        return self._engines.have_all_ended and not self._is_stopping()

    def _state(self) -> tuple[int, set[tuple[str, int]]]:
        """The version of this node's chunks, and the live cache nodes with their epochs."""
        journal = self._discovery.journal
        assert journal is not None

        live = (member for member in self._discovery.members() if member.state == "alive")
        return journal.seq, {(member.name, member.epoch) for member in live if cache_bytes_of(member.meta)}

    async def _copy_while_idle(self) -> None:
        copying = asyncio.create_task(self._copy())
        try:
            while self._is_idle() and not copying.done():
                await asyncio.wait([copying], timeout=POLL_S)
        finally:
            copying.cancel()
            await asyncio.wait([copying])

        if copying.cancelled():
            log.info("the copy to the cache nodes has stopped: an engine is back, or this agent drains")
        else:
            copying.result()

    async def _copy(self) -> None:
        copy = self._new_copy()
        if not await copy.find_peers(math.inf):
            log.info("this host has no engine, and no cache node takes a copy of its cache")
            return

        log.info("this host has no engine: copying its cache to the cache nodes (--ephemeral-disks)")
        await copy.run(self._held_chunks(), math.inf)

        document = copy.document()
        copied_chunks = sum(node["chunks"] for node in document["nodes"])
        log.info("copied: %d chunks are on other nodes; %d did not fit", copied_chunks, document["lost"]["chunks"])
