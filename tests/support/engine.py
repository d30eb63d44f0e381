"""A stub engine: an in-process OpenAI-compatible server whose behaviour the test sets.

    async with StubEngine("a") as engine:
        engine.pieces = ["one", "two"]      # the events of a streamed response
        … await session.post(f"{engine.url}/v1/completions", …)

The stub's token ids are the UTF-8 bytes of the prompt. Its chat template puts ``<ROLE>`` before each message.
"""

from __future__ import annotations

import asyncio
import json
from types import TracebackType
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from kvmesh.node.web.closing import close_server
from kvmesh.router.engines.engine import Attempt
from tests.support.ports import free_port


def _text_of(content: Any) -> str:
    """Convert a chat message's content, a string or a list of parts, to text. As in vLLM, a list with a single text
    part is equivalent to the plain string."""
    return "\n".join(part.get("text", "") for part in content) if isinstance(content, list) else str(content)


def tokens_of(document: dict[str, Any]) -> list[int]:
    """Tokenize a completion or chat request as the stub engine does."""
    if "messages" in document:
        text = "".join(f"<{message['role']}>{_text_of(message.get('content', ''))}" for message in document["messages"])
        text += "<assistant>" * document.get("add_generation_prompt", True)
    else:
        text = document["prompt"]
    return list(text.encode())


async def stop_sites(runner: web.BaseRunner) -> None:
    """Stop listening, so that no connection is accepted while `runner` is cleaned up."""
    for site in runner.sites:
        await close_server(site._server)


def occupy(engine, requests=1) -> None:
    """Make `engine`, the router's record of an engine, look busy by adding `requests` in-flight requests to it."""
    for _ in range(requests):
        Attempt(engine, "")


class StubEngine:
    """A stub OpenAI-compatible inference server. `asked` records the (path, JSON body, headers) of each request."""

    def __init__(self, name: str = "a", *, routes: tuple[str, ...] = ("/tokenize",)) -> None:
        self.name = name
        self.url = ""
        self.routes = routes
        self.pieces = ["one", "two"]
        self.between: asyncio.Event | None = None
        """If not None, a streamed response waits for this `Event` before it sends its last server-sent event."""
        self.answer: web.StreamResponse | None = None
        """If set, completion requests get this response instead of the default streamed response."""
        self.status = 0
        """If not 0, completion requests get an empty response with this HTTP status."""
        self.drops = 0
        """The number of upcoming completion requests whose connection is aborted without a response."""
        self.breaks = False
        """Whether to abort the connection after the first server-sent event of a streamed response."""
        self.asked: list[tuple[str, dict[str, Any], dict[str, str]]] = []
        self.models = ["m", name]
        self.version = "0.32.0"
        """The vLLM version that ``/version`` reports, in the format of vLLM's ``serve/instrumentator/basic.py``."""
        self.key = ""
        """If set, the API key that requests must send as ``Authorization: Bearer KEY``."""
        self.hangs = False
        """Whether to accept requests and never respond."""
        self.sleeps: str | None = None
        """Simulates a sleeping or paused vLLM: the endpoint that reports true, ``/is_sleeping`` or ``/is_paused``. If
        empty, both endpoints report false. If None, both return 404."""
        self.handler: Any = None
        """A hook that is called with each request's path and JSON body. It may return a response to send instead of the
        default."""
        self.cancelled = asyncio.Event()
        app = web.Application(client_max_size=1 << 26)
        app.router.add_route("*", "/{path:.*}", self._handle)
        # Avoid an ephemeral port, which the kernel could give to another test's server once this one has stopped.
        self._server = TestServer(app, port=free_port())

    def paths(self) -> list[str]:
        """The paths of the recorded requests, in order."""
        return [path for path, *_ in self.asked]

    async def __aenter__(self) -> StubEngine:
        await self._server.start_server(max_field_size=1 << 16)
        self.url = str(self._server.make_url("")).rstrip("/")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    async def stop(self) -> None:
        """Stop listening and close the server."""
        if self._server.runner:
            await stop_sites(self._server.runner)
        await self._server.close()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        # vLLM serves /is_sleeping and /is_paused only in development mode.
        if request.path in ("/is_sleeping", "/is_paused", "/ready"):
            if self.sleeps is None or request.path == "/ready":
                return web.json_response({"detail": "Not Found"}, status=404)
            return web.json_response({request.path[1:]: request.path == self.sleeps})

        body = await request.read()
        document = json.loads(body) if body.startswith(b"{") else {}
        self.asked.append((request.path, document, dict(request.headers)))
        if self.handler is not None and (response := self.handler(request.path, document)) is not None:
            return response

        if self.hangs:
            await asyncio.Event().wait()
        if self.key and request.headers.get("Authorization") != f"Bearer {self.key}":
            return web.json_response({"error": "Unauthorized"}, status=401)

        if request.headers.get("Upgrade", "").lower() == "websocket" and request.path == "/v1/realtime":
            return await self._echo(request)
        if request.path == "/tokenize" or request.path.endswith("/render"):
            if request.path not in self.routes:
                return web.json_response({"detail": "Not Found"}, status=404)
            name = "tokens" if request.path == "/tokenize" else "token_ids"
            return web.json_response({name: tokens_of(document)})
        if request.path == "/version":
            return web.json_response({"version": self.version})
        if request.path == "/v1/models":
            models = {"object": "list", "data": [{"id": model} for model in self.models]}
            return web.json_response(models, headers={"Access-Control-Allow-Origin": "*"})  # vLLM's default CORS header

        if self.drops:
            self.drops -= 1
            assert request.transport is not None
            request.transport.abort()
            return web.Response()
        if self.status:
            return web.Response(status=self.status)
        if self.answer is not None:
            return self.answer
        return await self._stream(request)

    async def _echo(self, request: web.Request) -> web.WebSocketResponse:
        """Echo WebSocket messages. The message "end" closes the socket with code 4000."""
        socket = web.WebSocketResponse(protocols=("realtime",))
        await socket.prepare(request)
        async for message in socket:
            if message.data == "end":
                await socket.close(code=4000)
            elif isinstance(message.data, bytes):
                await socket.send_bytes(message.data)
            else:
                await socket.send_str(message.data)
        return socket

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Engine": self.name})
        try:
            await response.prepare(request)
            for index, piece in enumerate(self.pieces):
                if self.between is not None and index == len(self.pieces) - 1:
                    await self.between.wait()
                await response.write(f"data: {piece}\n\n".encode())
                if self.breaks:
                    assert request.transport is not None
                    request.transport.abort()
        except (asyncio.CancelledError, ConnectionError):
            self.cancelled.set()
            raise
        return response
