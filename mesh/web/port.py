"""Opens the port for HTTP. If no port was given and the default port is in use, there is no HTTP."""

from __future__ import annotations

import errno
import logging
import socket

from kvmesh.settings import HTTP_PORT_DEFAULT
from kvmesh.transport.errors import SettingsError

log = logging.getLogger(__name__)


def listen(host: str, port: int | None) -> socket.socket | None:
    """A socket at the IP address `host`; :: accepts IPv4 as well. `port` None: the default port. If that is in use,
    there is no socket, so that a second agent on this host can start. Raises `SettingsError` for any other port."""
    is_v6 = ":" in host
    family = socket.AF_INET6 if is_v6 else socket.AF_INET
    wanted = HTTP_PORT_DEFAULT if port is None else port

    try:
        return socket.create_server((host, wanted), family=family, dualstack_ipv6=is_v6)
    except OSError as error:
        why = "is in use" if error.errno == errno.EADDRINUSE else f"cannot be listened on: {error.strerror}"
        what = f"port {wanted} on {host} {why}"
        if port is None:
            log.warning("HTTP is disabled, since %s; set --http-port to 0 for any free port, or to off", what)
            return None
        raise SettingsError(f"--http-port: {what}; use another port, 0 for any free port, or off") from None
