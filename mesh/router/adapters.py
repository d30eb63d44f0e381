"""Has further engines load a LoRA adapter, if they do that on demand, as vLLM does with a resolver plugin.

A request goes only to an engine that lists its adapter, since some servers answer any name with their base model. vLLM
loads an adapter for any request that names it, so the router sends an empty prompt to ``/tokenize``, and then reads the
engine's models. An engine that loads nothing on demand has thus lost no step.

| a request waits for a load if | for up to |
|---|---|
| no engine that lists its adapter can take it | `LOAD_TIMEOUT_S` at each of `LOADS_MAX` engines |
| there are several base models, and no engine has ever listed its model | the same, at one engine of each |
| the adapter keeps its engines busy, and another is idler | `SPREAD_WAIT_S` |

A load blocks an engine's steps, so an adapter with few requests stays where it is. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from http import HTTPStatus
from math import inf
from typing import Final

import aiohttp

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.base.supervisor import report_error
from kvmesh.base.tasks import spawn
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.node.scoring.node_load import NO_LOAD
from kvmesh.prompts.tokenizing import TOKENIZE
from kvmesh.router.admission import Admission
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import CHECK_INTERVAL_S, EnginePool
from kvmesh.router.http.api_keys import Client
from kvmesh.router.statistics import LOGGED_CHARS_MAX

LOAD_TIMEOUT_S: Final = 60.0
LOADS_MAX: Final = 8
SPREAD_WAIT_S: Final = 1.0
HOT_REQUESTS: Final = 2
"""An adapter spreads only if each of its engines has so many of its requests open, from this router."""
SPREAD_GAP_REQUESTS: Final = 4
"""And only to an engine that has so many fewer open requests than they have."""
SPREAD_PAUSE_S: Final = 60.0
"""An engine that has not loaded an adapter is asked again after this time, or after `CHECK_INTERVAL_S` if a request has
no other engine."""
REFUSALS_MAX: Final = 16_384


class AdapterLoader:
    """Runs at most one load for each adapter, which all of its requests share."""

    def __init__(self, engines: EnginePool, admission: Admission) -> None:
        self._engines = engines
        self._admission = admission
        self._loads: dict[str, asyncio.Task[None]] = {}
        self._refused_at: BoundedDict[tuple[str, str], float] = BoundedDict(REFUSALS_MAX)
        """By the adapter and the engine's URL."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Cancel the loads."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def may_be_adapter(self, name: str) -> bool:
        """Whether `provide` may help a request for this model."""
        models = self._engines.models
        if models.bases_of(name):
            return True
        return 0 < len(name) <= LOGGED_CHARS_MAX and not models.is_known(name) and models.has_several()

    async def provide(self, adapter: str, client: Client, excluded: Collection[Engine]) -> None:
        """Load an adapter on an engine outside `excluded`, if a request needs that or would gain by it."""
        if holders := self._holders(adapter, excluded):
            await self._spread(adapter, client, holders, excluded)
            return

        asked: set[Engine] = set()
        for _ in range(LOADS_MAX):
            targets = self._targets(adapter, {*excluded, *asked}, CHECK_INTERVAL_S)
            closed = await self._admission.closed(client, targets)
            targets = [engine for engine in targets if engine not in closed]
            if self._holders(adapter, excluded) or not targets:
                return

            target = min(targets, key=self._preference)
            if adapter not in self._loads:
                asked.add(target)
            await asyncio.wait([self._shared_load(adapter, target, client)])

    async def _spread(self, adapter: str, client: Client, holders: list[Engine], excluded: Collection[Engine]) -> None:
        if any(holder.adapter_requests[adapter] < HOT_REQUESTS for holder in holders):
            return

        target = min(self._targets(adapter, excluded, SPREAD_PAUSE_S), key=self._preference, default=None)
        if target is None or min(map(self._open_requests, holders)) - self._open_requests(target) < SPREAD_GAP_REQUESTS:
            return
        if not await self._admission.closed(client, [target]):
            await asyncio.wait([self._shared_load(adapter, target, client)], timeout=SPREAD_WAIT_S)

    def _holders(self, adapter: str, excluded: Collection[Engine]) -> list[Engine]:
        return [
            engine
            for engine in self._engines.all()
            if adapter in engine.models and _decodes(engine) and engine not in excluded
            if engine.state.admits(adapter, -inf)
        ]

    def _targets(self, adapter: str, excluded: Collection[Engine], pause_s: float) -> list[Engine]:
        """The engines that may load an adapter. If its base model is unknown, one refusal stands for a whole model."""
        bases = set(self._engines.models.bases_of(adapter))
        lacking = [engine for engine in self._engines.all() if engine.models and adapter not in engine.models]
        since = time.monotonic() - pause_s
        refusing = {engine for engine in lacking if self._refused_at.get((adapter, engine.url), -inf) > since}
        if not bases:
            bases = {name for engine in lacking for name in engine.base_models}
            bases -= {name for engine in refusing for name in engine.base_models}

        return [
            engine
            for engine in lacking
            if _decodes(engine) and not (engine in excluded or engine in refusing)
            if not bases.isdisjoint(engine.base_models)
        ]

    def _preference(self, engine: Engine) -> tuple[int, float]:
        return engine.state.doubts, self._open_requests(engine)

    def _open_requests(self, engine: Engine) -> float:
        load = self._engines.load_of(engine) or NO_LOAD
        return max(engine.running_requests, load.open_requests)

    def _shared_load(self, adapter: str, engine: Engine, client: Client) -> asyncio.Task[None]:
        if adapter not in self._loads:
            self._loads[adapter] = spawn(self._load(adapter, engine, client), self._tasks)
            self._loads[adapter].add_done_callback(report_error)
        return self._loads[adapter]

    async def _load(self, adapter: str, engine: Engine, client: Client) -> None:
        query = {"model": adapter, "prompt": ""}
        try:
            async with (
                timeout_without_lag(LOAD_TIMEOUT_S),
                self._engines.session.post(engine.url + TOKENIZE, json=query, headers=client.key) as answer,
            ):
                await answer.read()
            if answer.status != HTTPStatus.NOT_FOUND:
                await self._engines.check_now(engine, client.key)
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:  # a gateway may pass on any key
            drop_tracebacks(error)
        finally:
            del self._loads[adapter]

        if adapter not in engine.models:
            self._refused_at.put((adapter, engine.url), time.monotonic())


def _decodes(engine: Engine) -> bool:
    return engine.state.name == "up" and engine.role != "prefill"
