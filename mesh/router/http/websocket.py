"""Proxies a WebSocket, such as vLLM's ``/v1/realtime``, between a client and an engine."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import aiohttp
from aiohttp import hdrs, web
from yarl import URL

from kvmesh.base.units import MIB
from kvmesh.router.http.headers import to_engine

MESSAGE_BYTES_MAX: Final = 64 * MIB
_HANDSHAKE: Final = "sec-websocket-"


def is_websocket(request: web.BaseRequest) -> bool:
    """Whether a client asks for a WebSocket."""
    return request.headers.get(hdrs.UPGRADE, "").lower() == "websocket"


async def pass_websocket(request: web.Request, session: aiohttp.ClientSession, engine: str) -> web.StreamResponse:
    """Relay messages between the client and the engine at the URL `engine`, until either side closes.

    Raises aiohttp's `ClientError` if the engine does not accept the connection.
    """
    headers = to_engine(request.headers)
    for name in [name for name in headers if name.lower().startswith(_HANDSHAKE)]:
        headers.popall(name, None)

    protocols = [name.strip() for name in request.headers.get(hdrs.SEC_WEBSOCKET_PROTOCOL, "").split(",") if name]
    url = URL(engine + request.rel_url.raw_path_qs, encoded=True)
    async with session.ws_connect(
        url, protocols=protocols, headers=headers, max_msg_size=MESSAGE_BYTES_MAX
    ) as upstream:
        agreed = [upstream.protocol] if upstream.protocol else ()
        downstream = web.WebSocketResponse(protocols=agreed, max_msg_size=MESSAGE_BYTES_MAX, timeout=1.0)
        await downstream.prepare(request)
        await asyncio.gather(_copy(downstream, upstream), _copy(upstream, downstream))
        return downstream


async def _copy(source: Any, target: Any) -> None:
    """Forward the messages of `source` to `target`, then close `target` with the same close code."""
    try:
        async for message in source:
            if message.type is aiohttp.WSMsgType.TEXT:
                await target.send_str(message.data)
            elif message.type is aiohttp.WSMsgType.BINARY:
                await target.send_bytes(message.data)
    except ConnectionError:  # the target has disconnected, which also ends the copy in the other direction
        pass
    await target.close(code=source.close_code or aiohttp.WSCloseCode.GOING_AWAY)
