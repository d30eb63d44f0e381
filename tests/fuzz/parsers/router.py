"""A real router with an agent and a stub engine, which gets changed requests and changed streams.

proxy       the engine gets the client's JSON but no handover, the client the engine's bytes, and never 500 or 502
picker      the same for the bodies that the endpoint picker hands back to a gateway
websocket   messages pass unchanged however they are framed, and the engine's socket closes with the client's
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import gzip
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import WSMsgType, web
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingRequest

from kvmesh.router.gateway.gateway import EndpointPicker
from tests.mesh.router import site
from tests.support.agents import LocalAgents
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S

from .choices import Case, Choices
from .router_requests import HANDOVER, REQUESTS, Request, any_request, any_stream, has_handover, is_json, meaning
from .values import TEXTS

PATHS = {path for path, _ in REQUESTS}
WEBSOCKET_KEY = base64.b64encode(bytes(16))
FINAL = 0x80
MASKED = 0x80


class RecordingEngine(site.CachingEngine):
    """Accepts any body, and responds with `stream`."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        self.stream: list[bytes] = []
        self.bodies: list[bytes] = []
        self.messages: list[str | bytes] = []
        self.open_sockets = 0

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        self.asked.clear()
        if request.path == "/tokenize":
            return web.json_response({"tokens": list((await request.read())[:2048])})
        if request.path == "/v1/realtime":
            return await self._record_messages(request)
        if request.path.endswith("/render"):
            return web.Response(status=404)
        if request.path not in PATHS:
            return await StubEngine._handle(self, request)
        if request.method != "POST":  # as vLLM's routes
            return web.Response(status=405)

        self.bodies.append(await request.read())
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        for piece in self.stream:
            await response.write(piece)
            await asyncio.sleep(0)
        return response

    async def _record_messages(self, request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse()
        self.open_sockets += 1
        try:
            await socket.prepare(request)
            async for message in socket:
                self.messages.append(message.data)
        finally:
            self.open_sockets -= 1
        return socket


@contextlib.contextmanager
def open_cases(folder: Path) -> Iterator[list[Case]]:
    with pytest.MonkeyPatch.context() as patch, LocalAgents(folder) as agents:
        patch.setattr(site, "CachingEngine", RecordingEngine)
        with site.Site(agents, patch, names="a") as cluster:
            engine = cluster.engines["a"]
            session = agents.do(aiohttp.ClientSession)
            cluster.callback(lambda: agents.run(session.close()))
            client = Client(cluster.router(), engine, session)

            def on_loop(case: Callable[[Choices], Awaitable[str]]) -> Case:
                @functools.wraps(case)
                def run(choices: Choices) -> str:
                    engine.tell_load()
                    return agents.run(case(choices))

                return run

            yield [*map(on_loop, (client.proxy, client.proxy, client.picker, client.websocket))]


class Client:
    def __init__(self, router: site.Router, engine: RecordingEngine, session: aiohttp.ClientSession) -> None:
        self._address = router.addresses["proxy_address"]
        self._picker = EndpointPicker(router.proxy)
        self._engine = engine
        self._session = session

    async def proxy(self, choices: Choices) -> str:
        request = any_request(choices)
        stream = any_stream(choices)
        self._engine.stream = list(choices.pieces(stream))
        self._engine.bodies.clear()

        url = f"http://{self._address}{request.path}"
        async with self._session.post(url, data=request.body, headers=request.headers) as response:
            received = await response.read()
        assert response.status not in (500, 502), f"the router responds with {response.status}: {received}"
        if not self._engine.bodies:
            return "refused"

        assert received == stream, "the client got other bytes than the engine sent"
        [passed] = self._engine.bodies
        return _compare(request, passed)

    async def picker(self, choices: Choices) -> str:
        request = any_request(choices)
        replies = [reply async for reply in self._picker.process(_exchange(choices, request), None)]
        if replies[-1].HasField("immediate_response"):
            assert replies[-1].immediate_response.status.code != 500
            return "refused"

        passed = b"".join(reply.request_body.response.body_mutation.streamed_response.body for reply in replies)
        if request.headers.get("Content-Encoding") == "gzip":  # the gateway keeps the header
            passed = gzip.decompress(passed)
        return _compare(request, passed)

    async def websocket(self, choices: Choices) -> str:
        messages = choices.some(lambda: choices.of((choices.of(TEXTS), choices.take(choices.below(8)))))
        self._engine.messages.clear()

        host, _, port = self._address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        with contextlib.closing(writer):
            writer.write(_handshake(choices))
            status = int((await reader.readuntil(b"\r\n\r\n")).split()[1])
            assert status not in (500, 502), f"the router responds with {status}"

            if status == 101:
                writer.writelines(frame for message in messages for frame in _frames(choices, message))
                await wait_until_async(lambda: len(self._engine.messages) >= len(messages), LONG_S / 2, "all arrive")
                assert self._engine.messages == messages, "the engine got other messages than the client sent"
                writer.write(_last_frame(choices))

        await wait_until_async(lambda: not self._engine.open_sockets, LONG_S / 2, "the engine's socket is closed")
        return "relayed" if status == 101 else "refused"


def _compare(request: Request, passed: bytes) -> str:
    """Check the body that the router has `passed` on."""
    with _deep_recursion():
        assert not has_handover(passed), "a client's handover has reached the engine"
        if passed == request.plain_body:
            return "unchanged"

        if is_json(request.plain_body):
            assert meaning(passed) == meaning(request.plain_body), f"the engine got {passed!a:.300}"
        elif is_json(passed):  # the fault may have been inside the handover
            assert HANDOVER.encode() in request.plain_body, "the router has made a request out of invalid JSON"
    return "rewritten"


@contextlib.contextmanager
def _deep_recursion() -> Iterator[None]:
    """The router may change a body that is nested too deeply for Python's `json`."""
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(10 * limit)
    try:
        yield
    finally:
        sys.setrecursionlimit(limit)


async def _exchange(choices: Choices, request: Request) -> AsyncIterator[ProcessingRequest]:
    """What a gateway sends to the picker for one request."""

    def header_map(values: dict[str, str]) -> dict:
        headers = [{"key": name.lower(), "raw_value": value.encode()} for name, value in values.items()]
        return {"headers": {"headers": headers}}

    yield ProcessingRequest(request_headers=header_map({":path": request.path, ":method": "POST", **request.headers}))
    for piece in choices.pieces(request.body):
        yield ProcessingRequest(request_body={"body": piece})
    yield ProcessingRequest(request_body={"end_of_stream": True})

    yield ProcessingRequest(response_headers=header_map({":status": "200", "content-type": "text/event-stream"}))
    yield ProcessingRequest(response_body={"body": any_stream(choices), "end_of_stream": True})


def _handshake(choices: Choices) -> bytes:
    lines = [
        b"GET /v1/realtime%s HTTP/1.1" % choices.of((b"", b"?model=m", b"?model=%ff", b"?%00=%")),
        b"Host: router",
        b"Upgrade: websocket",
        b"Connection: Upgrade",
        b"Sec-WebSocket-Version: %s" % choices.of((b"13", b"13", b"13", b"0")),
        b"Sec-WebSocket-Key: %s" % choices.of((WEBSOCKET_KEY, WEBSOCKET_KEY, WEBSOCKET_KEY, b"=")),
        b"Sec-WebSocket-Protocol: %s" % choices.of((b"realtime", b"a, b", b", ,", b"caf\xc3\xa9", b"caf\xe9")),
        b"Sec-WebSocket-Extensions: %s" % choices.of((b"none", b"permessage-deflate; server_max_window_bits=1")),
    ]
    return b"\r\n".join([*lines, b"", b""])


def _frames(choices: Choices, message: str | bytes) -> Iterator[bytes]:
    """The fragments of a message, perhaps with pings between them (RFC 6455, section 5.4)."""
    kind = WSMsgType.TEXT if isinstance(message, str) else WSMsgType.BINARY
    for piece in choices.pieces(message.encode() if isinstance(message, str) else message):
        yield _frame(kind, piece)
        kind = WSMsgType.CONTINUATION
        if choices.one_in(4):
            yield _frame(FINAL | WSMsgType.PING, b"")
    yield _frame(FINAL | kind, b"")


def _last_frame(choices: Choices) -> bytes:
    close_code = choices.of((1000, 4000, 0, 1005, 1006, 65535))
    close = _frame(FINAL | WSMsgType.CLOSE, close_code.to_bytes(2, "big"))
    invalid_text = _frame(FINAL | WSMsgType.TEXT, b"\xff")
    return choices.maybe_damaged(choices.of((close, invalid_text, _frame(choices.below(256), b"x"))), 3)


def _frame(first_byte: int, payload: bytes) -> bytes:
    """A client's frame of less than 64 KiB. Its mask is zero, which leaves the payload as it is."""
    if len(payload) < 126:
        return bytes([first_byte, MASKED | len(payload)]) + bytes(4) + payload
    return bytes([first_byte, MASKED | 126]) + len(payload).to_bytes(2, "big") + bytes(4) + payload
