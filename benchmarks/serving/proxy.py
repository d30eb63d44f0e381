"""The HTTP proxy between the load generator and the benchmarked system: it balances requests, and records responses.

It is needed because ``vllm bench serve`` reports neither cached tokens nor the serving node, and cannot wait for a
conversation's previous turn. Responses are parsed after the run, so that the proxy takes little CPU from the engines.
Runs on one event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web

from benchmarks.serving.balancer import Balancer
from benchmarks.serving.processes import HOST, free_port
from benchmarks.serving.results import Request, known_prefixes
from benchmarks.serving.ttft_parts import Timeline, ttft_parts

RESPONSE_TIMEOUT = aiohttp.ClientTimeout(total=300)
BODY_BYTES_MAX = 1 << 24
JSON = {"Content-Type": "application/json"}


@dataclass(slots=True)
class Exchange:
    """The proxy's raw record of one request and its streamed response, which is parsed after the run."""

    node: str
    start_s: float
    reason: str = ""
    error: str = ""
    pieces: list[tuple[float, bytes]] = field(default_factory=list)
    """The response body as it was received: (monotonic arrival time, bytes) for each read."""
    prompt: Sequence[int] = ()
    """The prompt's block ids (``hash_ids``) in the trace, used if the response lacks the prompt's token ids."""
    expected_ttft_s: float = 0.0


class Proxy:
    """Forwards each completion request to the URL of `targets` that `balancer` chooses, and other requests to `engine`.

    For sticky balancing, a session is a conversation, or all prompts with a common prefix. `on_request` is called
    before each completion request with the number sent so far. `ClientPlan` describes `previous_turns` and
    `first_turns`.
    """

    def __init__(
        self,
        targets: Sequence[str],
        engine: str,
        previous_turns: Mapping[int, int],
        on_request: Callable[[int], None],
        first_turns: int = 0,
        *,
        balancer: Balancer,
    ) -> None:
        self.exchanges: list[Exchange] = []
        self._targets = targets
        self._engine = engine
        self._previous_turns = previous_turns
        self._on_request = on_request
        self._first_turns = first_turns
        self._balancer = balancer
        self._ended: defaultdict[int, asyncio.Event] = defaultdict(asyncio.Event)

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        """Run the proxy's HTTP server for the duration of the ``async with`` block. Yields its URL."""
        app = web.Application(client_max_size=BODY_BYTES_MAX)
        app.add_routes([web.post("/v1/completions", self._complete), web.route("*", "/{path:.*}", self._pass_on)])
        runner = web.AppRunner(app, shutdown_timeout=1)
        port = free_port()
        # No keep-alive: if an engine closed a connection just as it was reused, the failed request would wrongly count
        # against the benchmarked system.
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        async with aiohttp.ClientSession(connector=connector, timeout=RESPONSE_TIMEOUT) as self._session:
            await runner.setup()
            try:
                await web.TCPSite(runner, HOST, port).start()
                yield f"http://{HOST}:{port}"
            finally:
                await runner.cleanup()

    async def _pass_on(self, request: web.Request) -> web.Response:
        url = self._engine + request.path_qs
        body = await request.read()
        async with self._session.request(request.method, url, data=body, headers=JSON) as response:
            return web.Response(status=response.status, body=await response.read(), content_type=response.content_type)

    def _session_of(self, index: int, body: bytes) -> int | str:
        while index in self._previous_turns:
            index = self._previous_turns[index]
        return index if self._previous_turns else str(json.loads(body)["prompt"][:256])

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        # For requests from a trace, the request id ends with the request's index in that trace.
        index = int(request.headers.get("x-request-id", "0").rpartition("-")[2])
        if index in self._previous_turns:
            await self._ended[self._previous_turns[index]].wait()
        for first in range(self._first_turns if index >= self._first_turns else 0):
            await self._ended[first].wait()

        stream = web.StreamResponse()
        await stream.prepare(request)
        try:
            await self.send(self._session_of(index, body), body, stream=stream)
        finally:
            self._ended[index].set()
        return stream

    async def send(
        self, session: int | str, body: bytes, prompt: Sequence[int] = (), stream: web.StreamResponse | None = None
    ) -> None:
        """Forward one completion request, record its response, and copy that to `stream`. Call it inside `serving`."""
        self._on_request(len(self.exchanges))
        node = self._balancer.begin(session)
        exchange = Exchange(f"n{node}", time.monotonic(), prompt=prompt)
        self.exchanges.append(exchange)

        try:
            async with self._session.post(f"{self._targets[node]}/v1/completions", data=body, headers=JSON) as response:
                exchange.node = response.headers.get("x-kvmesh-node", exchange.node)
                exchange.reason = response.headers.get("x-kvmesh-reason", "")
                exchange.expected_ttft_s = float(response.headers.get("x-kvmesh-expected-ttft-s", 0))
                exchange.error = "" if response.ok else f"status {response.status}"
                async for piece in response.content.iter_any():
                    exchange.pieces.append((time.monotonic(), piece))
                    if stream is not None:
                        await stream.write(piece)
        except (aiohttp.ClientError, OSError) as error:
            exchange.error = repr(error)
        self._balancer.end(node)


def parse_exchanges(
    exchanges: Sequence[Exchange],
    warm_up: int = 0,
    *,
    id_tokens: int = 1,
    timelines: Mapping[str, Timeline] | None = None,
) -> list[Request]:
    """Parse the recorded responses into `Request` results, in sending order, without the first `warm_up` requests.

    Times are relative to the start of the first returned request. `id_tokens` is the number of tokens per block id in
    `Exchange.prompt`. `timelines` has the engines' timestamps of each request's TTFT stages, by response id.
    """
    zero_s = exchanges[warm_up].start_s
    parsed = [_parse(exchange, zero_s) for exchange in exchanges]
    requests = [request for request, _ in parsed]

    for request, known in zip(requests, known_prefixes([prompt for _, prompt in parsed]), strict=True):
        # Even with an ideal cache, vLLM computes the prompt's last token.
        request.ideal_tokens = max(0, min(known * id_tokens, request.prompt_tokens - 1))

        timeline = (timelines or {}).get(request.response_id)
        if timeline is not None and not request.error:
            request.ttft_parts_s = ttft_parts(timeline, zero_s + request.start_s, zero_s + request.token_times_s[0])

    return requests[warm_up:]


def _parse(exchange: Exchange, zero_s: float) -> tuple[Request, list[int]]:
    request = Request(exchange.node, exchange.start_s - zero_s, reason=exchange.reason, error=exchange.error)
    request.expected_ttft_s = exchange.expected_ttft_s
    prompt = list(exchange.prompt)
    rest = b""
    for at_s, piece in exchange.pieces:
        *lines, rest = (rest + piece).split(b"\n")
        for event in (json.loads(line[6:]) for line in lines if line.startswith(b"data: {")):
            request.response_id = event.get("id", request.response_id)
            for choice in event.get("choices", ()):
                prompt = choice.get("prompt_token_ids") or prompt
                request.token_times_s.append(round(at_s - zero_s, 5))
            if usage := event.get("usage"):
                request.prompt_tokens = usage["prompt_tokens"]
                request.cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
            if "error" in event:
                request.error = str(event["error"])
    if not (request.error or (request.prompt_tokens and request.token_times_s)):
        request.error = "the response was cut short"
    return request, [] if request.error else prompt
