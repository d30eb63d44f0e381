"""The connections of one node to its peers. The pool chooses one for a read, and detects which are lost or idle.

The connections are plain sockets that speak ZMTP (zmtp.py) to the peer's ROUTER, so frame bodies can be received
straight into their buffers. This module does not parse what arrives. Nothing blocks: the pool connects, sends and
receives as far as it can, and `wait` returns when more is possible. If a host is a name, a thread looks it up while the
connection waits. A peer has a limited number of connections, and a read uses the one with the fewest reads. A pool
belongs to one thread, or to the event loop (loop_connection_pool.py), which also uses pools for calls.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import math
import os
import select
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.errors import UnreachableError
from kvmesh.transport.hashed_buffer import HashedBuffer
from kvmesh.transport.limits import (
    CONNECT_TIMEOUT_S,
    HEARTBEAT_INTERVAL_S,
    LINK_IDLE_S,
    READS_PER_CONNECTION_MAX,
    SERVED_READ_IDLE_S,
)
from kvmesh.transport.zmq.host_resolver import SocketAddress, numeric, split_address
from kvmesh.transport.zmq.zmtp import Buffer, ZmtpConnection, ZmtpError

CONNECTIONS_PER_PEER_MAX: Final = 2
"""The normal limit on bulk connections to one peer. Concurrent reads are spread over them to avoid head-of-line
blocking of a small read by a large one. Throughput hardly differs: one connection reaches 0.9 to 1.0 times that of two.
More are opened only if each connection already has `READS_PER_CONNECTION_MAX` reads."""


TICK_S: Final = HEARTBEAT_INTERVAL_S / 20
"""The connections are checked at most this often, however many there are."""
OPTIONS: Final = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * SERVED_READ_IDLE_S)),
)


@dataclass(slots=True, eq=False)
class PeerConnection[R]:
    """One connection, and the reads on it by id."""

    address: str
    zmtp: ZmtpConnection
    opened_s: float
    used_s: float
    socket: socket.socket | None = None
    """None until the host name is resolved, and after the connection is closed."""
    connected: bool = False
    lost: bool = False
    """Whether the connection has failed. The next `ConnectionPool.check` reports it, and its owner then closes it."""
    closed: bool = False
    wake_fd: int = -1
    """An eventfd that interrupts `fill` while it waits for bytes."""
    wait_ms: int = 0
    """How long the next `fill` may wait for bytes. Later calls must not wait, because that could delay reporting
    a chunk that has just completed."""
    watched: int = 0
    """The epoll event mask currently registered for the socket."""
    unsent: bytearray = field(default_factory=bytearray)
    """Bytes that the socket has not taken yet. On an encrypted connection they are ciphertext."""
    reads: dict[int, R] = field(default_factory=dict)
    window_bytes: int = 0
    """The flow-control window that the latest read on this connection grew to, based on its throughput."""
    receiving: R | None = None
    """The read to which the incoming payload bytes belong. If None, those bytes are discarded."""

    def fileno(self) -> int:
        """The socket's descriptor."""
        assert self.socket is not None
        return self.socket.fileno()

    def receive(self, into: memoryview, wait_ms: int = 0) -> int:
        """Receive the available bytes, and return their number, which may be 0. Raises `OSError` if the connection has
        closed. Only an encrypted connection waits up to `wait_ms`."""
        assert self.socket is not None
        cipher = self.zmtp.record_cipher
        try:
            if cipher is None:
                count = self.socket.recv_into(into)
            else:
                count = cipher.receive(self.socket, into, 0, self.wake_fd, wait_ms)
        except BlockingIOError:
            return 0
        if not count:
            raise ConnectionError("closed by the peer")
        return count

    def fill(self, buffer: HashedBuffer, into: memoryview) -> int:
        """Receive the next bytes of `buffer`, whose destination is `into`: those that are available, or arrive within
        `wait_ms`. Raises `BlockingIOError` if there are none, and another `OSError` if the connection has ended."""
        assert self.socket is not None
        cipher = self.zmtp.record_cipher
        wait_ms = self.wait_ms
        self.wait_ms = 0
        if cipher is None:
            count = buffer.receive(self.fileno(), len(into), self.wake_fd, wait_ms)
        else:
            count = cipher.receive(self.socket, into, self.zmtp.left, self.wake_fd, wait_ms)
            if not count:
                raise ConnectionError("closed by the peer")
            buffer.written(count)

        self.zmtp.passed(count)
        return count

    @property
    def has_buffered(self) -> bool:
        """Whether the cipher holds received bytes, which epoll does not report."""
        cipher = self.zmtp.record_cipher
        return cipher is not None and cipher.has_buffered

    @property
    def due_s(self) -> float:
        """When the connection's next timer is due: a heartbeat, or the connect, handshake or idle timeout."""
        due_s = self.zmtp.due_s if self.connected else self.opened_s + CONNECT_TIMEOUT_S
        if self.reads:
            return due_s
        return min(due_s, self.used_s + LINK_IDLE_S)


