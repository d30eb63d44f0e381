"""Copies the cache of a host that has lost its engines to the cache nodes, with ``--ephemeral-disks``.

Autoscalers remove such a host some minutes later, and most do not wait for its agent to drain. The copy is a `Drain`
that leaves the agent in service, with all its chunks.

An agent cannot tell a scale-down from an engine's restart. So while the cluster still serves this host's models, the
copy at first evicts nothing. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from kvmesh.agent.migration.sender.drain import COPY_STALL_S, Drain
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.usage.engine_loads import EngineLoads
from kvmesh.discovery.driver import Discovery
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.protocol.queries.member_meta import cache_bytes_of

WITHOUT_ENGINE_S: Final = 60.0
"""The copy begins after this long without an engine, and is repeated at most this often."""
RESTART_S: Final = 300.0
"""An engine that restarts is assumed to be back within this time."""
POLL_S: Final = 1.0

log = logging.getLogger(__name__)


class IdleCopy:
    """Starts and stops the copy.

    `loads()`: the load report of each agent. `new_copy(may_evict)`: see `Drain`.
    `held_chunks()`: all chunks of this node, the most valuable first.
    `is_stopping()`: whether the agent drains or shuts down.
    """

    def __init__(
        self,
        discovery: Discovery,
        engines: EngineLoads,
        loads: Callable[[], Awaitable[Mapping[str, NodeLoad]]],
        new_copy: Callable[[bool], Drain],
        held_chunks: Callable[[], list[Chunk]],
        is_stopping: Callable[[], bool],
    ) -> None:
        self._discovery = discovery
        self._engines = engines
        self._loads = loads
        self._new_copy = new_copy
        self._held_chunks = held_chunks
        self._is_stopping = is_stopping

    async def run(self) -> None:
        """Copy whenever the host is idle, and its chunks or the cache nodes have changed. Never returns."""
        copied = None
        idle_since = due_at = math.inf
        while True:
            await asyncio.sleep(POLL_S)
            if not self._is_idle():
                copied = None
                idle_since = due_at = math.inf
                continue

            now = time.monotonic()
            idle_since = min(idle_since, now)
            due_at = min(due_at, now + WITHOUT_ENGINE_S)
            if now < due_at:
                continue

            may_evict = now >= idle_since + RESTART_S or not await self._is_served_elsewhere()
            if (self._state(), may_evict) != copied:
                copied = self._state(), may_evict
                await self._copy_while_idle(may_evict=may_evict)
                due_at = math.inf

    async def _is_served_elsewhere(self) -> bool:
        """Whether running engines of other hosts serve all models that this host's engines have served."""
        own = self._engines.load(time.monotonic(), {}, is_draining=False)
        models = {engine.model for engine in own.statuses if engine.model}

        statuses = (engine for load in (await self._loads()).values() for engine in load.statuses)
        return bool(models) and models <= {engine.model for engine in statuses if engine.state == "up"}

    def _is_idle(self) -> bool:
        return self._engines.have_all_ended and not self._is_stopping()

    def _state(self) -> tuple[int, set[tuple[str, int]]]:
        """The version of this node's chunks, and the live cache nodes with their epochs."""
        journal = self._discovery.journal
        assert journal is not None

        live = (member for member in self._discovery.members() if member.state == "alive")
        return journal.seq, {(member.name, member.epoch) for member in live if cache_bytes_of(member.meta)}

    async def _copy_while_idle(self, *, may_evict: bool) -> None:
        copying = asyncio.create_task(self._copy(may_evict=may_evict))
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

    async def _copy(self, *, may_evict: bool) -> None:
        copy = self._new_copy(may_evict)
        if not await copy.find_peers(COPY_STALL_S):
            log.info("this host has no engine, and no cache node takes a copy of its cache")
            return

        log.info("this host has no engine: copying its cache to the cache nodes (--ephemeral-disks)")
        await copy.run(self._held_chunks(), math.inf)

        document = copy.document()
        copied_chunks = sum(node["chunks"] for node in document["nodes"])
        no_room = "did not fit" if may_evict else "did not fit into their free space"
        log.info(
            "copied: %d chunks are on other nodes, which evicted %d colder ones; %d %s",
            copied_chunks,
            document["displaced"]["chunks"],
            document["lost"]["chunks"],
            "were not taken" if document["timed_out"] else no_room,
        )
        if document["timed_out"]:
            log.warning("the copy has given up: no cache node took a chunk for %.0f s", COPY_STALL_S)
