"""Sends one request to the engine that the proxy has chosen, and streams the response to the client. Runs on the event
loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import aiohttp
from aiohttp import hdrs, web
from yarl import URL

from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.prompts.body import PATHS
from kvmesh.prompts.upload import upload_of
from kvmesh.router.control import NODE_HEADER
from kvmesh.router.decision import Decision
from kvmesh.router.engines.engine import Attempt, Engine, GivenUpError
from kvmesh.router.http.headers import RANK, from_engine, to_engine
from kvmesh.router.http.response_reader import PARSED_BYTES_MAX
from kvmesh.router.http.usage import UsageCorrector
from kvmesh.router.requests.tagging import hinted, tagged, with_rank

HOLD_S: Final = 5.0
"""How long the events before a stream's first output are held back, so that the request can still be retried."""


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
    """Write `data`, which `attempt` has seen, and the rest of `answer` to the prepared `response`, through `usage`.

    Through aiohttp, each event of a stream is parsed, queued, and wakes the request's task, which frames it again. So
    while a stream is in its steady state, its HTTP chunks go from the engine's socket straight to the client's.
    aiohttp's parser never sees these chunks, which is safe because only whole chunks are skipped. It still gets
    everything else: a chunk that spans several reads, the last chunk, the end of the connection, an event whose usage
    must be corrected, and all data while the client is slow, so that backpressure works as usual.

    This uses asyncio's public `set_protocol` on aiohttp's connection. If aiohttp's protocol is not of the expected
    kind, all bytes go through it. Runs on the event loop.
    """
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


class BegunResponse(NamedTuple):
    """An engine's response that has begun, with its first bytes in `data`."""

    answer: aiohttp.ClientResponse
    data: bytes
    decision: Decision
    usage: UsageCorrector | None = None


async def until_decided(begun: BegunResponse, attempt: Attempt, *, holds: bool) -> BegunResponse:
    """If `holds` is set, buffer the response until it shows output or an error, so that the request can still be
    retried. Buffering stops after `HOLD_S`, unless the engine may be stalling."""
    answer = begun.answer
    data = begun.data
    reader = attempt.begin(answer.status, answer.headers)
    attempt.feed(data)

    while holds and not reader.is_decided:
        try:
            async with asyncio.timeout(HOLD_S):
                while not reader.is_decided and len(data) < PARSED_BYTES_MAX:
                    more = await answer.content.readany()
                    if not more:
                        break
                    attempt.feed(more)
                    data += more
            holds = False
        except TimeoutError:
            holds = attempt.engine.state.may_be_stalling
    return begun._replace(data=data)


async def send(
    session: aiohttp.ClientSession, engine: Engine, decision: Decision, request: web.Request, body: bytes
) -> tuple[aiohttp.ClientResponse, bytes]:
    """Send the request to `engine`. Returns the response and its first body bytes, as soon as those arrive."""
    headers = to_engine(request.headers)
    with_tag = tagged(engine.tag_header, decision.tag, request.path, headers, body)
    tag_headers, body = hinted(engine.hint_header, decision.hint, request.path, headers, with_tag)
    headers.update(tag_headers)
    if engine.needs_rank:
        headers.setdefault(RANK, str(engine.rank))
        body = with_rank(request.path, body, engine.rank)
    if request.path in PATHS:  # the router reads these responses
        headers.popall(hdrs.ACCEPT_ENCODING, None)

    upload = upload_of(body)
    del body, with_tag  # a changed copy is freed once it is sent
    answer = await session.request(
        request.method,
        URL(engine.url + request.rel_url.raw_path_qs, encoded=True),
        data=upload,
        headers=headers,
        allow_redirects=False,
    )
    try:
        return answer, await answer.content.readany()
    except BaseException:
        answer.close()
        raise


def routing_headers(request: web.Request, decision: Decision, order: Sequence[int]) -> dict[str, str]:
    """The headers that tell a client where its request went, and why. `order`: the new order of its documents."""
    headers = {NODE_HEADER: decision.engine.node, "x-kvmesh-reason": decision.reason}
    if decision.expected_s is not None:
        headers["x-kvmesh-expected-ttft-s"] = f"{decision.expected_s:.4f}"
    if decision.prefill is not None:
        headers["x-kvmesh-prefill-node"] = decision.prefill.engine.node
    if decision.engine.needs_rank:
        headers["x-kvmesh-rank"] = request.headers.get(RANK, str(decision.engine.rank))
    if order:
        headers["x-kvmesh-order"] = ",".join(map(str, order))
    return headers


async def pass_on(
    request: web.Request,
    begun: BegunResponse,
    attempt: Attempt,
    own_headers: Mapping[str, str],
    may_move: Callable[[], bool],
) -> web.StreamResponse:
    """Stream the engine's response to the client, with `own_headers`.

    `may_move`: see `Attempt.watched`. The response has already begun, so any retry is up to the client. Therefore
        it is not aborted for an outage, which may heal.
    """
    answer, data, decision, usage = begun
    headers = from_engine(answer.headers, decision.engine.url)
    headers.update(own_headers)
    if usage is not None:
        headers.popall(hdrs.CONTENT_LENGTH, None)

    response = web.StreamResponse(status=answer.status, reason=answer.reason, headers=headers)
    async with answer:
        try:
            async with attempt.watched(lambda: not attempt.engine.state.is_cut_off and may_move()):
                await response.prepare(request)
                await relay(answer, data, request, response, attempt, usage)
        except (aiohttp.ClientError, ConnectionError, GivenUpError) as error:  # abort, so the client sees it
            drop_tracebacks(error)
            if isinstance(error, aiohttp.ClientPayloadError | GivenUpError):
                attempt.broken = "an incomplete response"
            if request.transport is not None:
                request.transport.abort()
    return response
