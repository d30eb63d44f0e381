"""The node's mesh port: it accepts connections, and speaks as a ROUTER with the DEALERs at their other ends.

The port uses plain sockets that speak ZMTP (zmtp.py), not a libzmq socket. So one system call can send a large part of
the arena (sender.py), a lost peer is identified at once, and a peer that violates the protocol can be disconnected.
Before its handshake, a peer can make us hold only a few KiB and one message.

A received message is a header and at most one payload. Its connection identifies its sender, so no peer can act on
another's requests. Runs on the event loop, and never blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import itertools
import logging
import math
import socket
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvmesh.base.errors import SettingsError
from kvmesh.base.units import KIB
from kvmesh.transport.acceptor import Acceptor
from kvmesh.transport.access import ClusterKeys, is_loopback
from kvmesh.transport.counters import Counters
from kvmesh.transport.limits import HEARTBEAT_INTERVAL_S
from kvmesh.transport.zmq.connection_pool import OPTIONS
from kvmesh.transport.zmq.handshake import Null
from kvmesh.transport.zmq.message_connection import MessageConnection
from kvmesh.transport.zmq.sender import Outbox, Plaintext, Sender
from kvmesh.transport.zmq.zmtp import COMMAND, Buffer, RefusedError, ZmtpError, frame_header, message

if TYPE_CHECKING:
    from kvmesh.transport.zmq.secure import CurveServer

CONNECTIONS_SERVED_MAX: Final = 16_384
"""The most connections to one mesh port. Each costs a file descriptor and a few KiB. Further ones are closed."""
COMMAND_BYTES_MAX: Final = 16 * KIB
"""Limit for the greeting, handshake and PONG bytes that wait to be sent on one accepted connection. A peer that sends
PINGs but never reads cannot make us buffer more."""
SEND_QUEUE_BUFFERS: Final = 4096
"""The capacity of an accepted connection's send queue, in buffers. Most messages have two. When the queue is full,
responses are dropped, and chunk data waits for the reader's next credit grant."""


log = logging.getLogger(__name__)

TICK_S: Final = HEARTBEAT_INTERVAL_S / 4
"""How often the connections are checked for heartbeats."""
EVENTS_PER_TURN: Final = 16
"""The most messages or encrypted records to process on one connection before yielding to the event loop."""
BACKLOG: Final = 512
REFUSAL_LOG_INTERVAL_S: Final = 60.0
"""The minimum interval between log lines about refused connections from the same host."""
REFUSAL_HOSTS_MAX: Final = 256
"""The most hosts whose refusals are logged within `REFUSAL_LOG_INTERVAL_S`."""
REFUSALS_PER_S_MAX: Final = 20
"""The rate limit on refused connections, per host and second. Further connections from that host in the same second are
closed without a handshake, because each handshake blocks the event loop for about 0.5 ms and delays cluster members."""


class FullError(Exception):
    """The send queue for this peer is full: try again later."""


class GoneError(Exception):
    """The peer is lost."""


class _Command(bytes):
    """ZMTP commands after the handshake. They are counted separately from other queued buffers."""


class _Client:
    """One accepted connection."""

    __slots__ = ("address", "closed", "connection", "has_buffered", "mechanism", "name", "outbox", "sender", "socket")

    def __init__(
        self,
        name: bytes,
        accepted: socket.socket,
        address: tuple[Any, ...],
        mechanism: Null | CurveServer,
        sender: Sender,
    ) -> None:
        self.name = name
        self.address = address
        self.socket = accepted
        self.outbox = Outbox(accepted)
        self.sender = sender
        self.mechanism = mechanism
        self.connection = MessageConnection(mechanism)
        self.closed = False
        self.has_buffered = False
        """Whether a callback is scheduled to process bytes that are already buffered. It is needed because such bytes
        do not make the socket readable."""


