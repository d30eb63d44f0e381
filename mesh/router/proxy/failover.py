"""Finds the engine for each try of a request, and decides whether a failed try is followed by another.

While an engine can serve a request, the request gets there: it moves from host to host, waits out a short outage, finds
an engine that has just started (`engine_search`), and has its adapter loaded (`adapters`). `tries` and `crashes` bound
that. The endpoint picker, which has one try, uses `provide` and `spared`. Runs on the event loop.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from aiohttp import web

from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.router.adapters import AdapterLoader
from kvmesh.router.admission import Admission
from kvmesh.router.control import SAFE_METHODS
from kvmesh.router.decision import Decision, EngineSelector
from kvmesh.router.engines.crashes import Crashes
from kvmesh.router.engines.engine import Attempt, Engine
from kvmesh.router.engines.engine_search import EngineSearch
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.intake import Prepared
from kvmesh.router.proxy.tries import Tries


class Failover:
    """Serves all requests of one router. The state of each is in its `Tries`."""

    def __init__(self, engines: EnginePool, selector: EngineSelector, admission: Admission, crashes: Crashes) -> None:
        self._engines = engines
        self._selector = selector
        self._crashes = crashes
        self._search = EngineSearch(engines)
        self._adapters = AdapterLoader(engines, admission)

    async def close(self) -> None:
        """Cancel the checks of engines, and the loads of adapters."""
        await self._search.close()
        await self._adapters.close()

    async def next(self, prepared: Prepared, tries: Tries) -> Decision | web.Response | None:
        """Where the request goes next. It waits out a short outage of the engines that it needs."""
        while not tries.is_over:
            await self.provide(prepared, tries)
            spared = await self.spared(prepared, tries.excluded)
            if isinstance(spared, web.Response):
                return spared

            decision = self._choose(prepared, tries, spared)
            if decision is not None or not await tries.wait_to_reconnect():
                return decision
        return None

    async def provide(self, prepared: Prepared, tries: Tries, failing: Collection[Engine] = ()) -> None:
        """Make sure that the pool has the engines that could serve a request, other than the `failing` ones."""
        model = prepared.prompt.model
        excluded = tries.excluded.union(failing)
        if not (tries.has_searched or self._engines.has_ready(model, excluded)):
            tries.has_searched = True
            await self._search.find(model, prepared.client.key, excluded)
        if prepared.client.method in SAFE_METHODS or not self._adapters.may_be_adapter(model):
            return

        failed_nodes = {engine.node for engine in (*tries.failed, *failing)}
        if failed_nodes:  # the servers of one host often fail together
            beside = (engine for engine in self._engines.all() if engine.node in failed_nodes)
            await self._adapters.provide(model, prepared.client, excluded.union(beside))
        await self._adapters.provide(model, prepared.client, excluded)

    async def spared(self, prepared: Prepared, excluded: Collection[Engine]) -> set[Engine] | web.Response:
        """The further engines that the next try must avoid, or the request's refusal. See `Crashes.spared`."""
        prompt = prepared.prompt
        spared = await self._crashes.spared(prompt.digest, partial(self._selector.usable, prompt, excluded))
        if prepared.server is None or isinstance(spared, web.Response):
            return spared
        return spared.union(engine for engine in self._engines.all() if engine.url != prepared.server.url)

    def may_move(self, model: str, tries: Tries, engine: Engine, holder: Engine | None) -> bool:
        """Whether a request that has no output yet could go to another engine. `holder`: the engine with its stored
        response."""
        if not tries.may_retry or holder is not None:
            return False
        others = self._engines.eligible(model, {*tries.excluded, engine}, may_probe=False)
        return any(other.state.name == "up" and model not in other.state.failing_adapters for other in others)

    async def is_retried(self, prepared: Prepared, tries: Tries, attempt: Attempt, status: int) -> bool:
        """Whether to retry on another engine after a response with `status`. If so, `tries` has the failure.

        If the request refers to a stored response whose engine is unknown, each 404 moves on to the next engine. If
        that engine is known, the request is not retried elsewhere, because no other engine has the stored response.
        """
        prompt = prepared.prompt
        engine = attempt.engine
        if status == 400 and self._has_longer_context(prompt, tries, engine):
            prepared.prompt = prompt._replace(refused_context_tokens=engine.context_tokens)
            tries.too_short = self._no_longer_than(engine)
            return True

        is_search = status == 404 and bool(prompt.response_id)
        has_failed = bool(attempt.fault) and not attempt.has_output and status != 504
        if not (is_search or (has_failed and tries.may_retry)) or self._selector.holder_of(prompt) is not None:
            return False

        await self.provide(prepared, tries, failing=(engine,))
        others = self._engines.eligible(prompt.model, {*tries.excluded, engine})
        has_other = any(other.is_up and other.state.name != "asleep" for other in others)
        if not (has_other or (is_search and self._expects_engine(prompt.model, tries))):
            return False

        tries.fail(attempt, counts=not is_search)
        return True

    def _choose(self, prepared: Prepared, tries: Tries, spared: set[Engine]) -> Decision | web.Response | None:
        prompt = prepared.prompt
        holder = self._selector.holder_of(prompt)
        if holder in tries.awaited:
            return None
        if tries.has_timed_out:
            tries.gone.update(engine for engine in self._engines.all() if not engine.is_up)

        disaggregates = prepared.is_plain and self._crashes.suspect(prompt.digest) is None
        select = partial(self._selector.select, prompt, disaggregates=disaggregates, failed=tries.failed)
        excluded = tries.excluded | spared
        decision = select(excluded)
        if decision is None and tries.may_resend:
            return self._selector.select(prompt, tries.gone | tries.too_short | spared)

        is_asleep = isinstance(decision, Decision) and decision.engine.state.name == "asleep"
        if is_asleep and holder is None and self._expects_engine(prompt.model, tries):
            sleeping = {engine for engine in self._engines.all() if engine.state.name == "asleep"}
            return select(excluded | sleeping)  # an outage is over in seconds, and sleep may last for hours
        return decision

    def _expects_engine(self, model: str, tries: Tries) -> bool:
        """Whether a short outage keeps the request from an engine that it may still try."""
        responding = {engine for engine in self._engines.all() if engine.is_up}
        down = self._engines.eligible(model, tries.excluded | responding, may_probe=False)
        return bool(tries.awaited) or any(engine.may_respond for engine in down)

    def _has_longer_context(self, prompt: InferenceRequest, tries: Tries, engine: Engine) -> bool:
        """Whether a request that `engine` has refused gets one more try, at an engine with a larger context."""
        if not (self._engines.has_mixed_contexts and prompt.is_inference):
            return False
        if engine.context_tokens <= prompt.refused_context_tokens or self._selector.holder_of(prompt) is not None:
            return False

        excluded = self._no_longer_than(engine) | (tries.gone - tries.awaited)
        return any(other.may_respond for other in self._engines.eligible(prompt.model, excluded, may_probe=False))

    def _no_longer_than(self, engine: Engine) -> set[Engine]:
        return {other for other in self._engines.all() if other.context_tokens <= engine.context_tokens}
