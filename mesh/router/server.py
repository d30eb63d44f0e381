"""The proxy: takes requests over HTTP, passes each to an engine, and streams the answer back.

It changes only the headers that belong to a connection, the order of documents where a request allows that
(`documents`), and the parameters of a handover (`disaggregation`). An answer has two more headers: the node that it
came from (``x-kvmesh-node``) and why (``x-kvmesh-reason``). If an engine fails before its answer has begun, another one
gets the request, unless the first may have changed something. If it fails later, the client's connection breaks too. If
a client disconnects, its request is cancelled, as without a proxy. Runs on the loop.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec
from aiohttp import hdrs, web
from yarl import URL

from kvmesh.limits import PREFILL_TOKENS_MIN_DEFAULT
from kvmesh.router.disaggregation import DisaggregatedRequest, Prefill, choose_prefiller, without_handover
from kvmesh.router.documents import DocumentOrders
from kvmesh.router.engines import KEY_HEADERS, MODELS_TIMEOUT, UNREACHABLE, Engine, EnginePool, is_own_fault
from kvmesh.router.headers import VIA, from_engine, to_engine
from kvmesh.router.health import Attempt
from kvmesh.router.model_name import decompressed
from kvmesh.router.prompt_reader import PATHS, PromptReader
from kvmesh.router.websocket import is_websocket, pass_websocket
from kvmesh.routing.prompt import ChunkedPrompt, InferenceRequest
from kvmesh.routing.route import PromptRouter, loads_of, prompts_of, reason
from kvmesh.transport.limits import MIB

BODY_BYTES_MAX: Final = 256 * MIB
"""The size of a request. It stays in memory until an engine answers."""
NO_ENGINE: Final = "the router has no engines: set --backend, or --engine on agents"
TRIES_MAX: Final = 2
"""A request that so many engines have failed at is given up: it may be what ends them."""
UNAVAILABLE: Final = (502, 503)
"""An engine with these statuses has not done what it was asked for."""
REPEATABLE: Final = frozenset(
    (*PATHS, "/v1/embeddings", "/v1/messages/count_tokens", "/v1/audio/transcriptions", "/v1/audio/translations",
     "/v1/rerank", "/v1/score", "/v1/classify", "/v2/embed", "/v2/rerank", "/rerank", "/score", "/classify", "/pooling",
     "/tokenize", "/detokenize", "/v1/tokenize", "/v1/detokenize", "/generate", "/inference/v1/generate")
)  # fmt: skip
"""The POST requests that change nothing."""
CORS: Final = "access-control-"
"""The headers that begin so tell a browser which web pages may read an answer."""
SAFE_METHODS: Final = (hdrs.METH_GET, hdrs.METH_HEAD, hdrs.METH_OPTIONS)

log = logging.getLogger(__name__)


class Decision(NamedTuple):
    """Where a request goes."""

    engine: Engine
    reason: str
    expected_s: float | None = None
    """Until its first token. None: the engine was chosen by load alone."""
    prefill: Prefill | None = None
    """Another engine prefills it."""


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
    ) -> None:
        """`prefetch` is called with the chosen node and the prompt if the node has chunks to fetch. `new_connections`:
        a session that uses none twice."""
        self.engines = engines
        self._routes = routes
        self._prefetch = prefetch
        self._max_wait_s = max_wait_s
        self._prefill_tokens_min = prefill_tokens_min
        self._new_connections = new_connections
        self._prompts = PromptReader(engines.session)
        self._orders = DocumentOrders()

    async def read(self, target: str, body: bytes, headers: Mapping[str, str]) -> InferenceRequest:
        """Read a request to `target`, a path with its query, with the help of an engine that has its model."""
        key = {name: value for name, value in headers.items() if name.lower() in KEY_HEADERS}
        await self.engines.read_models(key)
        plain = decompressed(body, headers.get("content-encoding", ""))
        return await self._prompts.read(target, plain, self.engines.least_busy, key)

    def select(
        self, request: InferenceRequest, excluded: Collection[Engine], *, disaggregates: bool = False
    ) -> Decision | web.Response | None:
        """The engine that gets a request, the refusal if all are too busy, or None if no engine is left. No I/O: it
        needs only the map and what agents last reported. Later decisions count on the request being sent there.
        `disaggregates`: the caller can send it to two engines."""
        candidates, loads = self.engines.candidates(request.model, excluded), self.engines.loads
        if not candidates:
            return None
        running = {node: engine.running_requests for node, engine in candidates.items()}
        if request.tokens is None or not any(node in loads for node in running):
            fewest = min(running.values())
            node = random.choice([node for node, requests in running.items() if requests == fewest])  # noqa: S311
            return Decision(candidates[node], f"load only; fewest open requests: {fewest}")
        length = max(len(request.tokens) + request.more_tokens, 1)
        prompts = prompts_of(request, length, loads_of(running, loads))
        waiting = {node: requests * length for node, requests in running.items()}  # as if all prompts were this long
        prompt, best, _ = self._routes.weigh(prompts, waiting, running, will_send=False, max_wait_s=self._max_wait_s)
        if best.queue_s > self._max_wait_s:
            return refusal(429, "every engine has too many requests waiting: try again later")
        if best.fetch_chunks:
            self._prefetch(best.node, prompt)
        engine = candidates[best.node]
        if (
            disaggregates and self.engines.has_roles and request.may_disaggregate
            and (uncached := self._routes.uncached_tokens(prompt, best)) > self._prefill_tokens_min
            and (prefill := choose_prefiller(self.engines, self._routes, request, prompt, engine))
        ):  # fmt: skip
            if prefill.cost.fetch_chunks:
                self._prefetch(prefill.engine.node, prefill.prompt)
            return Decision(engine, f"{uncached} uncached tokens; disaggregated", prefill.cost.total_s, prefill)
        self._routes.sent(prompt, best, next(group[best.node] for _, group in prompts if best.node in group))
        return Decision(engine, reason(best), best.total_s)

    def app(self) -> web.Application:
        """The application of the HTTP server."""
        app = web.Application()
        app.router.add_get("/v1/models", self.models)
        app.router.add_route("*", "/{path:.*}", self.handle)
        return app

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Pass one request on."""
        if VIA in request.headers.get(hdrs.VIA, ""):
            return refusal(508, "routing loop: a --backend or an agent's --engine points to this router")
        body = await _read(request)
        order: list[int] = []
        if is_plain := hdrs.CONTENT_ENCODING not in request.headers:
            body, order = self._orders.arrange(body) or (body, order)
        prompt = await self.read(request.rel_url.raw_path_qs, body, request.headers)
        if is_plain and prompt.has_transfer_params:
            body = without_handover(body, has_roles=self.engines.has_roles)
        may_repeat = request.method in SAFE_METHODS or request.path in REPEATABLE
        failed: dict[Engine, str] = {}
        gone: set[Engine] = set()
        tries = 0
        # The only engine gets a request again, over a new connection: it may have closed the kept one at that moment.
        while (
            decision := self.select(prompt, failed, disaggregates=is_plain) or self.select(prompt, gone)
        ) is not None:
            if isinstance(decision, web.Response):
                return decision
            engine = decision.engine
            with engine.request(prompt.model, is_stream=prompt.is_stream) as attempt, ExitStack() as scope:
                try:
                    if is_websocket(request):
                        attempt.status = 101
                        return await pass_websocket(request, self._new_connections, engine.url)
                    is_first = may_repeat and not tries
                    session = self.engines.session if is_first else self._new_connections
                    answer, data, decision = await self._begin(scope, session, decision, request, body, prompt.model)
                except aiohttp.WSServerHandshakeError as error:
                    return refusal(max(error.status, 400), f"{engine.url} refused the WebSocket: {error.message}")
                except (aiohttp.ClientError, TimeoutError) as error:
                    fault = _error_text(error)
                    if is_own_fault(error):
                        return refusal(503, f"the router cannot open another connection: {fault}")
                    if isinstance(error, UNREACHABLE):
                        gone.add(engine)
                        engine.note(fault)
                    attempt.is_broken = engine not in gone
                else:
                    attempt.answer(answer.status, time.monotonic())
                    fault = f"status {answer.status}"
                    if not (is_first and answer.status in UNAVAILABLE and self._has_other(prompt, {*failed, engine})):
                        body, prompt = b"", InferenceRequest()  # the answer may take minutes, and they many MiB
                        return await _pass_on(request, answer, data, decision, attempt, order)
                    answer.close()
            failed[engine] = f"{engine.url}: {fault}"
            log.warning("request to %s on %s failed: %s", engine.url, engine.node, fault)
            tries += engine not in gone
            if tries == TRIES_MAX or not (may_repeat or engine in gone):
                break
        return refusal(502 if failed else 503, "; ".join(failed.values()) or NO_ENGINE)

    async def _begin(
        self,
        scope: ExitStack,
        session: aiohttp.ClientSession,
        decision: Decision,
        request: web.Request,
        body: bytes,
        model: str,
    ) -> tuple[aiohttp.ClientResponse, bytes, Decision]:
        """As `_send`, with what has become of the decision."""
        if decision.prefill is None:
            return *await _send(session, decision.engine, request, body), decision
        both = DisaggregatedRequest(scope, decision.prefill, model, request.path)
        # The router reads the prefill engine's response itself.
        to_prefiller = partial(_send, session, decision.prefill.engine, request, is_plain=True)
        answer, data = await both.begin(body, to_prefiller, partial(_send, session, decision.engine, request))
        if both.has_failed:
            decision = Decision(decision.engine, "the prefill engine failed; prefilled here")
        return answer, data, decision

    async def models(self, request: web.Request) -> web.StreamResponse:
        """The models of all engines, each once, for the web pages that may ask an engine."""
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

        if VIA not in request.headers.get(hdrs.VIA, ""):
            asked = [engine for engine in self.engines.all() if engine.is_up]
            await asyncio.gather(*map(ask, asked), return_exceptions=True)
        if not found:
            return await self.handle(request)  # an engine gives the error
        return web.json_response({"object": "list", "data": list(found.values())}, headers=cors)

    def _has_other(self, prompt: InferenceRequest, excluded: Collection[Engine]) -> bool:
        return any(engine.is_up for engine in self.engines.candidates(prompt.model, excluded).values())


