"""The router's connections to engines."""

from __future__ import annotations

import socket
from typing import Any, Final

import aiohttp
from aiohttp import hdrs

from kvmesh.router.headers import LINE_BYTES_MAX, VIA
from kvmesh.router.pool import CONNECT_TIMEOUT_S

IDLE_S: Final = 4.0
"""How long a connection to an engine is kept for the next request. uvicorn, which vLLM and SGLang use, closes it after
5 s, and a request that is sent at that moment gets no response."""
HOST_GONE_S: Final = 18
"""TCP gives up on a host that has been unresponsive for this long."""


def open_session(*, keep: bool = True) -> aiohttp.ClientSession:
    """A session for engines. It adds nothing to requests but this process's name, and has no cookies.

    `keep`: reuse connections. That is faster, but an engine may close one just as the next request is sent."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(
            limit=0, socket_factory=_open_socket, **({"keepalive_timeout": IDLE_S} if keep else {"force_close": True})
        ),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={hdrs.VIA: VIA},
        skip_auto_headers=(hdrs.ACCEPT, hdrs.ACCEPT_ENCODING, hdrs.USER_AGENT, hdrs.CONTENT_TYPE),
        auto_decompress=False,
        max_line_size=LINE_BYTES_MAX,
        max_field_size=LINE_BYTES_MAX,
    )


def _open_socket(address: tuple[Any, ...]) -> socket.socket:
    """A socket that notices when the other host is gone. Without that, a request would wait for ever."""
    opened = socket.socket(*address[:3])
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, HOST_GONE_S // 2),
        (socket.TCP_KEEPINTVL, HOST_GONE_S // 6),
        (socket.TCP_KEEPCNT, 3),
        (socket.TCP_USER_TIMEOUT, HOST_GONE_S * 1000),  # for what was sent and not acknowledged
    ):
        opened.setsockopt(socket.IPPROTO_TCP, option, value)
    return opened