class ConnectionPool[R]:
    """The outgoing connections of one thread, with an epoll to wait for their events."""

    def __init__(
        self,
        look_up: Callable[[str, int, Callable[[SocketAddress | None], None]], bool],
        new_zmtp: Callable[[], ZmtpConnection],
        wake_fd: int = -1,
        per_peer_max: int = CONNECTIONS_PER_PEER_MAX,
        reads_max: float | None = None,
    ) -> None:
        """Create an empty pool.

        `look_up`: resolves a host name, like `HostResolver.look_up`.
        `new_zmtp`: creates the ZMTP state of a connection.
        `wake_fd`: an eventfd that interrupts `wait`.
        `reads_max`: if every connection to a peer has this many reads, another one is opened, even beyond
        `per_peer_max`.
        """
        self._new_zmtp = new_zmtp
        self._reads_max = READS_PER_CONNECTION_MAX if reads_max is None else reads_max
        self._per_peer_max = per_peer_max
        self._wake_fd = wake_fd
        self._look_up = look_up

        self._epoll = select.epoll()
        if wake_fd >= 0:
            self._epoll.register(wake_fd, select.EPOLLIN)

        self._by_address: dict[str, list[PeerConnection[R]]] = {}
        self._by_fd: dict[int, PeerConnection[R]] = {}
        self.due_s = math.inf
        """The monotonic time at which `check` must next be called."""

    def fileno(self) -> int:
        """A descriptor that is readable whenever `wait` would return events."""
        return self._epoll.fileno()

    def __iter__(self) -> Iterator[PeerConnection[R]]:
        return iter([connection for connections in self._by_address.values() for connection in connections])

    def connection_for(self, address: str) -> PeerConnection[R]:
        """Choose or open a connection to `address` for a new read. Raises `UnreachableError` if none can be opened."""
        connections = self._by_address.get(address, [])
        if connections and not connections[0].reads and not connections[0].lost:
            return connections[0]

        connections = [connection for connection in connections if not connection.lost]
        best = min(connections, key=lambda connection: len(connection.reads), default=None)
        has_enough = len(connections) >= self._per_peer_max
        if best is not None and (not best.reads or (has_enough and len(best.reads) < self._reads_max)):
            return best

        host, port = split_address(address)
        now = time.monotonic()
        connection: PeerConnection[R] = PeerConnection(address, self._new_zmtp(), now, now, wake_fd=self._wake_fd)
        socket_address = numeric(host, port)
        if socket_address is not None:
            self._connect(connection, socket_address)
        elif not self._look_up(host, port, functools.partial(self.resolved, connection)):
            raise UnreachableError("too many DNS lookups are pending")

        self._by_address.setdefault(address, []).append(connection)
        self.due_s = min(self.due_s, connection.due_s)
        return connection

    def resolved(self, connection: PeerConnection[R], address: SocketAddress | None) -> None:
        """Connect once the host name is resolved. `address` is None if there is no such host."""
        if connection.closed:
            return
        try:
            if address is None:
                raise UnreachableError("no such host")
            self._connect(connection, address)
        except UnreachableError:
            self.mark_lost(connection)

    def mark_lost(self, connection: PeerConnection[R]) -> None:
        """Mark the connection, so that the next `check` returns it as lost."""
        connection.lost = True
        self.due_s = 0.0

    def _connect(self, connection: PeerConnection[R], address: SocketAddress) -> None:
        family, endpoint = address
        with contextlib.ExitStack() as stack:
            try:
                new_socket = stack.enter_context(socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
                for level, option, value in OPTIONS:
                    new_socket.setsockopt(level, option, value)
                code = new_socket.connect_ex(endpoint)
                self._epoll.register(new_socket, select.EPOLLOUT)
            except OSError as error:  # also if this process has no descriptor left
                code = error.errno or errno.EINVAL
            if code not in (0, errno.EINPROGRESS):
                raise UnreachableError(f"cannot connect to {connection.address}: {errno.errorcode.get(code, code)}")
            stack.pop_all()

        connection.socket = new_socket
        connection.watched = select.EPOLLOUT
        self._by_fd[new_socket.fileno()] = connection

    def wait(self, until_s: float) -> list[tuple[int, int]]:
        """Wait until `until_s` for epoll events, to pass to `handle_events`. Another thread may use the connections
        meanwhile."""
        if until_s == math.inf:
            return self._epoll.poll(None)
        return self._epoll.poll(max(0.0, until_s - time.monotonic()))

    def handle_events(self, events: list[tuple[int, int]]) -> list[PeerConnection[R]]:
        """Handle what `wait` returned. Returns the connections that are readable or were closed by the peer."""
        readable: list[PeerConnection[R]] = []
        for fd, event_mask in events:
            connection = self._by_fd.get(fd)
            if connection is None:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_read(self._wake_fd)
                continue

            if not connection.connected:
                self._connected(connection)
            elif event_mask & ~select.EPOLLOUT:
                readable.append(connection)
                if not connection.zmtp.ready:  # once it is ready, it gets heartbeats
                    self.due_s = min(self.due_s, time.monotonic() + HEARTBEAT_INTERVAL_S)
            if event_mask & select.EPOLLOUT:
                self.flush(connection)
        return readable

    def _connected(self, connection: PeerConnection[R]) -> None:
        assert connection.socket is not None
        if connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self.mark_lost(connection)
        else:
            connection.connected = True
            connection.zmtp.open(time.monotonic())
            self.due_s = min(self.due_s, connection.due_s)

    def flush(self, connection: PeerConnection[R]) -> None:
        """Send as much of the connection's queued output as the socket accepts without blocking."""
        if not connection.connected or connection.socket is None:
            return

        zmtp = connection.zmtp
        try:
            while connection.unsent or zmtp.outgoing:
                if not connection.unsent:
                    connection.unsent, to_encrypt = zmtp.take_outgoing()
                    sending: deque[Buffer] = deque()
                    if to_encrypt:
                        sending.append(to_encrypt)
                    while sending and zmtp.record_cipher is not None:
                        connection.unsent += zmtp.record_cipher.encrypt(sending)
                del connection.unsent[: connection.socket.send(connection.unsent)]
        except BlockingIOError:
            pass
        except OSError:
            zmtp.take_outgoing()  # the receive path reports the error, after the bytes that arrived before it
            connection.unsent.clear()

        watched = select.EPOLLIN
        if connection.unsent:
            watched |= select.EPOLLOUT
        if watched != connection.watched:
            connection.watched = watched
            self._epoll.modify(connection.socket, watched)

    def check(self) -> list[PeerConnection[R]]:
        """Send heartbeats, and close idle connections. Returns the connections that are lost."""
        now = time.monotonic()
        if now < self.due_s:
            return []

        lost: list[PeerConnection[R]] = []
        self.due_s = math.inf
        for connection in self:
            if connection.lost or not self._tick(connection, now):
                lost.append(connection)
            elif not connection.reads and now - connection.used_s >= LINK_IDLE_S:
                self.close(connection)
            else:
                self.due_s = min(self.due_s, connection.due_s)

        self.due_s = max(self.due_s, now + TICK_S)
        return lost

    def _tick(self, connection: PeerConnection[R], now: float) -> bool:
        if not connection.connected:
            return now - connection.opened_s < CONNECT_TIMEOUT_S

        if not connection.reads and connection.zmtp.record_cipher is not None:
            connection.zmtp.record_cipher.shrink()

        try:
            connection.zmtp.tick(now)
        except ZmtpError:
            return False
        self.flush(connection)
        return True

    def read_ended(self, connection: PeerConnection[R]) -> None:
        """Record that a read on the connection has ended, which restarts its idle timeout."""
        connection.used_s = time.monotonic()
        self.due_s = min(self.due_s, connection.used_s + LINK_IDLE_S)

    def close(self, connection: PeerConnection[R]) -> None:
        """Close the connection. The caller ends its reads."""
        connection.closed = True
        if connection.socket is not None:
            self._epoll.unregister(connection.socket)
            del self._by_fd[connection.socket.fileno()]
            connection.socket.close()
            connection.socket = None

        connections = self._by_address[connection.address]
        connections.remove(connection)
        if not connections:
            del self._by_address[connection.address]

    def close_all(self) -> None:
        """Close all connections."""
        for connection in self:
            self.close(connection)
        self._epoll.close()