class RouterSocket:
    """All connections to one mesh port."""

    def __init__(
        self,
        listening: socket.socket,
        on_message: Callable[[bytes, list[bytes]], None],
        on_gone: Callable[[bytes], None],
        counters: Counters,
        keys: ClusterKeys | None = None,
        lanes: int = 1,
    ) -> None:
        """Start accepting connections on `listening`.

        `on_message(peer, parts)`: called with each received message.
        `on_gone(peer)`: called once for each connection when it closes.
        `keys`: if given, a peer must authenticate with one of these keys.
        `lanes`: the number of sender threads; each connection belongs to one.
        """
        self._keys = keys
        if keys is not None:  # without a key, PyNaCl is not needed
            from kvmesh.transport.zmq.secure import CurveServer

            self._curve = CurveServer

        self._refusal_logged_s: dict[str, float] = {}
        self._refusals: Counter[str] = Counter()
        """The number of refused connections per host in the current one-second window, which began at `_refusals_s`."""
        self._refusals_s = 0

        self._loop = asyncio.get_running_loop()
        self._on_message = on_message
        self._on_gone = on_gone
        self._counters = counters
        self._senders = [Sender() for _ in range(lanes)]
        self._next_sender = itertools.cycle(self._senders)
        self._names = itertools.count(1)
        self._peers: dict[bytes, _Client] = {}
        self._ticker = self._loop.call_later(TICK_S, self._tick)
        self._acceptor = Acceptor(listening, self._welcome)

    def send(self, name: bytes, parts: Sequence[Buffer], flow: int = 0, had_bytes: int = 0) -> None:
        """Send one message, a header and the buffers of its payload. They are not copied, and are released when they
        are sent. `flow`, `had_bytes`: as in `FairQueue.put`. Raises `FullError` and `GoneError`."""
        peer = self._peers.get(name)
        if peer is None:
            raise GoneError
        if peer.outbox.waiting >= SEND_QUEUE_BUFFERS:
            raise FullError
        peer.sender.send(peer.outbox, message(*parts, cipher=peer.connection.frame_cipher), flow, had_bytes)

    def drop(self, name: bytes, flow: int) -> None:
        """Drop the queued messages of this flow whose sending has not begun."""
        peer = self._peers.get(name)
        if peer is not None:
            peer.sender.drop(peer.outbox, flow)

    async def close(self) -> None:
        """End every connection, and free the port."""
        self._ticker.cancel()
        self._acceptor.close()
        for peer in list(self._peers.values()):
            self._lose(peer)
        for sender in self._senders:
            await sender.stop()

    # --- connections -------------------------------------------------------------------------------------------------
    def _current_refusals(self) -> Counter[str]:
        """The connections that were refused in this second, by host."""
        second = int(time.monotonic())
        if second != self._refusals_s:
            self._refusals_s = second
            self._refusals.clear()
        return self._refusals

    def _count_refusal(self, host: str) -> None:
        self._current_refusals()[host] += 1

    def _is_flooding(self, host: str) -> bool:
        return self._current_refusals()[host] >= REFUSALS_PER_S_MAX

    def _welcome(self, accepted: socket.socket, address: tuple[Any, ...]) -> None:
        if len(self._peers) >= CONNECTIONS_SERVED_MAX or self._is_flooding(str(address[0])):
            self._counters.refused += 1
            accepted.close()
            return

        try:
            for level, option, value in OPTIONS:
                accepted.setsockopt(level, option, value)
        except OSError:  # the peer has already disconnected
            accepted.close()
            return

        mechanism = Null(b"ROUTER", b"DEALER") if self._keys is None else self._curve(self._keys)
        name = next(self._names).to_bytes(8, "big")
        peer = _Client(name, accepted, address, mechanism, next(self._next_sender))
        self._peers[peer.name] = peer
        peer.connection.open(time.monotonic())
        self._loop.add_reader(accepted, self._receive, peer)
        self._flush(peer)

    def _lose(self, peer: _Client) -> None:
        if peer.closed:
            return
        peer.closed = True
        self._loop.remove_reader(peer.socket)
        del self._peers[peer.name]
        peer.sender.close(peer.outbox)
        self._on_gone(peer.name)

    def _tick(self) -> None:
        self._ticker = self._loop.call_later(TICK_S, self._tick)
        now = time.monotonic()
        accepted_keys: set[bytes] = set()
        if self._keys is not None:
            accepted_keys = {identity.server.public for identity in self._keys.identities()}

        for peer in list(self._peers.values()):
            identity = peer.mechanism.identity
            if identity is not None and identity.server.public not in accepted_keys:
                self._lose(peer)  # its key was removed from the ring
            elif now >= peer.connection.due_s:
                try:
                    peer.connection.tick(now)
                    self._flush(peer)
                except ZmtpError:
                    if not peer.connection.ready:
                        self._counters.late_handshakes += 1
                    self._lose(peer)

    def node_of(self, name: bytes) -> bytes:
        """Identify the node behind the connection `name`: by the name from its handshake, or else by its IP address."""
        peer = self._peers.get(name)
        if peer is None:
            return b""
        return peer.mechanism.peer_node or str(peer.address[0]).encode()

    def is_read_only(self, name: bytes) -> bool:
        """Whether a peer has a read-only key."""
        peer = self._peers.get(name)
        return peer is None or peer.mechanism.is_read_only

    def is_for_calls(self, name: bytes) -> bool:
        """Whether the connection may carry only calls. Its frames are encrypted one by one on the event loop, which is
        too slow for chunks."""
        peer = self._peers.get(name)
        return peer is None or peer.connection.frame_cipher is not None

    # --- receiving ---------------------------------------------------------------------------------------------------
    def _receive(self, peer: _Client) -> None:
        if not peer.has_buffered:
            self._catch(peer, self._receive_some)

    def _catch(self, peer: _Client, act: Callable[[_Client], None]) -> None:
        """Run `act`. If the peer is refused, violates the protocol or has disconnected, close its connection."""
        try:
            act(peer)
        except BlockingIOError:
            pass
        except RefusedError as error:
            setattr(self._counters, error.counter, getattr(self._counters, error.counter) + 1)
            self._refuse(peer, error)
            self._count_refusal(str(peer.address[0]))
            self._lose(peer)
        except ZmtpError as error:
            self._counters.malformed += 1
            # A port scan causes many of these: they are counted, but only logged for debugging.
            log.debug("closed a mesh port connection from %s: %s", peer.address, error)
            if not peer.connection.ready:
                self._count_refusal(str(peer.address[0]))
            self._lose(peer)
        except OSError:
            self._lose(peer)

    def _refuse(self, peer: _Client, error: RefusedError) -> None:
        """Send the reason to the peer, and log it once a minute for each host."""
        command = b"\x05ERROR" + bytes((len(error.reason),)) + error.reason
        with contextlib.suppress(OSError):
            peer.socket.send(frame_header(COMMAND, len(command)) + command)

        host = str(peer.address[0])
        now = time.monotonic()
        if now - self._refusal_logged_s.get(host, -math.inf) < REFUSAL_LOG_INTERVAL_S:
            return

        self._refusal_logged_s = {
            other: logged_s
            for other, logged_s in self._refusal_logged_s.items()
            if now - logged_s < REFUSAL_LOG_INTERVAL_S
        }
        if len(self._refusal_logged_s) < REFUSAL_HOSTS_MAX:
            self._refusal_logged_s[host] = now
            log.warning("a connection to the mesh port from %s is refused: %s", host, error)

    def _receive_some(self, peer: _Client) -> None:
        """Receive with one system call."""
        connection = peer.connection
        into = connection.room()
        cipher = connection.record_cipher
        count = peer.socket.recv_into(into) if cipher is None else cipher.receive(peer.socket, into)
        if not count:
            self._lose(peer)
            return

        connection.received_s = time.monotonic()
        connection.received(count)
        self._take(peer)

    def _take(self, peer: _Client) -> None:
        """Dispatch the fully received messages to `on_message`."""
        connection = peer.connection
        for _ in range(EVENTS_PER_TURN):
            parts = connection.message()
            # Flush first: the same received bytes may have completed the handshake, whose reply must precede responses.
            if connection.outgoing:
                self._flush(peer)
            if parts is not None:
                self._on_message(peer.name, parts)
                if peer.closed:
                    return
            elif connection.record_cipher is not None and connection.record_cipher.has_buffered:
                connection.received(connection.record_cipher.receive(peer.socket, connection.room()))
            else:
                return

        peer.has_buffered = True
        self._loop.call_soon(self._continue, peer)

    def _continue(self, peer: _Client) -> None:
        peer.has_buffered = False
        if not peer.closed:
            self._catch(peer, self._take)

    def _flush(self, peer: _Client) -> None:
        """Send ZMTP's own traffic: the greeting, the handshake and heartbeats."""
        if not peer.connection.outgoing or peer.closed:
            return

        plain, encrypted = peer.connection.take_outgoing()
        # Hold the lock, because the sender thread concurrently pops messages from this queue.
        with peer.outbox.lock:
            # Count only the priority queue. Chunk data is queued separately, and may pile up on a slow link.
            first = peer.outbox.queue.first
            waiting = sum(len(buffer) for buffer, *_ in first if isinstance(buffer, (_Command, Plaintext)))
            is_full = len(first) >= SEND_QUEUE_BUFFERS
        if waiting + len(plain) + len(encrypted) > COMMAND_BYTES_MAX or is_full:
            raise ZmtpError("the peer does not read its responses")

        if plain:
            buffer = _Command(plain) if self._keys is None else Plaintext(plain)
            peer.sender.send(peer.outbox, [buffer])
        peer.outbox.record_cipher = peer.connection.record_cipher
        if encrypted:
            peer.sender.send(peer.outbox, [_Command(encrypted)])


