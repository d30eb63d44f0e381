"""Moves gossip's bytes over two non-blocking sockets, UDP and TCP, with readers on the event loop.

It knows nothing of messages or keys, and limits only its own buffers. Bursts are read in bounded batches, so that
timers still run. Socket errors are reported and never fatal: a full buffer, an unreachable network, or a closed port at
the target of an earlier packet, which the kernel reports on whichever call comes next. When file descriptors run out,
accepting pauses for a while.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
import threading
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Final

from kvmesh.base.units import KIB, MIB
from kvmesh.discovery.gossip.network.addresses import endpoint_of, sockaddr_of
from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.limits import PACKET_BYTES_MAX, STREAM_BACKLOG
from kvmesh.transport.limits import ACCEPT_RETRY_S

PACKETS_PER_TURN: Final = 64
"""How many packets are read before yielding to timers and streams."""
STREAM_READ_BYTES: Final = 64 * KIB
RECEIVE_BUFFER_BYTES: Final = 4 * MIB
"""The UDP receive buffer size requested from the kernel."""


_WOULD_BLOCK = (BlockingIOError, InterruptedError)
type OnPacket = Callable[[bytes, Endpoint], None]
type OnStream = Callable[["StreamConnection", Endpoint], None]
type OnError = Callable[[OSError], None]


class SocketCarrier:
    """Wraps a bound UDP socket and a listening TCP socket on the same port. Its methods raise `OSError`."""

    def __init__(self, udp: socket.socket, tcp: socket.socket) -> None:
        self._udp = udp
        self._tcp = tcp
        self._is_v6 = udp.family is socket.AF_INET6
        self._loop: asyncio.AbstractEventLoop | None = None
        self._on_packet: OnPacket
        self._on_stream: OnStream
        self._on_error: OnError
        self._accept_later: asyncio.TimerHandle | None = None
        self._lookups: dict[tuple[str, int], asyncio.Future[list[Endpoint]]] = {}
        udp.setblocking(False)
        tcp.setblocking(False)
        # The kernel may grant less. The buffer holds the acks that arrive while this process is paused.
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)

    def start(self, on_packet: OnPacket, on_stream: OnStream, on_error: OnError) -> None:
        """Start receiving. Receive errors go to `on_error`, and receiving continues."""
        self._on_packet = on_packet
        self._on_stream = on_stream
        self._on_error = on_error

        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._udp.fileno(), self._receive)
        self._loop.add_reader(self._tcp.fileno(), self._accept)

    def close(self) -> None:
        """Close both sockets. Idempotent. Open connections are closed by their owners."""
        if self._loop is not None:
            self._loop.remove_reader(self._udp.fileno())
            self._loop.remove_reader(self._tcp.fileno())
            self._loop = None
        if self._accept_later is not None:
            self._accept_later.cancel()
        self._udp.close()
        self._tcp.close()

    # --- packets --------------------------------------------------------------------------------------------------

    def send(self, target: Endpoint, data: bytes) -> None:
        """Send one packet without blocking. Delivery is not confirmed."""
        self._udp.sendto(data, sockaddr_of(target, is_v6=self._is_v6))

    def _receive(self) -> None:
        for _ in range(PACKETS_PER_TURN):
            try:
                # Read one byte over the limit, so that an oversized packet is detected instead of silently truncated.
                data, address = self._udp.recvfrom(PACKET_BYTES_MAX + 1)
            except _WOULD_BLOCK:
                return
            except OSError as error:  # may be a delayed error for a packet that was sent earlier, so keep reading
                self._on_error(error)
                continue

            self._on_packet(data, endpoint_of(address))
            if self._loop is None:  # the packet handler has closed the sockets
                return

    # --- streams --------------------------------------------------------------------------------------------------

    def _accept(self) -> None:
        for _ in range(STREAM_BACKLOG):
            try:
                connection, address = self._tcp.accept()
            except _WOULD_BLOCK:
                return
            except ConnectionAbortedError:
                continue  # the peer gave up while in the backlog
            except OSError as error:  # most likely out of file descriptors, which is temporary
                self._on_error(error)
                self._pause_accepting()
                return

            connection.setblocking(False)
            self._on_stream(StreamConnection(connection), endpoint_of(address))
            if self._loop is None:
                return

    def _pause_accepting(self) -> None:
        """Stop polling the listening socket for a while: it stays readable, so the loop would spin."""
        assert self._loop is not None
        self._loop.remove_reader(self._tcp.fileno())
        resume = functools.partial(self._loop.add_reader, self._tcp.fileno(), self._accept)
        self._accept_later = self._loop.call_later(ACCEPT_RETRY_S, resume)

    async def connect(self, target: Endpoint) -> StreamConnection:
        """Open a TCP connection to `target`."""
        address = sockaddr_of(target, is_v6=self._is_v6)
        connection = socket.socket(self._tcp.family, socket.SOCK_STREAM)
        try:
            connection.setblocking(False)
            await asyncio.get_running_loop().sock_connect(connection, address)
        except BaseException as error:
            connection.close()
            if isinstance(error, OSError) and error.errno:  # asyncio's message gives the address, not the cause
                raise OSError(error.errno, os.strerror(error.errno)) from None
            raise
        return StreamConnection(connection)

    # --- DNS ---------------------------------------------------------------------------------------------------------

    async def look_up(self, host: str, port: int) -> Sequence[Endpoint]:
        """Resolve `host` to all of its addresses in the families that these sockets support.

        Each lookup runs in its own daemon thread, so a hanging resolver blocks neither other lookups nor the process's
        exit. Concurrent lookups of one name share a thread.
        """
        with contextlib.suppress(ValueError):
            address = ip_address(host)
            if address.version == 6 and not self._is_v6:
                return []
            return [endpoint_of((str(address), port))]

        lookup = self._lookups.get((host, port))
        if lookup is None:
            lookup = self._lookups[host, port] = self._start_lookup(host, port)
            lookup.add_done_callback(lambda _: self._lookups.pop((host, port)))
        await asyncio.wait([lookup])  # cancelling this wait does not cancel the shared lookup
        return lookup.result()

    def _start_lookup(self, host: str, port: int) -> asyncio.Future[list[Endpoint]]:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[list[Endpoint]] = loop.create_future()

        def deliver(outcome: list[Endpoint] | Exception) -> None:
            if isinstance(outcome, Exception):
                future.set_exception(outcome)
                future.exception()  # marks it as retrieved, in case no caller is still waiting
            else:
                future.set_result(outcome)

        def resolve() -> None:
            outcome: list[Endpoint] | Exception
            try:
                outcome = self._getaddrinfo(host, port)
            except (OSError, ValueError) as error:
                outcome = error
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(deliver, outcome)

        threading.Thread(target=resolve, name=f"look up {host}", daemon=True).start()
        return future

    def _getaddrinfo(self, host: str, port: int) -> list[Endpoint]:
        records = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        families = (socket.AF_INET, socket.AF_INET6) if self._is_v6 else (socket.AF_INET,)
        return [endpoint_of((str(address[0]), port)) for family, *_, address in records if family in families]


class StreamConnection:
    """One end of a TCP connection. Whoever is handed this object must close it."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock

    def own_ip(self) -> bytes:
        """The local IP address of the connection."""
        return endpoint_of(self._socket.getsockname()).ip

    async def receive(self) -> bytes:
        """Receive some bytes; empty at the end of the stream."""
        return await asyncio.get_running_loop().sock_recv(self._socket, STREAM_READ_BYTES)

    async def send(self, data: bytes) -> None:
        """Send all of `data`, waiting for the peer as needed."""
        await asyncio.get_running_loop().sock_sendall(self._socket, data)

    def end(self) -> None:
        """Shut down the sending side. Receiving still works."""
        with contextlib.suppress(OSError):  # the peer has already closed
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._socket.close()
