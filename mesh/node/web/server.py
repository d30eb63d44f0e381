"""A process's HTTP server: aiohttp on the main event loop, with limits on everything that a client can send.

The routes are plain handlers of aiohttp. For an error, a handler raises one of aiohttp's ``HTTPException`` with a
sentence as its text, and the client gets ``{"error": "the sentence"}``. A handler that takes longer than `REQUEST_S`,
including the time to read the request, is cancelled.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, cast

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvmesh.base.errors import CallerError
from kvmesh.base.units import MIB
from kvmesh.node.web.closing import close_server
from kvmesh.node.web.guard import READY_PATH, Guard
from kvmesh.node.web.malformed import new_protocol
from kvmesh.node.web.peer_user import peer_user
from kvmesh.prompts.json_shape import is_surely_small, shape_of

BODY_BYTES_MAX: Final = 8 * MIB
"""The size of a prompt of a million tokens, as JSON."""
CONNECTIONS_MAX: Final = 256
REQUEST_S: Final = 10.0
IDLE_S: Final = 30.0
"""A connection is closed if no complete request has come for this time."""
CLOSE_S: Final = 1.0

log = logging.getLogger(__name__)


async def serve(
    listening: socket.socket, guard: Guard, routes: Iterable[web.AbstractRouteDef]
) -> Callable[[], Awaitable[None]]:
    """Serve `routes` on the socket `listening`. Returns an async function that stops the server and closes it."""
    app = web.Application(middlewares=[_guarded(guard), _with_errors], client_max_size=BODY_BYTES_MAX)
    app.add_routes(routes)

    runner = web.AppRunner(app, access_log=None, keepalive_timeout=IDLE_S, shutdown_timeout=CLOSE_S)
    await runner.setup()
    handle = runner.server
    assert handle is not None

    def accept() -> asyncio.BaseProtocol:
        if len(handle.connections) >= CONNECTIONS_MAX:
            return _Refused()
        return new_protocol(handle)

    server = await asyncio.get_running_loop().create_server(accept, sock=listening)

    async def close() -> None:
        await close_server(server)
        await runner.cleanup()

    return close


def json_response(value: Any, *, status: int = 200, headers: Mapping[str, str] | None = None) -> web.Response:
    """`value` as a JSON document."""
    return web.Response(
        body=msgspec.json.encode(value), status=status, headers=headers, content_type="application/json"
    )


def error_response(error: str, status: int, headers: Mapping[str, str] | None = None) -> web.Response:
    """A JSON error response with the message `error`."""
    return json_response({"error": error}, status=status, headers=headers)


async def read[T](request: web.Request, kind: type[T]) -> T:
    """Decode the JSON document in a request as `kind`."""
    text = await request.read()
    if not await is_surely_small(text) and (excess := (await shape_of(text)).excess):
        raise web.HTTPRequestEntityTooLarge(BODY_BYTES_MAX, len(text), text=f"the request has {excess}")

    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise web.HTTPBadRequest(text=f"invalid request body: {error}") from None


class _Refused(asyncio.Protocol):
    """Aborts a new connection at once. Used when `CONNECTIONS_MAX` connections are already open."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).abort()


def _guarded(guard: Guard) -> Middleware:
    """Refuses requests that `guard` does not allow."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        refusal = guard.refusal(request.method, request.path, request.headers, lambda: _is_from_owner(request))
        if refusal is None:
            return await handler(request)

        if request.path == READY_PATH and refusal.status == web.HTTPUnauthorized.status_code:
            response = await handler(request)
            return json_response({}, status=response.status)
        return error_response(*refusal)

    return check


def _is_from_owner(request: web.Request) -> bool:
    """Whether a request on loopback comes from a process of this user or of root."""
    own = request.get_extra_info("sockname")
    peer = request.get_extra_info("peername")
    return bool(own and peer) and peer_user(own, peer) in (0, os.geteuid())


@web.middleware
async def _with_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Middleware that enforces the request timeout and converts each error to a JSON error response."""
    try:
        async with asyncio.timeout(REQUEST_S):
            return await handler(request)
    except web.HTTPMethodNotAllowed as error:
        allowed = ", ".join(sorted(error.allowed_methods))
        return error_response(f"{request.path} takes {allowed}, not {request.method}", error.status, {"Allow": allowed})
    except web.HTTPError as error:
        if error is request.match_info.http_exception:  # no route matches
            return error_response(f"{request.path} not found", error.status)
        return error_response(str(error.text), error.status)
    except web.HTTPException:
        raise
    except CallerError as error:
        return error_response(str(error), 400)
    except RecursionError:
        return error_response("the request's JSON is nested too deeply", 400)
    except TimeoutError:
        return error_response(f"the request timed out after {REQUEST_S:.0f} s", 503)
    except Exception:
        log.exception("%s %s failed", request.method, request.path)
        return error_response("internal error: see this node's log", 500)
