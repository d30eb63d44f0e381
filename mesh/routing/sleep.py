"""Whether an engine sleeps or is paused. Such an engine answers ``/v1/models``, and queues requests until it is woken.

vLLM says so at ``/is_sleeping`` and ``/is_paused``, which exist wherever ``/sleep`` and ``/pause`` do. SGLang answers
``/ready`` with 503. A path that an engine lacks is not asked again for a while. Runs on the loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import Final

import aiohttp

from kvmesh.prompts.tokenizer_client import MISSING_ROUTE_S
from kvmesh.protocol.engine_sleep import SLEEP_PATHS, says_asleep
from kvmesh.routing.loads import SILENT_S

SLEEP_FRESH_S: Final = 1.0
SLEEP_TIMEOUT: Final = aiohttp.ClientTimeout(total=0.5)


class SleepProbe:
    """Asks engines, by their URLs."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[bool, float]] = {}
        """By the URL of a path: what it said last, and when to ask again."""

    def is_asleep(self, engine: str) -> bool:
        """As it said last."""
        return any(self._known.get(engine + path, (False,))[0] for path in SLEEP_PATHS)

    def due(self, engines: Iterable[str]) -> list[str]:
        """Those that `ask` would ask something."""
        return [engine for engine in engines if self._due(engine)]

    def keep_only(self, engines: Iterable[str]) -> None:
        """Forget all others."""
        urls = {engine + path for engine in engines for path in SLEEP_PATHS}
        self._known = {url: known for url, known in self._known.items() if url in urls}

    def expire(self, engine: str) -> None:
        """It may have changed, or started again with other paths."""
        for url in (engine + path for path in SLEEP_PATHS):
            self._known[url] = self._known.get(url, (False,))[0], 0.0

    async def ask(self, session: aiohttp.ClientSession, engine: str) -> None:
        """Ask what is due. If the engine is silent, its last answer holds."""

        async def one(path: str) -> None:
            url = engine + path
            self._known[url] = self._known.get(url, (False,))[0], time.monotonic() + SLEEP_FRESH_S
            try:
                async with session.get(url, timeout=SLEEP_TIMEOUT, allow_redirects=False) as answer:
                    said = says_asleep(path, answer.status, await answer.content.read(256))
            except (aiohttp.ClientError, TimeoutError, ValueError):
                self._known[url] = self._known.get(url, (False,))[0], time.monotonic() + SILENT_S
                return
            self._known[url] = bool(said), time.monotonic() + (MISSING_ROUTE_S if said is None else SLEEP_FRESH_S)

        await asyncio.gather(*map(one, self._due(engine)))

    def _due(self, engine: str) -> list[str]:
        now = time.monotonic()
        return [path for path in SLEEP_PATHS if self._known.get(engine + path, (False, 0.0))[1] <= now]
