"""Decides which engine gets a request, for the proxy and the endpoint picker.

No I/O but the log: a decision needs only the cluster index and the agents' last load reports.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from math import inf
from typing import Final, NamedTuple

from aiohttp import web

from kvmesh.limits import CHUNK_TOKENS_DEFAULT, PREFILL_TOKENS_MIN_DEFAULT
from kvmesh.protocol.prompt_tags import PromptTag
from kvmesh.router.candidates import Candidates
from kvmesh.router.engine import Engine
from kvmesh.router.learner import SentTurn
from kvmesh.router.pool import MODELS_KEPT_MAX, EnginePool
from kvmesh.router.prefill_choice import Prefill, PrefillChooser
from kvmesh.router.refusal import refusal
from kvmesh.router.statistics import LOGGED_CHARS_MAX, Statistics
from kvmesh.router.stored_responses import StoredResponses
from kvmesh.routing.account import SentRequest
from kvmesh.routing.history import History, PromptHistories
from kvmesh.routing.home import Home
from kvmesh.routing.node_load import NodeLoad
from kvmesh.routing.prompt import ChunkedPrompt, InferenceRequest, description_of, space_for
from kvmesh.routing.prompt_router import Choice, Option, PromptRouter
from kvmesh.routing.route import prompt_maker, reason
from kvmesh.transport.throttle import ThrottledLog

FOREIGN_FRESH_S: Final = 600.0
"""A prompt that another router has sent to an engine longer ago is not taken to be in that engine's GPU cache."""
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
    turn: SentTurn | None = None
    """Set if the request has hashes."""
    blind_cause: str = ""
    """Why the request is routed by load only, if it is: one of `FALLBACKS`."""

    @property
    def tag(self) -> PromptTag | None:
        """For the engines that take one."""
        return None if self.turn is None else self.turn.tag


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
        self.histories = PromptHistories()
        self.copy_session: Callable[[str, str, bytes], None] | None = None
        """Called after a response, with its node, the one that should get a second copy of its prompt, and its tag."""
        self._engines, self._routes, self._prefetch, self._statistics = engines, routes, prefetch, statistics
        self._max_wait_s, self._prefill_tokens_min = max_wait_s, prefill_tokens_min
        self._prefills = PrefillChooser(engines, routes, max_wait_s)
        self._candidates: dict[str, Candidates] = {}
        """By model: those of the last decision."""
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

        candidates = self._candidates_of(request.model, engines)
        home = candidates.home_of(request)
        if request.is_inference and any(engine.node in self._engines.loads for engine in engines):
            decision, kind = self._weigh(request, candidates, excluded, home, disaggregates=disaggregates)
        else:
            decision, kind = self._without_reports(request, candidates, home), "load_only"
        if not isinstance(decision, Decision):
            return decision

        candidates.taken(decision.engine)
        if holder is not None:
            decision, kind = decision._replace(reason="it has the stored response", blind_cause=""), "stored_response"
        if request.is_inference:
            self._statistics.decisions[kind] += 1
        if request.is_inference and decision.blind_cause:
            self._statistics.fallbacks[decision.blind_cause] += 1
        return decision

    def holder_of(self, request: InferenceRequest) -> Engine | None:
        """The engine that has the stored response which a request names, if that is known."""
        url = self.stored.url_of(request.response_id) if request.response_id else None
        return next((engine for engine in self._engines.all() if engine.url == url), None) if url else None

    def _candidates_of(self, model: str, engines: list[Engine]) -> Candidates:
        """The pool returns the same list for a large fleet as long as nothing has changed."""
        known = self._candidates.get(model)
        if known is not None and known.engines is engines:
            return known

        if len(self._candidates) >= MODELS_KEPT_MAX:
            self._candidates.clear()
        candidates = Candidates(self._engines, self._routes, model, engines)
        if len(model) <= LOGGED_CHARS_MAX:
            self._candidates[model] = candidates
        return candidates

    def _weigh(
        self,
        request: InferenceRequest,
        candidates: Candidates,
        excluded: Collection[Engine],
        home: Home | None,
        *,
        disaggregates: bool,
    ) -> tuple[Decision | web.Response, str]:
        """The decision, and its kind for the statistics."""
        length = max(len(request.tokens or ()) + request.more_tokens, 1)
        prompt_for = prompt_maker(request, length)
        history = request.history
        if history is not None:
            self._account_for_other_routers(history, candidates.engines, prompt_for)

        conversation = b"" if history is None else history.hashes.conversation
        engines, options = candidates.options(prompt_for, home)
        choice = self._routes.weigh(
            options, time.monotonic(), max_wait_s=self._max_wait_s, home=home, conversation=conversation
        )
        engine, prompt, best = engines[choice.index], options[choice.index].prompt, choice.best
        if best.queue_s > self._max_wait_s:
            return self._too_busy("engine", min(cost.queue_s for cost in choice.costs)), ""

        note, prefill = "", None
        may_split = disaggregates and self._engines.has_roles and request.may_disaggregate
        if (
            may_split
            and (uncached := self._routes.uncached_tokens(options[choice.index], best)) > self._prefill_tokens_min
        ):
            prefill = self._prefills.choose(request.model, prompt_for, engine, excluded, best.prefill_s)
            if not isinstance(prefill, Prefill) and prefill.why:
                if prefill.queue_s > self._max_wait_s and engine.role == "decode":
                    return self._too_busy("prefill engine", prefill.queue_s), ""
                note = f"; not disaggregated: {prefill.why}"
                self._warnings.warn(f"a decode engine prefills a long prompt{note}")
        if best.fetch_chunks:
            self._prefetch(best.node, prompt)

        estimate = "; estimated" if request.is_estimated else ""
        prompts = {id(option.prompt): option.prompt for option in options}.values()
        chunked = [one for one in prompts if one is not prompt]
        if isinstance(prefill, Prefill):
            if prefill.cost.fetch_chunks:
                self._prefetch(prefill.engine.node, prefill.prompt)
            why = f"{uncached} uncached tokens; disaggregated{estimate}"
            work = SentRequest(prompt.for_account(), 0.0, is_stream=False)
            turn = self._sent_turn(request, [*chunked, prefill.prompt, prompt], engine, prefill.engine)
            return Decision(engine, why, prefill.cost.total_s, prefill.for_request(), work, turn), "disaggregated"

        work = SentRequest(prompt.for_account(), best.prefill_s, request.is_stream)
        turn = self._sent_turn(request, [*chunked, prompt], engine)
        wants_copy = self.copy_session is not None and engine.reports_keys
        target = self._second_node(options, choice) if wants_copy else ""
        if self.copy_session is not None and turn is not None and target:
            work.on_served = partial(self.copy_session, best.node, target, turn.tag.prompt)

        if request.is_blind or all(one.space is None for one in prompts):
            cause = (request.fallback or "no_text") if request.is_blind else "no_namespace"
            why = f"load only; {cause.replace('_', ' ')}{note}"
            return Decision(engine, why, best.total_s, None, work, turn, cause), "load_only"

        chunks = prompt.tokens // prompt.chunk_tokens if request.is_estimated else 0
        kind = "fetch" if best.fetch_chunks else "cached" if best.held_chunks > best.assumed_chunks else "uncached"
        return Decision(engine, reason(best, chunks) + estimate + note, best.total_s, None, work, turn), kind

    def _account_for_other_routers(
        self, history: History, engines: Sequence[Engine], prompt_for: Callable[[NodeLoad], ChunkedPrompt]
    ) -> None:
        """If another router has lately sent the previous turn, its engine has that in its GPU cache."""
        latest = history.latest
        if latest is None or time.monotonic() - latest.foreign_at > FOREIGN_FRESH_S:
            return

        latest.foreign_at = -inf
        for engine in engines:
            if engine.id == latest.engine and (load := self._engines.load_of(engine)) is not None:
                prompt = prompt_for(load)
                served = prompt._replace(keys=prompt.keys[: latest.tokens // prompt.chunk_tokens])
                engine.account.add_cached(served.for_account())

    def _sent_turn(
        self, request: InferenceRequest, prompts: Sequence[ChunkedPrompt], *engines: Engine
    ) -> SentTurn | None:
        """Remember where a request goes: to the first of `engines`. The last of `prompts` is in its namespace."""
        if (history := request.history) is None:
            return None

        tokens = history.tokens if request.tokens is None or request.more_tokens else len(request.tokens)
        chains = {one.space.id_bytes: b"".join(one.keys) for one in prompts if one.space is not None and one.keys}
        holders = tuple(engine.node for engine in engines if engine.tag_header)
        known = self.histories.sent(history, tokens, chains, engines[0].id, holders)

        space = prompts[-1].space if prompts else None
        if space is None and (load := self._engines.load_of(engines[0])) is not None:
            space = space_for(request, description_of(request.model, load.serves))

        return SentTurn(
            known,
            PromptTag(known.tag, history.previous_tag),
            space_id=b"" if space is None else space.id_bytes,
            chunk_tokens=CHUNK_TOKENS_DEFAULT if space is None else space.chunk_tokens,
            is_estimated=request.is_estimated,
            appends_system=history.hashes.appends_system,
        )

    def _too_busy(self, kind: str, queue_s: float) -> web.Response:
        why = f"every {kind} has too many requests waiting: try again later"
        return refusal(429, why, retry_after_s=queue_s - self._max_wait_s)

    def _without_reports(
        self, request: InferenceRequest, candidates: Candidates, home: Home | None
    ) -> Decision | web.Response:
        """No prefill rate is known, so only the open requests and a conversation's home decide."""
        prompt = ChunkedPrompt((), 1 if home is None else max(home.served_tokens, home.slack_tokens, 1))
        max_wait_s = self._max_wait_s
        engines, options = candidates.options(lambda _: prompt, home)
        if not request.is_inference:
            engine = min(engines, key=lambda one: (one.running_requests, self._routes.random.random()))
        else:
            choice = self._routes.weigh(options, time.monotonic(), max_wait_s=max_wait_s, home=home)
            if choice.best.queue_s > max_wait_s:
                return self._too_busy("engine", min(cost.queue_s for cost in choice.costs))
            engine = engines[choice.index]

        why = f"load only; fewest open requests: {engine.running_requests}"
        if home is not None and engine.id == home.engine:
            why = f"load only; the conversation's engine, with {engine.running_requests} open requests"

        work = SentRequest(ChunkedPrompt((), 0), 0.0, request.is_stream)
        return Decision(engine, why, work=work, turn=self._sent_turn(request, (), engine), blind_cause="no_agent")

    def _second_node(self, options: Sequence[Option], choice: Choice) -> str:
        """The other node of this namespace that has most of the prompt; empty if it could fetch the rest quickly."""
        prompt, node = options[choice.index].prompt, choice.best.node
        others = {
            cost.node: (cost, option.load)
            for option, cost in zip(options, choice.costs, strict=True)
            if option.prompt is prompt and cost.node != node
        }
        if not (prompt.keys and prompt.is_local and others):
            return ""

        # In quarters of the prompt, so that a common system prompt does not draw all copies to one node.
        second, load = max(
            others.values(), key=lambda one: 4 * one[0].held_chunks // one[0].chunks + self._routes.random.random()
        )
        missing_bytes = (second.chunks - second.held_chunks) * prompt.chunk_bytes
        bytes_per_s = load.paths.get(node) or self._routes.parameters.link_bytes_per_s
        return second.node if missing_bytes > SLOW_MOVE_S * bytes_per_s else ""