async def _read(request: web.Request) -> bytes:
    """The body. aiohttp's own `read` keeps it until the client sends another request or closes the connection."""
    body = bytearray()
    while piece := await request.content.readany():
        body += piece
        if len(body) > BODY_BYTES_MAX:
            raise web.HTTPRequestEntityTooLarge(BODY_BYTES_MAX)
    return bytes(body)


async def _send(
    session: aiohttp.ClientSession, engine: Engine, request: web.Request, body: bytes, *, is_plain: bool = False
) -> tuple[aiohttp.ClientResponse, bytes]:
    """The engine's answer as soon as it has begun, and its first bytes. `is_plain`: it must not be compressed."""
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


async def _pass_on(
    request: web.Request,
    answer: aiohttp.ClientResponse,
    data: bytes,
    decision: Decision,
    attempt: Attempt,
    order: Sequence[int],
) -> web.StreamResponse:
    """Stream the engine's answer to the client. `data`: its first bytes. `order`: that of the request's documents."""
    headers = from_engine(answer.headers, decision.engine.url)
    headers["x-kvmesh-node"] = decision.engine.node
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
                await response.write(data)
                data = await answer.content.readany()
        except (aiohttp.ClientError, ConnectionError) as error:  # one end is gone, and the other one must notice
            attempt.is_broken = isinstance(error, aiohttp.ClientPayloadError)
            if request.transport is not None:
                request.transport.abort()
    return response


def _error_text(error: Exception) -> str:
    """The error without aiohttp's words on TLS and on the address, which the message already has."""
    if isinstance(error, aiohttp.ClientConnectorError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)
    return str(error) or type(error).__name__


def refusal(status: int, why: str) -> web.Response:
    """An error in the form of OpenAI's API."""
    return web.json_response({"error": {"message": why, "type": "server_error", "code": status}}, status=status)
