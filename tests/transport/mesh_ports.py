"""Helpers that test `RouterSocket`, kvmesh's implementation of a ZeroMQ ROUTER, in isolation against raw TCP peers."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import threading
import weakref
from collections.abc import Callable, Iterator

import numpy as np
import pytest

from kvmesh.base.units import MIB
from kvmesh.transport.counters import Counters
from kvmesh.transport.zmq import router_socket as zmq_port
from kvmesh.transport.zmq.router_socket import GoneError, RouterSocket, listen
from kvmesh.transport.zmq.sender import Outbox
from kvmesh.transport.zmq.zmtp import Buffer
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S
from tests.transport.scripted_peers import GREETING
from tests.transport.scripted_peers import READY as ROUTER_READY

READY = ROUTER_READY.replace(b"ROUTER", b"DEALER")
HELLO = GREETING + READY
PING = b"\x04\x0b\x04PING\0\x64abcd"
PONG = b"\x04PONGabcd"


class Node:
    """A `RouterSocket` that records received messages in `heard` and disconnected peers in `gone`."""

    def __init__(
        self, *, echoes: bool = True, made: Callable[[socket.socket], socket.socket] = lambda listening: listening
    ) -> None:
        listening, self.address = listen("127.0.0.1", 0)
        self.counters = Counters()
        self.heard: list[tuple[bytes, list[bytes]]] = []
        self.gone: list[bytes] = []
        self._echoes = echoes
        self.port = RouterSocket(made(listening), self._hear, self._forget, self.counters)

    def _hear(self, peer: bytes, parts: list[bytes]) -> None:
        assert peer not in self.gone
        assert all(type(part) is bytes for part in parts)
        self.heard.append((peer, parts))
        if self._echoes:
            self.port.send(peer, parts)

    def _forget(self, peer: bytes) -> None:
        self.gone.append(peer)
        with pytest.raises(GoneError):
            self.port.send(peer, [b"to nobody"])

    @property
    def peers(self) -> list[bytes]:
        return list(self.port._peers)

    def outbox(self, peer: bytes) -> Outbox:
        return self.port._peers[peer].outbox

    async def has(self, count: int) -> list[bytes]:
        """Wait until exactly `count` peers are connected, and return their identities."""
        await wait_until_async(lambda: len(self.peers) == count, LONG_S, f"{count} are connected")
        return self.peers

    async def __aenter__(self) -> Node:
        return self

    async def __aexit__(self, *_: object) -> None:
        async with asyncio.timeout(LONG_S):
            await self.port.close()
        assert len(set(self.gone)) == len(self.gone)


class RawPeer:
    """A raw TCP client that sends arbitrary bytes, and reads from its socket only when the test tells it to."""

    def __init__(self, address: str, *, receive_bytes: int | None = None) -> None:
        self.socket = socket.socket()
        if receive_bytes is not None:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        host, port = address.split(":")
        self.socket.connect((host, int(port)))
        self.socket.setblocking(False)
        self.commands: list[bytes] = []
        self._greeted = False

    async def send(self, *wire: Buffer) -> None:
        async with asyncio.timeout(LONG_S):
            await asyncio.get_running_loop().sock_sendall(self.socket, b"".join(wire))

    async def exactly(self, count: int) -> bytes:
        received = bytearray()
        while len(received) < count:
            data = await asyncio.get_running_loop().sock_recv(self.socket, min(count - len(received), MIB))
            if not data:
                raise EOFError
            received += data
        return bytes(received)

    async def receive(self) -> list[bytes]:
        """Receive the next message, and record preceding ZMTP commands in `commands`. Raises `EOFError` at EOF."""
        parts: list[bytes] = []
        async with asyncio.timeout(LONG_S):
            if not self._greeted:
                self._greeted = True
                assert await self.exactly(len(GREETING)) == GREETING[:11] + b"\1" + GREETING[12:]
            while True:
                flags, size = await self.exactly(2)
                if flags & 2:
                    size = int.from_bytes(bytes([size]) + await self.exactly(7), "big")
                body = await self.exactly(size)
                if flags & 4:
                    self.commands.append(body)
                    continue
                parts.append(body)
                if not flags & 1:
                    return parts

    async def receive_commands_until_the_end(self) -> None:
        with pytest.raises(EOFError):
            await self.receive()

    async def ended(self) -> None:
        """Read and discard data until the server closes or resets this connection."""
        async with asyncio.timeout(LONG_S):
            with contextlib.suppress(ConnectionError):
                while await asyncio.get_running_loop().sock_recv(self.socket, MIB):
                    pass

    def end(self, *, resets: bool = False) -> None:
        if resets:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def __enter__(self) -> RawPeer:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()


class Clock:
    """A fake clock for the timeouts of `RouterSocket`. A test advances it by setting `now`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1000.0
        monkeypatch.setattr(zmq_port, "time", self)
        monkeypatch.setattr(zmq_port, "TICK_S", 0.001)

    def monotonic(self) -> float:
        return self.now


class TrackedBuffer:
    """A buffer that detects its release: `is_back` is true once the code under test holds no reference to it."""

    def __init__(self, size_bytes: int) -> None:
        array = np.zeros(size_bytes, np.uint8)
        self._back = threading.Event()
        weakref.finalize(array, self._back.set).atexit = False
        self.view: memoryview | None = array.data

    def take(self) -> memoryview:
        assert self.view is not None
        return self.view

    @property
    def is_back(self) -> bool:
        self.view = None
        return self._back.is_set()


class ShortReadSocket(socket.socket):
    """A socket that forces short reads: each `recv_into` returns at most ``next(sizes)`` bytes."""

    sizes: Iterator[int]

    def recv_into(self, buffer: Buffer, *_: int) -> int:  # type: ignore[override]
        return super().recv_into(buffer, min(next(self.sizes), len(buffer)))


class ShortReadListener(socket.socket):
    """A listener whose accepted connections are `ShortReadSocket` objects."""

    sizes: Callable[[], Iterator[int]]

    def accept(self) -> tuple[ShortReadSocket, object]:
        accepted, address = super().accept()
        narrow = ShortReadSocket(fileno=accepted.detach())
        narrow.sizes = self.sizes()
        return narrow, address


def narrowed(sizes: Callable[[], Iterator[int]]) -> Callable[[socket.socket], socket.socket]:
    def made(listening: socket.socket) -> ShortReadListener:
        narrow = ShortReadListener(fileno=listening.detach())
        narrow.setblocking(False)
        narrow.sizes = sizes
        return narrow

    return made


def always(count: int) -> Iterator[int]:
    while True:
        yield count
