"""Opens the HTTP listening socket. If no port was given and the default port is in use, HTTP is disabled."""

from __future__ import annotations

import contextlib
import errno
import logging
import socket

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import HTTP_PORT_DEFAULT

log = logging.getLogger(__name__)


def listen(host: str, port: int | None) -> socket.socket | None:
    """Open a listening socket on the IP address `host` (``::`` accepts IPv4 as well).

    If `port` is None, use the default port, and return None if that is in use, so that a second agent on this host can
    start. Raises `SettingsError` if an explicitly given port cannot be bound.
    """
    is_v6 = ":" in host
    family = socket.AF_INET6 if is_v6 else socket.AF_INET
    wanted = HTTP_PORT_DEFAULT if port is None else port

    try:
        with contextlib.suppress(OSError):
            return socket.create_server((host, wanted), family=family, dualstack_ipv6=is_v6)

        # This works only beside a stopping agent, which has set the same option: see `kvmesh.node.web.farewell`.
        listening = socket.create_server((host, wanted), family=family, dualstack_ipv6=is_v6, reuse_port=True)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 0)
    except OSError as error:
        why = "is in use" if error.errno == errno.EADDRINUSE else f"cannot be listened on: {error.strerror}"
        what = f"port {wanted} on {host} {why}"
        if port is None:
            log.warning("HTTP is disabled, since %s; set --http-port to 0 for any free port, or to off", what)
            return None
        raise SettingsError(f"--http-port: {what}; use another port, 0 for any free port, or off") from None
    return listening