def listen(host: str, port: int) -> tuple[socket.socket, str]:
    """A socket that listens on `port` of `host` (0: any free one), and its ``HOST:PORT``. An IPv6 wildcard accepts IPv4
    as well. Raises `SettingsError`."""
    address = _address(host)
    if not 0 <= port < 1 << 16:
        raise SettingsError(f"cannot listen on port {port}: use one from 1 to 65535, or 0 for any free one")

    is_v6 = address.version == 6
    family = socket.AF_INET6 if is_v6 else socket.AF_INET
    try:
        listening = socket.create_server(
            (str(address), port),
            family=family,
            backlog=BACKLOG,
            dualstack_ipv6=is_v6 and address.is_unspecified,
        )
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            problem = f"--mesh-port: port {port} on {host} is in use; choose another, or 0 for any free port"
        elif error.errno == errno.EADDRNOTAVAIL:
            problem = f"--bind {host}: this host does not have that address"
        else:
            problem = f"cannot listen on port {port} of {host}: {error.strerror}"
        raise SettingsError(problem) from None

    listening.setblocking(False)
    printed_host = f"[{address}]" if is_v6 else str(address)
    return listening, f"{printed_host}:{listening.getsockname()[1]}"


def check_loopback(host: str) -> None:
    """Raise `SettingsError` unless `host` is a loopback address."""
    if not is_loopback(str(_address(host))):
        raise SettingsError(f"cannot listen on {host} without a cluster key: anyone could read and change chunks")


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    try:
        return ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
    except ValueError:
        raise SettingsError(f"cannot listen on {host!r}: it is not an IP address; use 127.0.0.1") from None
