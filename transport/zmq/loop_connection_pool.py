"""A connection pool that the event loop drives itself.

It serves small reads and calls, which take less time than a round trip to another thread. Everything else is shared
with the bulk threads (connection_pool.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable

from kvmesh.transport.limits import HEARTBEAT_INTERVAL_S, HEARTBEAT_TIMEOUT_S, QUIET_HEARTBEAT_TIMEOUT_S
from kvmesh.transport.zmq.connection_pool import CONNECTIONS_PER_PEER_MAX, ConnectionPool, PeerConnection
from kvmesh.transport.zmq.host_resolver import HostResolver
from kvmesh.transport.zmq.zmtp import ZmtpConnection

log = logging.getLogger(__name__)


class LoopConnectionPool[R](ConnectionPool[R]):
    """A `ConnectionPool` that is driven by the event loop instead of its own thread."""

    def __init__(
        self,
        new_zmtp: Callable[[], ZmtpConnection],
        receive: Callable[[PeerConnection[R]], bool],
        lose: Callable[[PeerConnection[R]], None],
        per_peer_max: int = CONNECTIONS_PER_PEER_MAX,
        reads_max: float | None = None,
    ) -> None:
        """`receive` handles a bounded amount of a connection's incoming data, and returns whether there may be more.
        `lose` is called with each connection that has ended, and must close it."""
        super().__init__(
            HostResolver(self._run_on_loop).look_up, new_zmtp, per_peer_max=per_peer_max, reads_max=reads_max
        )
        self._loop = asyncio.get_running_loop()
        self._receive = receive
        self._lose = lose
        self._unfinished: list[PeerConnection[R]] = []
        self._timer: asyncio.TimerHandle | None = None
        self.is_closed = False
        self._loop.add_reader(self.fileno(), self._turn)

    def arm(self) -> None:
        """Set the timer for the pool's next deadline. Must be called after any change made outside `_turn`."""
        if self._timer is not None and self.due_s < self._timer.when():
            self._timer.cancel()
            self._timer = None
        if self._timer is None and self.due_s < math.inf:
            self._timer = self._loop.call_at(self.due_s, self._on_time)

    def catch_up(self, address: str) -> None:
        """Catch up in case the event loop was blocked: close connections that have ended, and those to `address` that
        the peer is about to drop for lack of heartbeats. Must be called before a connection is reused, and never from
        `receive`."""
        now = time.monotonic()
        for connection in self._by_address.get(address, ()):
            timeout_s = QUIET_HEARTBEAT_TIMEOUT_S if connection.zmtp.is_quiet else HEARTBEAT_TIMEOUT_S
            is_silent = now - connection.zmtp.received_s > timeout_s - HEARTBEAT_INTERVAL_S
            if connection.connected and not connection.reads and is_silent:
                self.mark_lost(connection)
        self._turn()

    def close_all(self) -> None:
        self.is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self.fileno())
        super().close_all()

    def _on_time(self) -> None:
        self._timer = None
        self._turn()

    def _turn(self) -> None:
        if self.is_closed:
            return

        readable = dict.fromkeys((*self._unfinished, *self.handle_events(self.wait(0.0))))
        self._unfinished = [connection for connection in readable if self._receive_from(connection)]
        if self._unfinished:
            self._loop.call_soon(self._turn)

        for connection in self.check():
            self._lose(connection)
        self.arm()

    def _receive_from(self, connection: PeerConnection[R]) -> bool:
        try:
            return self._receive(connection)
        except Exception:
            log.exception("internal error: closing a connection")
            self._lose(connection)
            return False

    def _run_on_loop(self, call: Callable[[], None]) -> None:
        """Schedule `call` on the event loop. The resolver's threads call this."""
        with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
            self._loop.call_soon_threadsafe(self._run, call)

    def _run(self, call: Callable[[], None]) -> None:
        if not self.is_closed:
            call()
            self.arm()
