"""Passes a response's body from an engine to a client.

Through aiohttp, each event of a stream is parsed, queued, and wakes the request's task, which frames it again. So while
a stream is in its steady state, its HTTP chunks go from the engine's socket straight to the client's. aiohttp's parser
never sees these chunks, which is safe because only whole chunks are skipped. It still gets everything else: a chunk
that spans several reads, the last chunk, the end of the connection, an event whose usage must be corrected, and all
data while the client is slow, so that backpressure works as usual.

This uses asyncio's public `set_protocol` on aiohttp's connection. If aiohttp's protocol is not of the expected kind,
all bytes go through it. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import aiohttp
from aiohttp import hdrs, web

from kvmesh.router.engines.engine import Attempt
from kvmesh.router.http.usage import UsageCorrector

READ_BYTES: Final = 64 << 10
"""asyncio allocates this much for each read. Its default of 256 KiB makes malloc map and unmap memory each time."""
_LINE_END: Final = b"\r\n"


async def relay(
    answer: aiohttp.ClientResponse,
    data: bytes,
    request: web.Request,
    response: web.StreamResponse,
    attempt: Attempt,
    usage: UsageCorrector | None,
) -> None:
    """Write `data`, which `attempt` has seen, and the rest of `answer` to the prepared `response`, through `usage`."""
    bypass = _Bypass.install(answer, request, response, attempt, usage)
    try:
        while data:
            await response.write(data if usage is None else await usage.feed(data))
            if bypass is not None:
                bypass.open_after(data)

            data = await answer.content.readany()
            attempt.feed(data)

        if usage is not None:
            await response.write(await usage.feed(b""))
    finally:
        if bypass is not None:
            bypass.remove()


class _Bypass(asyncio.Protocol):
    """Wraps aiohttp's protocol on the engine connection, and writes whole HTTP chunks directly to the client."""

    def __init__(
        self,
        engine: Any,
        client: asyncio.Transport,
        body: aiohttp.StreamReader,
        attempt: Attempt,
        usage: UsageCorrector | None,
    ) -> None:
        self._engine = engine
        self._parser: asyncio.Protocol = engine.get_protocol()
        self._client = client
        self._body = body
        self._feed = attempt.feed
        self._usage = usage
        self._parsed: list[bytes] = []
        """The bytes that the parser has received since the last write."""
        self._is_open = False
        self._is_installed = True

    @classmethod
    def install(
        cls,
        answer: aiohttp.ClientResponse,
        request: web.Request,
        response: web.StreamResponse,
        attempt: Attempt,
        usage: UsageCorrector | None,
    ) -> _Bypass | None:
        """Install a bypass. Returns None unless both sides are chunked, and the engine's response has not ended."""
        engine: Any = None if answer.connection is None else answer.connection.transport
        is_chunked = (
            answer.headers.get(hdrs.TRANSFER_ENCODING) == response.headers.get(hdrs.TRANSFER_ENCODING) == "chunked"
        )
        if engine is None or request.transport is None or not is_chunked or answer.content.is_eof():
            return None
        if not isinstance(engine.get_protocol(), asyncio.Protocol):
            return None

        bypass = cls(engine, request.transport, answer.content, attempt, usage)
        engine.set_protocol(bypass)
        if hasattr(engine, "max_size"):  # not with TLS
            engine.max_size = READ_BYTES
        return bypass

    def open_after(self, relayed: bytes) -> None:
        """Enable the bypass if aiohttp's parser has received only whole HTTP chunks, and all of them were `relayed`.
        The parser is then at a chunk boundary with nothing buffered, so later chunks can safely skip it."""
        self._is_open = _payload_of(b"".join(self._parsed)) == relayed
        self._parsed = []

    def remove(self) -> None:
        """Give the connection back to aiohttp."""
        if self._is_installed and not self._engine.is_closing():
            self._engine.set_protocol(self._parser)
        self._is_installed = self._is_open = False

    def data_received(self, data: bytes) -> None:
        client = self._client
        payload = _payload_of(data) if self._is_open and not client.get_write_buffer_size() else b""
        if payload and (self._usage is None or self._usage.may_skip(payload)):
            if not client.is_closing():
                client.write(data)
            self._feed(payload)
            return

        self._is_open = False
        self._parsed.append(data)
        self._parser.data_received(data)
        if self._body.is_eof():
            self.remove()  # aiohttp has put the connection back into its pool

    def eof_received(self) -> bool | None:
        return self._parser.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._parser.connection_lost(exc)

    def pause_writing(self) -> None:
        self._parser.pause_writing()

    def resume_writing(self) -> None:
        self._parser.resume_writing()


def _payload_of(data: bytes) -> bytes:
    """The content of whole HTTP chunks. Empty if `data` is anything else, or has the last chunk of a response."""
    payload = b""
    start = 0
    while start < len(data):
        line_end = data.find(_LINE_END, start, start + 18)
        size = data[start:line_end]
        if line_end < 0 or not size.isalnum():
            return b""
        try:
            end = line_end + 2 + int(size, 16)
        except ValueError:
            return b""

        if end == line_end + 2 or not data.startswith(_LINE_END, end):
            return b""
        payload += data[line_end + 2 : end]
        start = end + 2
    return payload
