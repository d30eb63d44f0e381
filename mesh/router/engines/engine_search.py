"""Looks for an engine before a request is refused, since what the pool knows may be seconds old.

In a rollout, the old engine stops as soon as the new one listens, which the pool may still take for down. All requests
that wait share one check of such engines. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from math import inf
from typing import Final

from kvmesh.base.supervisor import report_error
from kvmesh.base.tasks import spawn
from kvmesh.node.scoring.node_load import NO_LOAD
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import CHECK_INTERVAL_MIN_S, EnginePool
from kvmesh.router.http.api_keys import ApiKey

SEARCH_WAIT_S: Final = 2.0
"""How long a request waits for engines that accept a connection, but do not list their models."""


class EngineSearch:
    """Checks the engines that may have begun to listen."""

    def __init__(self, engines: EnginePool) -> None:
        self._engines = engines
        self._next_check: asyncio.Task[None] | None = None
        """One that has not begun: a running check may have missed the engine by a moment."""
        self._wanted: set[Engine] = set()
        self._checked_at = -inf
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Cancel the checks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def find(self, model: str, key: ApiKey, excluded: Collection[Engine]) -> None:
        """Update the pool for a request that has no engine. Returns at once if none can be starting with its model."""
        names = {model, *self._engines.models.bases_of(model)}
        starting = [
            server for server in self._engines.servers() if server not in excluded and self._may_start(server, names)
        ]
        if starting:
            self._wanted.update(starting)
            if self._next_check is None:
                self._next_check = spawn(self._check(), self._tasks)
                self._next_check.add_done_callback(report_error)
            await asyncio.wait([self._next_check], timeout=SEARCH_WAIT_S)
        await self._engines.read_models(key, model, excluded)

    def _may_start(self, server: Engine, names: set[str]) -> bool:
        """A host that is cut off is no candidate: an engine that starts refuses connections."""
        if (server.is_up and server.is_checked) or server.state.is_cut_off:
            return False

        models = {*server.models, *(self._engines.load_of(server) or NO_LOAD).base_models}
        return not models or "" in names or not names.isdisjoint(models)

    async def _check(self) -> None:
        await asyncio.sleep(max(self._checked_at + CHECK_INTERVAL_MIN_S - time.monotonic(), 0))

        servers = list(self._wanted)
        self._wanted.clear()
        self._next_check = None
        self._checked_at = time.monotonic()
        await self._engines.check(servers)
