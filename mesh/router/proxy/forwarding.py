"""Sends one request to the engine that the proxy has chosen, and streams the response to the client. Runs on the event
loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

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
from kvmesh.router.proxy.relay import relay
from kvmesh.router.requests.tagging import hinted, tagged, with_rank

HOLD_S: Final = 5.0
"""How long the events before a stream's first output are held back, so that the request can still be retried."""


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
