"""Decides which engine gets a request, for the proxy and the endpoint picker.

No I/O but the log: a decision needs only the cluster index and the agents' last load reports.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from math import inf
from typing import Final, NamedTuple

from aiohttp import web

from kvmesh.limits import PREFILL_TOKENS_MIN_DEFAULT
from kvmesh.router.affinity import EngineAffinity
from kvmesh.router.engine import Engine
from kvmesh.router.pool import EnginePool
from kvmesh.router.prefill_choice import Prefill, PrefillChooser
from kvmesh.router.refusal import refusal
from kvmesh.router.statistics import Statistics
from kvmesh.router.stored_responses import StoredResponses
from kvmesh.router.throttled_log import ThrottledLog
from kvmesh.routing.account import SentRequest
from kvmesh.routing.loads import NO_LOAD, NodeLoad
from kvmesh.routing.node_selector import BYTES_PER_S_ASSUMED, Cost
from kvmesh.routing.prompt import ChunkedPrompt, InferenceRequest
from kvmesh.routing.route import PromptRouter, loads_of, prompt_maker, prompts_of, reason

SLOW_MOVE_S: Final = 0.5
"""A session gets a second copy if every other node would need longer than this to fetch it."""

log = logging.getLogger(__name__)


class Decision(NamedTuple):
    """Where a request goes."""

    engine: Engine
    reason: str
    expected_s: float | None = None
    """The expected TTFT. None: no engine has reported its load."""
    prefill: Prefill | None = None
    """Set if the request is disaggregated: another engine prefills it."""
    work: SentRequest | None = None
    """What it adds to the engine's load."""


