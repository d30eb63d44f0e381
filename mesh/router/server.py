"""The proxy: takes requests over HTTP, passes each to an engine, and streams the response back.

It changes only hop-by-hop headers, the order of documents where a request allows that (`documents`), the parameters of
a handover (`disaggregation`) and its cached tokens (`usage`). A response has two more headers: the node that it came
from (``x-kvmesh-node``) and why (``x-kvmesh-reason``). If an engine fails before its response has begun, another one
gets the request, unless it may have had side effects. If the engine fails later, the client's connection breaks too. If
a client disconnects, its request is cancelled, as without a proxy. Requests that change an engine are handled by
`control`. Runs on the loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec
from aiohttp import hdrs, web
from yarl import URL

from kvmesh.limits import BODY_MEMORY_BYTES_DEFAULT, PREFILL_TOKENS_MIN_DEFAULT
from kvmesh.router import stored_responses
from kvmesh.router.bodies import Body, BodyMemory
from kvmesh.router.control import CONTROL_PATHS, NODE_HEADER, Call, Control
from kvmesh.router.decision import Decision, EngineSelector
from kvmesh.router.disaggregation import DisaggregatedRequest, SignalFailure, without_handover
from kvmesh.router.documents import DocumentOrders
from kvmesh.router.engines import KEY_HEADERS, MODELS_TIMEOUT, UNREACHABLE, Engine, EnginePool, is_own_fault
from kvmesh.router.headers import VIA, from_engine, to_engine
from kvmesh.router.health import FAILED, Attempt
from kvmesh.router.model_name import decompressed
from kvmesh.router.prompt_reader import INFERENCE, PromptReader
from kvmesh.router.refusal import error_text, refusal
from kvmesh.router.statistics import LOGGED_CHARS_MAX, Record, Statistics
from kvmesh.router.throttled_log import ThrottledLog
from kvmesh.router.usage import UsageCorrector
from kvmesh.router.websocket import is_websocket, pass_websocket
from kvmesh.routing.prompt import ChunkedPrompt, InferenceRequest
from kvmesh.routing.route import PromptRouter

NO_ENGINE: Final = "the router has no engines: set --backend, or --engine on agents"
TRIES_MAX: Final = 2
"""A request is given up after failing at this many engines, since it may be what crashes them."""
UNAVAILABLE: Final = (502, 503)
"""With these statuses the engine has not processed the request, so another engine may get it."""
REPEATABLE: Final = INFERENCE | {
    "/v1/messages/count_tokens",
    "/tokenize",
    "/detokenize",
    "/v1/tokenize",
    "/v1/detokenize",
}
"""The POST requests without side effects, which are safe to retry."""
CORS: Final = "access-control-"
"""The name prefix of CORS headers, which tell a browser which web pages may read a response."""
SAFE_METHODS: Final = (hdrs.METH_GET, hdrs.METH_HEAD, hdrs.METH_OPTIONS)

log = logging.getLogger(__name__)


class _Begun(NamedTuple):
    """An engine's response that has begun, with its first bytes in `data`."""

    answer: aiohttp.ClientResponse
    data: bytes
    decision: Decision
    usage: UsageCorrector | None = None


