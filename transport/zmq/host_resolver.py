"""Looks up host names for connections, each in its own thread, because the resolver blocks and cannot be stopped.

At most `NAMES_AT_ONCE_MAX` are looked up at the same time. `run` passes the answer to the thread that owns the
connections.
"""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable
from typing import Any, Final

from kvmesh.base.errors import UnreachableError

NAMES_AT_ONCE_MAX: Final = 8
"""The most concurrent DNS lookups."""


type SocketAddress = tuple[socket.AddressFamily, Any]
"""An address family, and an address of it for `socket.connect`."""


class HostResolver:
    """Runs DNS lookups in background threads."""

    def __init__(self, run: Callable[[Callable[[], None]], object]) -> None:
        """`run(call)` runs `call` on the thread that owns the connections. Any thread may call it, and it must not
        raise."""
        self._run = run
        self._pending = 0

    def look_up(self, host: str, port: int, found: Callable[[SocketAddress | None], None]) -> bool:
        """Start a lookup, which eventually calls `found` with the address, or with None if there is no such host.
        Returns False if too many lookups are pending, or no thread can be started."""

        def look_up() -> None:
            address = named(host, port)
            self._run(lambda: answer(address))

        def answer(address: SocketAddress | None) -> None:
            self._pending -= 1
            found(address)

        if self._pending >= NAMES_AT_ONCE_MAX:
            return False

        try:
            threading.Thread(target=look_up, name="kvmesh-name", daemon=True).start()
        except RuntimeError:  # this process has no thread left
            return False
        self._pending += 1
        return True


def split_address(address: str) -> tuple[str, int]:
    """Host (IPv6 without brackets) and port of ``HOST:PORT``. Raises `UnreachableError` for anything else."""
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.%]+)\]|([^\[\]:/;\s]+)):(\d{1,5})", address)
    if not match or not 0 < int(match[3]) < 1 << 16:
        raise UnreachableError(f"{address!r} is not an address: use HOST:PORT")
    return match[1] or match[2], int(match[3])


def numeric(host: str, port: int) -> SocketAddress | None:
    """The address if `host` is an IP address; None if it is a name. Does not block."""
    try:
        family, _, _, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        )[0]
    except (OSError, UnicodeError):
        return None
    return family, address


def named(host: str, port: int) -> SocketAddress | None:
    """The IPv4 address of a name; None if it has none. Blocks as long as the resolver does."""
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_STREAM)[0]
    except (OSError, UnicodeError):
        return None
    return family, address
