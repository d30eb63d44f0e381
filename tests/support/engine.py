"""An engine for tests: an OpenAI-compatible server in this process that does what the test says.

    async with StubEngine("a") as engine:
        engine.pieces = ["one", "two"]      # what a stream has
        … await session.post(f"{engine.url}/v1/completions", …)

Its tokens are the bytes of the text; a chat template puts the role before each message.
"""

from __future__ import annotations

import asyncio
import json
from types import TracebackType
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from kvmesh.router.engine import Attempt
from kvmesh.web.closing import close_server
from tests.support.ports import free_port


def _text_of(content: Any) -> str:
    """Like vLLM, it gives a template the same text for a string and for a list with that one text."""
    return "\n".join(part.get("text", "") for part in content) if isinstance(content, list) else str(content)


def tokens_of(document: dict[str, Any]) -> list[int]:
    """How the engine counts a request."""
    if "messages" in document:
        text = "".join(f"<{one['role']}>{_text_of(one.get('content', ''))}" for one in document["messages"])
        text += "<assistant>" * document.get("add_generation_prompt", True)
    else:
        text = document["prompt"]
    return list(text.encode())


async def stop_sites(runner: web.BaseRunner) -> None:
    """Stop listening, so that no connection is accepted while `runner` is cleaned up."""
    for site in runner.sites:
        await close_server(site._server)


def occupy(engine, requests=1) -> None:
    """Give a router's `Engine` more open requests."""
    for _ in range(requests):
        Attempt(engine, "")


class StubEngine:
    """One server. `asked` has (path, document, headers) of each request."""

    def __init__(self, name: str = "a", *, routes: tuple[str, ...] = ("/tokenize",)) -> None:
        self.name = name
        self.url = ""
        self.routes = routes
        self.pieces = ["one", "two"]
        self.between: asyncio.Event | None = None
        """What it waits for before the last piece."""
        self.answer: web.StreamResponse | None = None
        """What it says to the next request, whatever that is."""
        self.status = 0
        """If not 0, its answer to all requests but those for models and tokens."""
        self.drops = 0
        """So many requests get no answer: the connection ends."""
        self.breaks = False
        """Its streams end after the first piece, without an end."""
        self.asked: list[tuple[str, dict[str, Any], dict[str, str]]] = []
        self.models = ["m", name]
        self.version = "0.32.0"
        """What ``/version`` reports, as in vLLM's ``serve/instrumentator/basic.py``."""
        self.key = ""
        """Requests need it, as ``Authorization: Bearer KEY``."""
        self.hangs = False
        """It takes requests, and answers none."""
        self.sleeps: str | None = None
        """The path at which it says so; empty: it is awake. None: it has no such paths."""
        self.handler: Any = None
        """Gets the path and the document of each request first, and may return the response."""
        self.cancelled = asyncio.Event()
        app = web.Application(client_max_size=1 << 26)
        app.router.add_route("*", "/{path:.*}", self._handle)
        self._server = TestServer(app, port=free_port())  # after `stop`, no other test's server gets this port

    def paths(self) -> list[str]:
        """What was asked for, in order."""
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
        """Nobody answers any more."""
        if self._server.runner:
            await stop_sites(self._server.runner)
        await self._server.close()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        if request.path in ("/is_sleeping", "/is_paused", "/ready"):  # as vLLM in its development mode, or without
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
            return web.json_response(models, headers={"Access-Control-Allow-Origin": "*"})  # as vLLM has it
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
        """Says back what a WebSocket says, until that says "end"."""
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
            for place, piece in enumerate(self.pieces):
                if self.between is not None and place == len(self.pieces) - 1:
                    await self.between.wait()
                await response.write(f"data: {piece}\n\n".encode())
                if self.breaks:
                    assert request.transport is not None
                    request.transport.abort()
        except (asyncio.CancelledError, ConnectionError):
            self.cancelled.set()
            raise
        return response