class Proxy:
    """Passes requests to engines."""

    def __init__(
        self,
        engines: EnginePool,
        routes: PromptRouter,
        prefetch: Callable[[str, ChunkedPrompt], None],
        new_connections: aiohttp.ClientSession,
        max_wait_s: float = inf,
        prefill_tokens_min: int = PREFILL_TOKENS_MIN_DEFAULT,
        *,
        body_bytes_max: int = BODY_MEMORY_BYTES_DEFAULT,
        controls_all: bool = False,
        logs_access: bool = False,
        signal_failure: SignalFailure = lambda _node, _handover_id: None,
    ) -> None:
        """`prefetch`: see `EngineSelector`. `new_connections`: a session that never reuses a connection."""
        self.engines = engines
        self.statistics = Statistics(logs_access=logs_access)
        self.selector = EngineSelector(engines, routes, prefetch, self.statistics, max_wait_s, prefill_tokens_min)
        self.select = self.selector.select
        self.control = Control(engines, new_connections, reaches_all=controls_all)
        self.bodies = BodyMemory(body_bytes_max)
        self._new_connections = new_connections
        self._prompts = PromptReader(engines.session)
        self._orders = DocumentOrders()
        self._signal_failure = signal_failure
        self._warnings = ThrottledLog(log)

    async def read(self, target: str, body: bytes, headers: Mapping[str, str]) -> InferenceRequest:
        """Read a request to `target`, a path with its query, with the help of an engine that has its model."""
        key = {name: value for name, value in headers.items() if name.lower() in KEY_HEADERS}
        await self.engines.read_models(key)
        plain = decompressed(body, headers.get("content-encoding", ""))
        # A disaggregated request needs the exact number of its uncached tokens.
        return await self._prompts.read(target, plain, self.engines.least_busy, key, is_exact=self.engines.has_roles)

    async def close(self) -> None:
        """Cancel the background tokenizing."""
        await self._prompts.close()

    def stats(self) -> dict[str, Any]:
        """The counters, for *stats*."""
        return self.statistics.document(self.engines.all(), self.bodies.used_bytes)

    def app(self) -> web.Application:
        """The application of the HTTP server."""
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self.handle, expect_handler=self.bodies.expect)
        return app

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Pass one request on, and count it."""
        record, share = Record(), Body(self.bodies)
        try:
            response: web.StreamResponse | None = await self._models(request) if request.path == "/v1/models" else None
            if response is None:
                response = await self._forward(request, record, share)
            if not response.prepared:
                record.engine = None
            record.status = response.status
            return response
        finally:
            share.release()
            request_id = request.headers.get("x-request-id", "")
            self.statistics.end(record, request.method, request.path, request.remote, request_id)

    async def _forward(self, request: web.Request, record: Record, share: Body) -> web.StreamResponse:
        if VIA in request.headers.get(hdrs.VIA, ""):
            return refusal(508, "routing loop: a --backend or an agent's --engine points to this router")
        if not isinstance(body := await share.read(request), bytes):
            return body
        target = request.rel_url.raw_path_qs
        if request.path.rstrip("/") in CONTROL_PATHS and (engines := self.engines.all()):
            return await self.control.call(Call(request.method, target, request.headers, body), engines)
        order: list[int] = []
        if is_plain := hdrs.CONTENT_ENCODING not in request.headers:
            body, order = self._orders.arrange(body) or (body, order)
        prompt = await self.read(target, body, request.headers)
        record.model, record.is_inference = prompt.model[:LOGGED_CHARS_MAX], prompt.is_inference
        if is_plain and prompt.has_transfer_params:
            body = without_handover(body, has_roles=self.engines.has_roles)
        tries = _Tries(request.method in SAFE_METHODS or request.path in REPEATABLE)
        while (decision := self._next(prompt, tries, disaggregates=is_plain)) is not None:
            if isinstance(decision, web.Response):
                return decision
            engine = record.engine = decision.engine
            self.statistics.retries += bool(tries.failed)
            with engine.request(prompt.model, is_stream=prompt.is_stream) as attempt, ExitStack() as scope:
                try:
                    if is_websocket(request):
                        attempt.status = 101
                        return await pass_websocket(request, self._new_connections, engine.url)
                    session = self.engines.session if tries.is_first else self._new_connections
                    begun = await self._begin(scope, session, decision, request, body, prompt.model)
                except (aiohttp.ClientError, TimeoutError) as error:
                    if (refused := tries.broke(engine, attempt, error)) is not None:
                        return refused
                    continue
                answer, data, decision, _ = begun
                attempt.answer(answer.status, time.monotonic())
                if self._should_ask_another(prompt, tries, engine, answer.status):
                    answer.close()
                    continue
                self._has_begun(request, record, decision, answer.status, data, is_stream=prompt.is_stream)
                body, prompt = b"", InferenceRequest()  # free the large body before a long response
                share.release()
                return await _pass_on(request, begun, attempt, order)
        return refusal(502 if tries.failed else 503, "; ".join(tries.failed.values()) or NO_ENGINE)

    def _next(self, prompt: InferenceRequest, tries: _Tries, *, disaggregates: bool) -> Decision | web.Response | None:
        if tries.is_over:
            return None
        decision = self.select(prompt, tries.failed, disaggregates=disaggregates)
        # With no other engine left, retry a failed one on a new connection: it may just have closed the pooled one.
        return self.select(prompt, tries.gone) if decision is None else decision

    def _should_ask_another(self, prompt: InferenceRequest, tries: _Tries, engine: Engine, status: int) -> bool:
        """Whether to retry at another engine after a response with `status`. A stored response that this router has not
        seen is searched for at all engines."""
        is_search = status == 404 and bool(prompt.response_id) and self.selector.holder_of(prompt) is None
        if not (is_search or (tries.is_first and status in UNAVAILABLE)):
            return False
        if not any(one.is_up for one in self.engines.candidates(prompt.model, {*tries.failed, engine}).values()):
            return False
        tries.fail(engine, f"status {status}", counts=not is_search)
        return True

    def _has_begun(
        self, request: web.Request, record: Record, decision: Decision, status: int, data: bytes, *, is_stream: bool
    ) -> None:
        """Record that the client gets this engine's response, which begins with `data`."""
        record.status, record.reason = status, decision.reason
        record.ttft_s = time.monotonic() - record.began_s if is_stream else None
        if status not in FAILED:
            decision.engine.note("")
        if status == 200 and request.path.startswith(stored_responses.PATH):
            self.selector.stored.add(data, decision.engine.url)

    async def _begin(
        self,
        scope: ExitStack,
        session: aiohttp.ClientSession,
        decision: Decision,
        request: web.Request,
        body: bytes,
        model: str,
    ) -> _Begun:
        """Send the request to its engine, or to both if it is disaggregated. A failed prefill changes the decision."""
        if decision.prefill is None:
            return _Begun(*await _send(session, decision.engine, request, body), decision)
        both = DisaggregatedRequest(scope, decision.prefill, model, self._signal_failure, self._warnings)
        # The router reads both responses.
        to_prefiller = partial(_send, session, decision.prefill.engine, request, is_plain=True)
        to_decoder = partial(_send, session, decision.engine, request, is_plain=True)
        answer, data = await both.begin(request.path, body, to_prefiller, to_decoder)
        if both.has_failed:
            decision = Decision(decision.engine, "the prefill engine failed; prefilled here")
        usage = UsageCorrector(both.cached_tokens, is_stream=answer.content_type != "application/json")
        return _Begun(answer, data, decision, usage)

    async def _models(self, request: web.Request) -> web.Response | None:
        """The models of all engines, each once, with the engines' CORS headers. None: forward the request, so that an
        engine returns the error."""
        headers = to_engine(request.headers)
        found: dict[str, Any] = {}
        cors: dict[str, str] = {}

        async def ask(engine: Engine) -> None:
            async with self.engines.session.get(
                f"{engine.url}/v1/models", headers=headers, timeout=MODELS_TIMEOUT
            ) as answer:
                for card in msgspec.json.decode(await answer.read(), type=dict[str, Any])["data"]:
                    found.setdefault(card["id"], card)
                cors.update((name, value) for name, value in answer.headers.items() if name.lower().startswith(CORS))

        if request.method in (hdrs.METH_GET, hdrs.METH_HEAD) and VIA not in request.headers.get(hdrs.VIA, ""):
            asked = [engine for engine in self.engines.all() if engine.is_up]
            await asyncio.gather(*map(ask, asked), return_exceptions=True)
        return web.json_response({"object": "list", "data": list(found.values())}, headers=cors) if found else None