class EngineSelector:
    """Selects engines. `prefetch` is called with the chosen node and the prompt if the node has chunks to fetch."""

    def __init__(
        self,
        engines: EnginePool,
        routes: PromptRouter,
        prefetch: Callable[[str, ChunkedPrompt], None],
        statistics: Statistics,
        max_wait_s: float = inf,
        prefill_tokens_min: int = PREFILL_TOKENS_MIN_DEFAULT,
    ) -> None:
        self.stored = StoredResponses()
        self.copy_session: Callable[[str, str, ChunkedPrompt], None] | None = None
        """Called after a response, with its node and the one that should get a second copy of its prompt."""
        self._engines, self._routes, self._prefetch, self._statistics = engines, routes, prefetch, statistics
        self._max_wait_s, self._prefill_tokens_min = max_wait_s, prefill_tokens_min
        self._affinity = EngineAffinity(engines)
        self._prefills = PrefillChooser(engines, routes, self._affinity, max_wait_s)
        self._warnings = ThrottledLog(log)

    def select(
        self,
        request: InferenceRequest,
        excluded: Collection[Engine],
        *,
        disaggregates: bool = False,
        is_retry: bool = False,
    ) -> Decision | web.Response | None:
        """The engine that gets a request, the refusal if all are too busy, or None if no engine is left. Later
        decisions count on the request being sent there. `disaggregates`: the caller can send it to two engines.
        `is_retry`: it is the request's last chance, so it goes to an engine that has not failed lately."""
        holder = self.holder_of(request)
        if holder is None or holder in excluded:
            holder, engines = (
                None,
                self._engines.eligible(request.model, excluded, may_probe=request.is_inference and not is_retry),
            )
        else:
            engines = self._engines.ranks_of(holder)
        if is_retry:
            failed = {engine.url for engine in excluded}  # the ranks of one server often fail together
            engines = [engine for engine in engines if engine.url not in failed] or engines
            fewest = min((engine.state.doubts for engine in engines), default=0)
            engines = [engine for engine in engines if engine.state.doubts == fewest]
        if not engines:
            return None
        if request.is_inference and any(engine.node in self._engines.loads for engine in engines):
            decision, kind, fallback = self._weigh(request, engines, excluded, disaggregates=disaggregates)
        else:
            decision, kind, fallback = self._least_busy(request, engines), "load_only", "no_agent"
        if isinstance(decision, Decision) and holder is not None:
            decision, kind, fallback = decision._replace(reason="it has the stored response"), "stored_response", ""
        if kind and request.is_inference:
            self._statistics.decisions[kind] += 1
            if fallback:
                self._statistics.fallbacks[fallback] += 1
        return decision

    def holder_of(self, request: InferenceRequest) -> Engine | None:
        """The engine that has the stored response which a request names, if that is known."""
        url = self.stored.url_of(request.response_id) if request.response_id else None
        return next((engine for engine in self._engines.all() if engine.url == url), None) if url else None

    def _weigh(
        self, request: InferenceRequest, engines: list[Engine], excluded: Collection[Engine], *, disaggregates: bool
    ) -> tuple[Decision | web.Response, str, str]:
        """The decision, its kind for the statistics, and the fallback reason if cache hits could not be considered."""
        length = max(len(request.tokens or ()) + request.more_tokens, 1)
        prompt_for = prompt_maker(request, length)
        candidates = self._affinity.by_node(engines, prompt_for, self._max_wait_s)
        loads = loads_of(candidates, self._engines.loads_of(candidates))
        prompts, accounts = prompts_of(prompt_for, loads), {node: one.account for node, one in candidates.items()}
        prompt, best, costs = self._routes.weigh(
            prompts, accounts=accounts, will_send=False, max_wait_s=self._max_wait_s
        )
        if best.queue_s > self._max_wait_s:
            return self._too_busy("engine", min(cost.queue_s for cost in costs)), "", ""
        engine, note, prefill = candidates[best.node], "", None
        may_split = disaggregates and self._engines.has_roles and request.may_disaggregate
        if may_split and (uncached := self._routes.uncached_tokens(prompt, best)) > self._prefill_tokens_min:
            prefill = self._prefills.choose(request.model, prompt_for, engine, excluded)
            if not isinstance(prefill, Prefill) and prefill.why:
                if prefill.queue_s > self._max_wait_s and engine.role == "decode":
                    return self._too_busy("prefill engine", prefill.queue_s), "", ""
                note = f"; not disaggregated: {prefill.why}"
                self._warnings.warn(f"a decode engine prefills a long prompt{note}")
        if best.fetch_chunks:
            self._prefetch(best.node, prompt)
        if isinstance(prefill, Prefill):
            if prefill.cost.fetch_chunks:
                self._prefetch(prefill.engine.node, prefill.prompt)
            why = f"{uncached} uncached tokens; disaggregated"
            return (
                Decision(engine, why, prefill.cost.total_s, prefill, SentRequest(prompt, 0.0, False)),
                "disaggregated",
                "",
            )
        self._routes.sent(prompt, best, loads[best.node])
        work = SentRequest(prompt, best.prefill_s, request.is_stream)
        peers = next(group for one, group in prompts if one is prompt)
        if self.copy_session is not None and (target := _second_node(prompt, best, costs, peers)):
            work.on_served = partial(self.copy_session, best.node, target, prompt)
        if request.tokens is None or all(one.space is None for one, _ in prompts):
            fallback = "no_namespace" if request.tokens is not None else request.fallback or "no_text"
            why = f"load only; {fallback.replace('_', ' ')}{note}"
            return Decision(engine, why, best.total_s, work=work), "load_only", fallback
        kind = "fetch" if best.fetch_chunks else "cached" if best.held_chunks > best.assumed_chunks else "uncached"
        return Decision(engine, reason(best) + note, best.total_s, work=work), kind, ""

    def _too_busy(self, kind: str, queue_s: float) -> web.Response:
        why = f"every {kind} has too many requests waiting: try again later"
        return refusal(429, why, retry_after_s=queue_s - self._max_wait_s)

    def _least_busy(self, request: InferenceRequest, engines: list[Engine]) -> Decision | web.Response:
        if request.is_inference:
            for engine in engines:
                engine.account.correct(NO_LOAD, inf)
            waits = {engine: engine.account.wait_s(time.monotonic()) for engine in engines}
            if not (engines := [engine for engine in engines if waits[engine] <= self._max_wait_s]):
                return self._too_busy("engine", min(waits.values()))
        fewest = min(engine.running_requests for engine in engines)
        engine = random.choice([one for one in engines if one.running_requests == fewest])  # noqa: S311
        work = SentRequest(ChunkedPrompt((), 0), 0.0, request.is_stream)
        return Decision(engine, f"load only; fewest open requests: {fewest}", work=work)


def _second_node(prompt: ChunkedPrompt, best: Cost, costs: Sequence[Cost], peers: Mapping[str, NodeLoad]) -> str:
    """The other node among `peers` that has most of the prompt; empty if it could fetch the rest quickly."""
    if not prompt.keys or not (others := [cost for cost in costs if cost is not best and cost.node in peers]):
        return ""
    # In quarters of the prompt, so that a common system prompt does not draw all copies to one node.
    second = max(others, key=lambda cost: 4 * cost.held_chunks // cost.chunks + random.random())  # noqa: S311
    bytes_per_s = peers[second.node].paths.get(best.node) or BYTES_PER_S_ASSUMED
    return second.node if (second.chunks - second.held_chunks) * prompt.chunk_bytes > SLOW_MOVE_S * bytes_per_s else ""
