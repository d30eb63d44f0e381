"""Detects sleeping or paused engines, which still answer ``/v1/models`` but queue requests until they are woken.

vLLM reports it at ``/is_sleeping`` and ``/is_paused``, which exist wherever ``/sleep`` and ``/pause`` do. SGLang
answers ``/ready`` with 503. An endpoint that an engine lacks is not queried again for a while. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

import aiohttp

from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.node.scoring.loads import SILENT_S
from kvmesh.prompts.tokenizer_client import MISSING_ROUTE_S
from kvmesh.protocol.engine_sleep import SLEEP_PATHS, says_asleep

SLEEP_FRESH_S: Final = 1.0
SLEEP_TIMEOUT: Final = aiohttp.ClientTimeout(total=0.5)


class _PathState(NamedTuple):
    """The last result from one sleep-state endpoint of an engine, and when to poll it again."""

    is_asleep: bool = False
    due_at: float = 0.0


_UNKNOWN: Final = _PathState()


class SleepProbe:
    """Polls the sleep state of engines, which it knows by their URLs."""

    def __init__(self) -> None:
        self._known: dict[str, _PathState] = {}
        """The last result from each sleep-state endpoint, by its full URL."""

    def is_asleep(self, engine: str) -> bool:
        """Whether the engine was asleep or paused when it was last polled."""
        return any(self._known.get(engine + path, _UNKNOWN).is_asleep for path in SLEEP_PATHS)

    def due(self, engines: Iterable[str]) -> list[str]:
        """The engines that are due for a query."""
        return [engine for engine in engines if self._due(engine)]

    def keep_only(self, engines: Iterable[str]) -> None:
        """Forget all engines but these."""
        urls = {engine + path for engine in engines for path in SLEEP_PATHS}
        self._known = {url: state for url, state in self._known.items() if url in urls}

    def expire(self, engine: str) -> None:
        """Make an engine due for polling: its state may have changed, or it may have restarted with other endpoints."""
        for path in SLEEP_PATHS:
            self._set_due_at(engine + path, 0.0)

    async def ask(self, session: aiohttp.ClientSession, engine: str) -> None:
        """Poll the engine's endpoints that are due. If it does not respond, its last known state is kept."""
        await asyncio.gather(*(self._query(session, engine, path) for path in self._due(engine)))

    async def _query(self, session: aiohttp.ClientSession, engine: str, path: str) -> None:
        url = engine + path
        self._set_due_at(url, time.monotonic() + SLEEP_FRESH_S)
        try:
            async with session.get(url, timeout=SLEEP_TIMEOUT, allow_redirects=False) as response:
                is_asleep = says_asleep(path, response.status, await response.content.read(256))
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            drop_tracebacks(error)
            self._set_due_at(url, time.monotonic() + SILENT_S)
            return

        valid_s = MISSING_ROUTE_S if is_asleep is None else SLEEP_FRESH_S
        self._known[url] = _PathState(bool(is_asleep), time.monotonic() + valid_s)

    def _set_due_at(self, url: str, due_at: float) -> None:
        self._known[url] = _PathState(self._known.get(url, _UNKNOWN).is_asleep, due_at)

    def _due(self, engine: str) -> list[str]:
        now = time.monotonic()
        return [path for path in SLEEP_PATHS if self._known.get(engine + path, _UNKNOWN).due_at <= now]
