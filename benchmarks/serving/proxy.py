"""The proxy in front of every system: it deals requests out in turn, and records each response.

The client reports neither cached tokens nor who served a request, and cannot wait for a conversation's previous turn.
Streams are parsed after the run, so that the proxy takes little CPU from the engines. Runs on one event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web

from benchmarks.serving.processes import HOST, free_port
from benchmarks.serving.results import Request, ideal_tokens

RESPONSE_TIMEOUT = aiohttp.ClientTimeout(total=300)
BODY_BYTES_MAX = 1 << 24
JSON = {"Content-Type": "application/json"}


@dataclass(slots=True)
class Exchange:
    """One request as it went over the wire."""

    node: str
    start_s: float
    reason: str = ""
    error: str = ""
    pieces: list[tuple[float, bytes]] = field(default_factory=list)
    """Of the response, each with its time."""


class Proxy:
    """Sends completions to `targets` in turn, and all else to `engine`. `on_request` gets the number of requests that
    were sent before. `first_turns`: see `ClientPlan`. `is_sticky`: a conversation, or prompts that begin alike, stay
    with their first target."""

    def __init__(
        self,
        targets: Sequence[str],
        engine: str,
        previous_turns: Mapping[int, int],
        on_request: Callable[[int], None],
        first_turns: int = 0,
        *,
        is_sticky: bool = False,
    ) -> None:
        self._chosen: dict[int | str, tuple[int, str]] | None = {} if is_sticky else None
        """By the index of a request, and by the start of a prompt."""
        self._first_turns = first_turns
        self.exchanges: list[Exchange] = []
        self._targets = itertools.cycle(enumerate(targets))
        self._engine, self._previous_turns, self._on_request = engine, previous_turns, on_request
        self._ended: defaultdict[int, asyncio.Event] = defaultdict(asyncio.Event)

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        """Listen, and give the URL."""
        app = web.Application(client_max_size=BODY_BYTES_MAX)
        app.add_routes([web.post("/v1/completions", self._complete), web.route("*", "/{path:.*}", self._pass_on)])
        runner, port = web.AppRunner(app, shutdown_timeout=1), free_port()
        # A connection that an engine closes as it is reused would be a failed request that no system caused.
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        async with aiohttp.ClientSession(connector=connector, timeout=RESPONSE_TIMEOUT) as self._session:
            await runner.setup()
            try:
                await web.TCPSite(runner, HOST, port).start()
                yield f"http://{HOST}:{port}"
            finally:
                await runner.cleanup()

    async def _pass_on(self, request: web.Request) -> web.Response:
        url, body = self._engine + request.path_qs, await request.read()
        async with self._session.request(request.method, url, data=body, headers=JSON) as response:
            return web.Response(status=response.status, body=await response.read(), content_type=response.content_type)

    def _target(self, index: int, body: bytes) -> tuple[int, str]:
        if self._chosen is None:
            return next(self._targets)
        # The conversations of a trace may all begin with one system prompt.
        owner = self._previous_turns.get(index, index) if self._previous_turns else json.loads(body)["prompt"][:256]
        self._chosen[index] = self._chosen[owner] = self._chosen.get(owner) or next(self._targets)
        return self._chosen[index]

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        index = int(request.headers.get("x-request-id", "0").rpartition("-")[2])  # a trace's requests have ids
        if index in self._previous_turns:
            await self._ended[self._previous_turns[index]].wait()
        for first in range(self._first_turns if index >= self._first_turns else 0):
            await self._ended[first].wait()
        self._on_request(len(self.exchanges))
        node, url = self._target(index, body)
        self.exchanges.append(exchange := Exchange(f"n{node}", time.monotonic()))
        stream = web.StreamResponse(status=502)
        try:
            async with self._session.post(url + request.path, data=body, headers=JSON) as response:
                exchange.node = response.headers.get("x-kvmesh-node", exchange.node)
                exchange.reason = response.headers.get("x-kvmesh-reason", "")
                exchange.error = "" if response.ok else f"status {response.status}"
                stream.set_status(response.status)
                await stream.prepare(request)
                async for piece in response.content.iter_any():
                    exchange.pieces.append((time.monotonic(), piece))
                    await stream.write(piece)
        except (aiohttp.ClientError, OSError) as error:
            exchange.error = repr(error)
        finally:
            self._ended[index].set()
        return stream


def parse_exchanges(exchanges: Sequence[Exchange]) -> list[Request]:
    """The requests in the order in which they were sent, with times from the first one's start."""
    parsed = [_parse(exchange, exchanges[0].start_s) for exchange in exchanges]
    for (request, _), ideal in zip(parsed, ideal_tokens([prompt for _, prompt in parsed]), strict=True):
        request.ideal_tokens = ideal
    return [request for request, _ in parsed]


def _parse(exchange: Exchange, zero_s: float) -> tuple[Request, list[int]]:
    request = Request(exchange.node, exchange.start_s - zero_s, reason=exchange.reason, error=exchange.error)
    prompt: list[int] = []
    rest = b""
    for at_s, piece in exchange.pieces:
        *lines, rest = (rest + piece).split(b"\n")
        for event in (json.loads(line[6:]) for line in lines if line.startswith(b"data: {")):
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