class _Tries:
    """The engines at which one request has failed. `may_repeat`: the request has no side effects."""

    def __init__(self, may_repeat: bool) -> None:
        self.failed: dict[Engine, str] = {}
        self.gone: set[Engine] = set()
        """The failed engines that have certainly not processed the request."""
        self._may_repeat, self._count = may_repeat, 0

    @property
    def is_first(self) -> bool:
        """Whether the request can still be retried after the next failure."""
        return self._may_repeat and not self._count

    @property
    def is_over(self) -> bool:
        return self._count >= (TRIES_MAX if self._may_repeat else 1)

    def fail(self, engine: Engine, fault: str, *, counts: bool) -> None:
        self.failed[engine] = f"{engine.url}: {fault}"
        self._count += counts
        if counts:
            log.warning("request to %s on %s failed: %s", engine.url, engine.node, fault)
        else:
            self.gone.add(engine)

    def broke(self, engine: Engine, attempt: Attempt, error: Exception) -> web.Response | None:
        """Record a failure without a response. Returns an error for the client if no other engine would help."""
        if isinstance(error, aiohttp.WSServerHandshakeError):
            return refusal(max(error.status, 400), f"{engine.url} refused the WebSocket: {error.message}")
        fault = error_text(error)
        if is_own_fault(error):
            return refusal(503, f"the router cannot open another connection: {fault}")
        attempt.is_broken = not isinstance(error, UNREACHABLE)
        if not attempt.is_broken:
            engine.note(fault)
        self.fail(engine, fault, counts=attempt.is_broken)
        return None


async def _send(
    session: aiohttp.ClientSession, engine: Engine, request: web.Request, body: bytes, *, is_plain: bool = False
) -> tuple[aiohttp.ClientResponse, bytes]:
    """The engine's response as soon as it has begun, and its first bytes. `is_plain`: request it uncompressed."""
    headers = to_engine(request.headers)
    if is_plain:
        headers.popall(hdrs.ACCEPT_ENCODING, None)
    answer = await session.request(
        request.method,
        URL(engine.url + request.rel_url.raw_path_qs, encoded=True),
        data=body or None,
        headers=headers,
        allow_redirects=False,
    )
    try:
        return answer, await answer.content.readany()
    except BaseException:
        answer.close()
        raise


async def _pass_on(request: web.Request, begun: _Begun, attempt: Attempt, order: Sequence[int]) -> web.StreamResponse:
    """Stream the engine's response to the client. `order`: that of the request's documents."""
    answer, data, decision, usage = begun
    headers = from_engine(answer.headers, decision.engine.url)
    if usage is not None:
        headers.popall(hdrs.CONTENT_LENGTH, None)
    headers[NODE_HEADER] = decision.engine.node
    headers["x-kvmesh-reason"] = decision.reason
    if decision.prefill is not None:
        headers["x-kvmesh-prefill-node"] = decision.prefill.engine.node
    if order:
        headers["x-kvmesh-order"] = ",".join(map(str, order))
    response = web.StreamResponse(status=answer.status, reason=answer.reason, headers=headers)
    async with answer:
        try:
            await response.prepare(request)
            while data:
                await response.write(data if usage is None else await usage.feed(data))
                data = await answer.content.readany()
            if usage is not None:
                await response.write(await usage.feed(b""))
        except (aiohttp.ClientError, ConnectionError) as error:  # one end is gone, and the other one must notice
            attempt.is_broken = isinstance(error, aiohttp.ClientPayloadError)
            if request.transport is not None:
                request.transport.abort()
    return response
