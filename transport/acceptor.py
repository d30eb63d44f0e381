"""Accepts the connections of one listening socket. Runs on the event loop.

When the process is out of file descriptors, the socket stays readable and each accept() would fail at once. To avoid a
busy loop, the acceptor stops polling the socket for `ACCEPT_RETRY_S` and then retries.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any, Final

from kvmesh.transport.limits import ACCEPT_RETRY_S

ACCEPTS_PER_TURN: Final = 64
"""The most connections to accept before yielding to the event loop."""


class Acceptor:
    """Accepts connections on a listening socket until `close` is called."""

    def __init__(self, listening: socket.socket, on_connection: Callable[[socket.socket, Any], None]) -> None:
        """`on_connection(connection, address)` is called with each accepted connection, which is non-blocking."""
        self._loop = asyncio.get_running_loop()
        self._listening = listening
        self._on_connection = on_connection
        self._retry: asyncio.TimerHandle | None = None
        self._listen()

    def close(self) -> None:
        """Stop accepting, and close the listening socket."""
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._listening)
        self._listening.close()

    def _listen(self) -> None:
        self._loop.add_reader(self._listening, self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            try:
                connection, address = self._listening.accept()
            except BlockingIOError:
                return
            except (ConnectionError, InterruptedError):
                continue  # the peer has already disconnected
            except OSError:
                self._loop.remove_reader(self._listening)
                self._retry = self._loop.call_later(ACCEPT_RETRY_S, self._listen)
                return

            connection.setblocking(False)
            self._on_connection(connection, address)
