"""The proxy: takes requests over HTTP, passes each to an engine, and streams the response back.

It changes only hop-by-hop headers, the order of documents where a request allows that (`documents`), the parameters of
a handover (`disaggregation`) and its cached tokens (`usage`), and adds a tag that the connector removes (`tagging`). A
response has two more headers: the node that it came from (``x-kvmesh-node``) and why (``x-kvmesh-reason``), unless the
engines refuse its client (`admission`). If an engine fails before its first output, another one gets the request,
unless it may have had side effects (`failover`). If the engine fails later, the client's connection breaks too. If a
client disconnects, its request is cancelled, as without a proxy. Requests that change an engine are handled by
`control`. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Final

import aiohttp
from aiohttp import hdrs, web

from kvmesh.base.throttle import ThrottledLog
from kvmesh.config.settings import RouterSettings
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.protocol.responses.stats import RouterStats
from kvmesh.router.admission import MODELS_PATH, Admission
from kvmesh.router.control import SAFE_METHODS, Call, Control, is_control
from kvmesh.router.decision import Decision, EngineSelector
from kvmesh.router.disaggregation import DisaggregatedRequest, SignalFailure
from kvmesh.router.engines.crashes import Crashes, Trial
from kvmesh.router.engines.engine import Attempt, Engine
from kvmesh.router.engines.learner import AskAgent, KeyLearner, ask_nobody
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.api_keys import Client, key_in
from kvmesh.router.http.connections import UNREACHABLE, is_own_fault
from kvmesh.router.http.headers import VIA
from kvmesh.router.http.refusal import RETRY_AFTER_S, hide_details, in_api_form, refusal
from kvmesh.router.http.usage import UsageCorrector
from kvmesh.router.http.websocket import is_websocket, pass_websocket
from kvmesh.router.intake import Intake, Prepared
from kvmesh.router.prompt_reader import PromptReader
from kvmesh.router.proxy.failover import Failover
from kvmesh.router.proxy.forwarding import BegunResponse, pass_on, routing_headers, send, until_decided
from kvmesh.router.proxy.model_lister import ModelLister
from kvmesh.router.proxy.tries import Tries
from kvmesh.router.requests import stored_responses
from kvmesh.router.requests.bodies import Body, BodyMemory
from kvmesh.router.requests.breaks import Analysis
from kvmesh.router.requests.paths import REPEATABLE
from kvmesh.router.statistics import Record, Statistics

NO_ENGINE: Final = "the router has no engines: set --backend, or --engine on agents"
NO_LIVE_ENGINE: Final = "no engine that is eligible for this request is up"

log = logging.getLogger(__name__)


class Proxy:
    """Passes requests to engines."""

    def __init__(
        self,
        engines: EnginePool,
        routes: PromptRouter,
        prefetch: Callable[[str, ChunkedPrompt], None],
        new_connections: aiohttp.ClientSession,
        settings: RouterSettings,
        *,
        signal_failure: SignalFailure = lambda _node, _handover_id: None,
        ask_agent: AskAgent = ask_nobody,
        tag_key: Callable[[], bytes] = lambda: b"",
    ) -> None:
        """`prefetch`: asks a node to prefetch a prompt's chunks (see `EngineSelector`).
        `new_connections`: an HTTP client session that never reuses a connection.
        `tag_key`: returns the secret key for hashing prompts into tags (see `PromptReader`)."""
        self.engines = engines
        self.statistics = Statistics(logs_access=settings.access_log, analyses_breaks=settings.analyses_breaks)

        self.selector = EngineSelector(
            engines, routes, prefetch, self.statistics, settings.max_wait_s, settings.prefill_tokens
        )
        self.select = self.selector.select
        self.admission = Admission(engines)
        self.control = Control(engines, self.admission, new_connections, reaches_all=settings.control_all)
        self.bodies = BodyMemory(settings.body_memory_bytes)
        self.crashes = Crashes(new_connections)
        self.failover = Failover(engines, self.selector, self.admission, self.crashes)

        self._new_connections = new_connections
        self.learner = KeyLearner(engines, self.selector.histories, self.statistics.self_check, ask_agent, routes.runs)
        self._prompts = PromptReader(engines, self.selector.histories, self.learner, self.crashes, tag_key)
        self.intake = Intake(engines, self.admission, self._prompts, self.statistics, settings)
        self._model_lister = ModelLister(engines, self.admission)
        self._signal_failure = signal_failure
        self._warnings = ThrottledLog(log)

    def has_begun(self, record: Record, decision: Decision) -> None:
        """Record that an engine's response has begun; `record` has its status. The request is analysed after the client
        has received the first bytes."""
        record.expected_s = decision.expected_s
        record.work = decision.work
        record.on_accepted = partial(self._accepted, decision, record.analysis)
        asyncio.get_running_loop().call_soon(record.analyse)

    async def close(self) -> None:
        """Cancel the queries to agents and engines."""
        await self.failover.close()
        await self.crashes.close()
        await self.engines.close()
        await self.learner.close()

    def stats(self) -> RouterStats:
        """The router's counters, for the stats query."""
        return {
            **self.statistics.document(self.engines, self.bodies.used_bytes),
            "prompts_read_by": dict(self._prompts.sources),
            "tags": self.selector.histories.stats(),
            "expected_wait_s": self.selector.expected_waits_s(),
        }

    def no_engine(self, model: str) -> web.Response:
        """The error for a request that no engine can take."""
        if not (self.engines.all() or self.engines.models.unavailable()):
            return refusal(503, NO_ENGINE, retry_after_s=RETRY_AFTER_S)

        why = self.engines.why_unavailable(model)
        return refusal(503, f"{NO_LIVE_ENGINE}; {why}" if why else NO_LIVE_ENGINE, retry_after_s=RETRY_AFTER_S)

    def app(self) -> web.Application:
        """The application of the HTTP server."""
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self.handle, expect_handler=self.bodies.expect)
        return app

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Proxy one request, and record it in the statistics."""
        record = Record()
        share = Body(self.bodies)
        try:
            response: web.StreamResponse | None = None
            if request.path == MODELS_PATH:
                response = await self._model_lister.answer(request, _client_of(request))
            if response is None:
                response = await self._forward(request, record, share)

            if not response.prepared:
                record.engine = None
                in_api_form(response, request.path)
            record.status = response.status
            return response
        finally:
            share.release()
            request_id = request.headers.get("x-request-id", "")
            self.statistics.end(record, request.method, request.path, request.remote, request_id)

    async def _forward(self, request: web.Request, record: Record, share: Body) -> web.StreamResponse:
        prepared = await self._prepare(request, record, share)
        if isinstance(prepared, web.Response):
            return prepared

        response = await self._try_engines(request, record, prepared)
        if not prepared.access.is_accepted:
            hide_details(response)
        return response

    async def _try_engines(self, request: web.Request, record: Record, prepared: Prepared) -> web.StreamResponse:
        """Forward the request, retrying on other engines until one serves it or no further retry is allowed."""
        is_harmless = request.method in SAFE_METHODS or request.path in REPEATABLE
        tries = Tries(is_harmless and prepared.server is None, prepared.access.closed)
        while (decision := await self.failover.next(prepared, tries)) is not None:
            if isinstance(decision, web.Response):
                return decision

            if record.engine is not None:
                self.statistics.retries += 1
            record.engine = decision.engine
            prepared.shrink()
            response = await self._try_engine(request, record, prepared, decision, tries)
            if response is not None:
                return response

        if tries.failed.keys() - tries.gone:
            return tries.error()
        return self.no_engine(prepared.prompt.model)

    async def _prepare(self, request: web.Request, record: Record, share: Body) -> Prepared | web.Response:
        """Read and rewrite a request. Returns a response instead if it is refused, or is a control request."""
        if VIA in request.headers.get(hdrs.VIA, ""):
            why = "routing loop: a --backend or an agent's --engine points to this router"
            return refusal(508, why, is_public=True)

        client = _client_of(request)
        body = await share.read(request)
        if not isinstance(body, bytes):
            return self.intake.for_client(body, client)

        call = Call(request.method, request.rel_url.raw_path_qs, request.headers, body)
        if is_control(call.method, call.target) and (engines := self.engines.servers()):
            return await self.control.call(call, engines)

        prepared = await self.intake.prepare(call.target, body, request.headers, client, record, share)
        if isinstance(prepared, web.Response):
            return prepared
        return await self.confined(call, prepared, self.engines.servers)

    async def confined(
        self, call: Call, prepared: Prepared, servers: Callable[[], list[Engine]]
    ) -> Prepared | web.Response:
        """Set the one server of a request that must not be balanced among `servers`, or else refuse it."""
        if prepared.prompt.is_inference:
            return prepared

        server = await self.control.only_server(call, prepared.prompt.model, servers())
        if isinstance(server, Engine):
            prepared.server = server
            prepared.prompt = prepared.prompt._replace(model="")
        return server if isinstance(server, web.Response) else prepared

    async def _try_engine(
        self, request: web.Request, record: Record, prepared: Prepared, decision: Decision, tries: Tries
    ) -> web.StreamResponse | None:
        """Send a request to the engine of `decision`, and stream its response to the client. Returns None if the
        engine failed and the request may be retried."""
        engine = decision.engine
        # No variable may refer to the body or the prompt, or `prepared.release` would not free them.
        model = prepared.prompt.model
        is_stream = prepared.prompt.is_stream
        is_inference = prepared.prompt.is_inference
        may_move = partial(self.failover.may_move, model, tries, engine, self.selector.holder_of(prepared.prompt))

        attempt = decision.attempt(model, is_stream=is_stream, is_inference=is_inference)
        with attempt, Trial(self.crashes, prepared.prompt.digest, engine) as trial, ExitStack() as scope:
            if await trial.finds_engine_dead():
                attempt.broken = "it fails its health check"
                tries.fail(attempt, counts=False)
                return None

            try:
                refused = await self.admission.refusal_at(engine, prepared.client)
                if refused is not None:
                    return refused
                if is_websocket(request):
                    return await pass_websocket(request, self._new_connections, engine.url)

                session = self.engines.session if tries.may_reuse_connection else self._new_connections
                async with attempt.watched(may_move):
                    begun = await self._begin(scope, session, decision, request, prepared.body, model, trial)
                    scope.callback(begun.answer.close)
                    begun = await until_decided(begun, attempt, holds=is_inference)
            except (aiohttp.ClientError, TimeoutError) as error:
                if not (isinstance(error, UNREACHABLE) or is_own_fault(error)):
                    trial.failed(engine)
                return tries.broke(attempt, error)

            scope.callback(_note_fault, trial, attempt)
            if await self.failover.is_retried(prepared, tries, attempt, begun.answer.status):
                return None

            tries.settle(attempt)
            scope.callback(tries.settle, attempt)  # again on exit: the first output may arrive later
            self._has_begun(request, record, begun, is_stream=is_stream)
            own_headers = self._own_headers(request, prepared, begun)
            prepared.release()
            response = await pass_on(request, begun, attempt, own_headers, may_move)
            if attempt.has_output and not attempt.fault:
                trial.succeeded()
            return response

    def _own_headers(self, request: web.Request, prepared: Prepared, begun: BegunResponse) -> dict[str, str]:
        """Learn from an engine's status whether it has accepted the client. Only then the client gets our headers."""
        decision = begun.decision
        if not self.admission.note(prepared.client, prepared.access, decision.engine, begun.answer.status):
            return {}

        self.intake.orders.remember(prepared.unconfirmed_prefixes)
        return routing_headers(request, decision, prepared.order)

    def _has_begun(self, request: web.Request, record: Record, begun: BegunResponse, *, is_stream: bool) -> None:
        """Record that the client gets this engine's response."""
        status = begun.answer.status
        decision = begun.decision
        record.status = status
        record.reason = decision.reason
        record.ttft_s = time.monotonic() - record.began_s if is_stream else None
        self.has_begun(record, decision)

        if not decision.engine.is_up:
            self.engines.check_soon()
        if status == 200 and request.path.startswith(stored_responses.PATH):
            self.selector.stored.add(begun.data, decision.engine.url)

    def _accepted(self, decision: Decision, analysis: Analysis | None) -> None:
        learning = None
        if decision.turn is not None and decision.work is not None:
            learning = self.learner.served(
                decision.turn, decision.engine, decision.work, analysis, decision.blind_cause
            )
        elif analysis is not None:
            analysis.finish()

        trace = decision.trace
        tag = decision.tag
        if trace is None:
            return
        if learning is None or tag is None:
            trace.set_prompt(None)
        else:
            learning.add_done_callback(lambda _: trace.set_prompt(self.selector.histories.get(tag.prompt)))

    async def _begin(
        self,
        scope: ExitStack,
        session: aiohttp.ClientSession,
        decision: Decision,
        request: web.Request,
        body: bytes,
        model: str,
        trial: Trial,
    ) -> BegunResponse:
        """Send the request to its engine, or to a prefill and a decode engine if it is disaggregated. If the prefill
        fails, the returned response carries an updated `Decision`."""
        to_decoder = partial(send, session, decision.engine, decision, request)
        if decision.prefill is None:
            return BegunResponse(*await to_decoder(body), decision)

        both = DisaggregatedRequest(scope, decision.prefill, model, trial, self._signal_failure, self._warnings)
        to_prefiller = partial(send, session, decision.prefill.engine, decision, request)
        answer, data = await both.begin(request.path, body, to_prefiller, to_decoder)
        if both.has_failed:
            decision = decision._replace(reason="the prefill engine failed; prefilled here", prefill=None)
        if not answer.ok:  # without its Content-Length, a refusal would show that the prompt is not cached
            return BegunResponse(answer, data, decision)

        usage = UsageCorrector(both.cached_tokens, is_stream=answer.content_type != "application/json")
        return BegunResponse(answer, data, decision, usage)


def _note_fault(trial: Trial, attempt: Attempt) -> None:
    if attempt.fault:
        trial.failed(attempt.engine)


def _client_of(request: web.Request) -> Client:
    method = hdrs.METH_GET if is_websocket(request) else request.method  # as the engine gets it
    return Client(key_in(request.headers), method, request.rel_url.raw_path)
