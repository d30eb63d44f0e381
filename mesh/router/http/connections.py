"""The router's connections to engines, and what their failures mean."""

from __future__ import annotations

import asyncio
import errno
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

import aiohttp
from aiohttp import hdrs
from yarl import URL

from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.config.addresses import join_host_port
from kvmesh.router.http.headers import LINE_BYTES_MAX, VIA

CONNECT_TIMEOUT_S: Final = 2.0
UNREACHABLE: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
"""The errors that mean that no engine listens at the address."""
IDLE_S: Final = 4.0
"""The keep-alive timeout for connections to engines. It is below the 5 s after which uvicorn (used by vLLM and SGLang)
closes an idle connection, because a request sent at that moment gets no response."""
HOST_GONE_S: Final = 18
"""TCP gives up on a host that has been unresponsive for this long. So does a request that cannot connect to it."""


class _Connector(aiohttp.TCPConnector):
    async def connect(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return await super().connect(*args, **kwargs)
        except OSError as error:
            drop_tracebacks(error)  # aiohttp keeps it in a variable, beside the request
            raise

    async def _wrap_create_connection(self, *args: Any, **kwargs: Any) -> Any:
        """The step that aiohttp's own ``sock_connect`` would limit."""
        async with timeout_without_lag(CONNECT_TIMEOUT_S):
            return await super()._wrap_create_connection(*args, **kwargs)


def open_session(*, keep: bool = True) -> aiohttp.ClientSession:
    """An HTTP client session for requests to engines. It adds only a ``Via`` header, and stores no cookies.

    `keep`: reuse connections. That is faster, but an engine may close one just as the next request is sent."""
    reuse: dict[str, Any] = {"keepalive_timeout": IDLE_S} if keep else {"force_close": True}
    return aiohttp.ClientSession(
        connector=_Connector(limit=0, socket_factory=_open_socket, **reuse),
        timeout=aiohttp.ClientTimeout(total=None),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={hdrs.VIA: VIA},
        skip_auto_headers=(hdrs.ACCEPT, hdrs.ACCEPT_ENCODING, hdrs.USER_AGENT, hdrs.CONTENT_TYPE),
        auto_decompress=False,
        max_line_size=LINE_BYTES_MAX,
        max_field_size=LINE_BYTES_MAX,
    )


def _open_socket(address: tuple[Any, ...]) -> socket.socket:
    """A socket with TCP keepalive and a user timeout. Without them, a request to a dead host would hang forever."""
    opened = socket.socket(*address[:3])
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, HOST_GONE_S // 2),
        (socket.TCP_KEEPINTVL, HOST_GONE_S // 6),
        (socket.TCP_KEEPCNT, 3),
        (socket.TCP_USER_TIMEOUT, HOST_GONE_S * 1000),  # the timeout for unacknowledged data
    ):
        opened.setsockopt(socket.IPPROTO_TCP, option, value)
    return opened


def is_cut_off(error: Exception) -> bool:
    """Whether a connection failed because the host is unreachable (connect timeout or no route). A refused connection
    does not count: that host is alive, and resets its dead engine's open connections itself."""
    no_route = getattr(error, "errno", None) in (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN)
    return isinstance(error, aiohttp.ConnectionTimeoutError) or (no_route and isinstance(error, UNREACHABLE))


def is_own_fault(error: Exception) -> bool:
    """Whether the router itself has run out of descriptors, ports or buffers, so that the engine is not at fault."""
    return getattr(error, "errno", None) in (errno.EMFILE, errno.ENFILE, errno.EADDRNOTAVAIL, errno.ENOBUFS)


async def address_of(url: URL) -> str:
    """The ``IP:PORT`` of an engine's URL."""
    with suppress(ValueError):
        return join_host_port(str(ip_address(url.host or "")), url.port or 0)

    resolving = asyncio.get_running_loop().getaddrinfo(url.host, url.port, type=socket.SOCK_STREAM)
    async with timeout_without_lag(CONNECT_TIMEOUT_S):
        first = min(await resolving)  # prefer IPv4 over IPv6
    return join_host_port(*first[4][:2])
