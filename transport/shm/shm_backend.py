"""Shared memory between two processes of one host: the reader maps the holder's arena and copies from it, once.

    holder                                   reader
    Listener ◀── Hello: the holder's instance id, the reader's name ──  ShmRemoteArena
             ──  Welcome, with the arena's memfd (SCM_RIGHTS) ──▶       maps it read-only
             ◀─────────── nothing more, until one of the two ends ────▶

The connection stays open and shows that both processes are alive. When it ends, for any reason, the holder releases the
reader's leases, and the reader stops its copies. Leases are taken by calls (onesided/leases.py).

Two peers are on one host if they have the same boot id *and* the socket can be reached. The socket has a random
abstract name. So a killed process leaves no file, and no path can be too long. Abstract names belong to a network
namespace: two containers that do not share one use the network. The kernel must report our user id for the process at
the other end (SO_PEERCRED), on both sides.

The memfd must be sealed against shrinking. Otherwise a holder could remove pages while we copy them (SIGBUS). The fd
that is passed is read-only. Everything here runs on the event loop; the copies run in threads (copies.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import secrets
import socket
import stat
import struct
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Annotated, Final

import msgspec

from kvmesh.base import syscalls
from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.transport.acceptor import Acceptor
from kvmesh.transport.counters import Counters
from kvmesh.transport.interface import Region
from kvmesh.transport.limits import HANDSHAKE_TIMEOUT_S, MESH_PROTOCOL_VERSION
from kvmesh.transport.onesided.contract import CopyRun, OneSidedBackend, RemoteArena
from kvmesh.transport.onesided.messages import Instance, Number
from kvmesh.transport.shm.copies import ShmTransfer

SHM_PEERS_MAX: Final = 256
"""The most readers on this host that one node serves through shared memory."""
SHM_HELLO_BYTES_MAX: Final = 256


_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_CREDENTIALS: Final = struct.Struct("3i")
_SOCKET: Final = socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC


class _Message(msgspec.Struct, frozen=True, array_like=True):
    version: int


class ShmOffer(_Message, frozen=True, tag=1):
    """The data that a peer needs to connect."""

    boot_id: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    socket_name: Annotated[bytes, msgspec.Meta(min_length=1, max_length=100)]
    instance: Instance


class Hello(_Message, frozen=True, tag=2):
    """The reader's only message."""

    instance: Instance
    """The instance id of the holder that the reader expects."""
    reader: Instance
    """The random id under which the reader holds its leases."""


class Welcome(_Message, frozen=True, tag=3):
    """The holder's only message. The arena's file descriptor is attached to it (SCM_RIGHTS)."""

    arena_bytes: Number


_encoder = msgspec.msgpack.Encoder()


def boot_id() -> str:
    """Identifies this boot of the kernel; empty if it is not known."""
    try:
        return _BOOT_ID.read_text().strip()
    except OSError:
        return ""


class ShmBackend(OneSidedBackend):
    """The shared memory backend: offers this node's arena to processes on the same host, and maps their arenas."""

    def __init__(
        self,
        region: Region | None,
        instance: bytes,
        threads: Executor,
        counters: Counters,
        on_reader_gone: Callable[[bytes], None],
        on_holder_gone: Callable[[ShmRemoteArena], None],
    ) -> None:
        self._boot_id = boot_id()
        self._instance = instance
        self._threads = threads
        self._on_holder_gone = on_holder_gone
        self._listener: _Listener | None = None
        if region is not None and self._boot_id:
            with contextlib.suppress(OSError):  # no descriptor is free: peers use the network
                self._listener = _Listener(region, instance, counters, on_reader_gone)

    def offer(self) -> bytes:
        if self._listener is None:
            return b""
        return _encoder.encode(ShmOffer(MESH_PROTOCOL_VERSION, self._boot_id, self._listener.name, self._instance))

    async def open_arena(self, peer_offer: bytes, peer_address: str, reader: bytes) -> ShmRemoteArena:
        offer = _decode(ShmOffer, peer_offer)
        if offer.boot_id != self._boot_id:
            raise UnreachableError(f"{peer_address} is on another host")

        with contextlib.ExitStack() as stack:
            try:
                connection = stack.enter_context(socket.socket(socket.AF_UNIX, _SOCKET))
                connection.connect(b"\0" + offer.socket_name)
                if not _same_user(connection):
                    raise UnreachableError(f"{peer_address} is a process of another user")
                connection.send(_encoder.encode(Hello(MESH_PROTOCOL_VERSION, offer.instance, reader)))
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    await _readable(connection)
                data, fds, _, _ = socket.recv_fds(connection, SHM_HELLO_BYTES_MAX, 1, socket.MSG_CMSG_CLOEXEC)
            except (OSError, TimeoutError) as error:
                raise UnreachableError(f"{peer_address} does not share its memory: {error}") from None

            for fd in fds:
                stack.callback(os.close, fd)
            if not data or not fds:
                raise UnreachableError(f"{peer_address} does not share its memory with this process")

            mapping = _map(fds[0], _decode(Welcome, data).arena_bytes)
            kept_connection = socket.socket(fileno=connection.detach())  # a duplicate would need another descriptor
            return ShmRemoteArena(kept_connection, mapping, self._threads, self._on_holder_gone)

    async def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None


class ShmRemoteArena(RemoteArena):
    """The mapped arena of one peer."""

    hashes = True

    def __init__(
        self,
        connection: socket.socket,
        mapping: mmap.mmap,
        threads: Executor,
        on_gone: Callable[[ShmRemoteArena], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._mapping = mapping
        self._arena = memoryview(mapping)
        self._threads = threads
        self._on_gone = on_gone
        self._transfers: set[ShmTransfer] = set()
        self._open = True
        self._loop.add_reader(connection, self._end)

    def start_transfer(self, runs: Sequence[CopyRun]) -> ShmTransfer:
        if not self._open:
            raise UnreachableError("the peer is gone")
        if any(run.remote_offset > len(self._arena) - run.into.nbytes for run in runs):
            raise UnreachableError("the leased range is outside the peer's shared memory")

        self._transfers = {transfer for transfer in self._transfers if not transfer.done}
        transfer = ShmTransfer(self._arena, runs, self._threads)
        self._transfers.add(transfer)
        return transfer

    async def close(self) -> None:
        self._disconnect()
        for transfer in self._transfers:
            await transfer.stop()
        self._transfers.clear()

        self._arena = memoryview(b"")
        # A copy that has just ended may still hold a view. The mapping is then freed together with that view.
        with contextlib.suppress(BufferError):
            self._mapping.close()

    def _end(self) -> None:
        """Handle a readable connection: the holder has closed it, or has sent data, which the protocol forbids."""
        self._disconnect()
        for transfer in self._transfers:
            transfer.give_up()
        self._on_gone(self)

    def _disconnect(self) -> None:
        if self._open:
            self._open = False
            self._loop.remove_reader(self._connection)
            self._connection.close()


class _Listener:
    """The holder's socket, and the connected readers."""

    def __init__(
        self, region: Region, instance: bytes, counters: Counters, on_reader_gone: Callable[[bytes], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._instance = instance
        self._arena_bytes = region.size_bytes
        self._counters = counters
        self._on_reader_gone = on_reader_gone
        self._connections: dict[socket.socket, asyncio.TimerHandle] = {}
        self._readers: dict[socket.socket, bytes] = {}

        self.name = b"kvmesh-" + secrets.token_hex(16).encode()
        with contextlib.ExitStack() as stack:
            self._fd = os.open(f"/proc/self/fd/{region.fd}", os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, self._fd)
            listening = stack.enter_context(socket.socket(socket.AF_UNIX, _SOCKET))
            listening.bind(b"\0" + self.name)
            listening.listen()
            stack.pop_all()
        self._acceptor = Acceptor(listening, self._accept)

    def close(self) -> None:
        """Close every connection and the listening socket, which frees its abstract name."""
        self._acceptor.close()
        for connection in list(self._connections):
            self._lose(connection)
        os.close(self._fd)

    def _accept(self, connection: socket.socket, _: object) -> None:
        if len(self._connections) >= SHM_PEERS_MAX or not _same_user(connection):
            self._counters.refused += 1
            connection.close()
            return
        self._connections[connection] = self._loop.call_later(HANDSHAKE_TIMEOUT_S, self._lose, connection)
        self._loop.add_reader(connection, self._receive, connection)

    def _receive(self, connection: socket.socket) -> None:
        """Receive the `Hello`. After it, the reader may only close the connection."""
        try:
            data = connection.recv(SHM_HELLO_BYTES_MAX)
            if data and connection not in self._readers:
                hello = _decode(Hello, data)
                if hello.instance != self._instance or hello.reader in self._readers.values():
                    raise ProtocolError("the Hello is for another process, or names a reader that is already connected")

                welcome = _encoder.encode(Welcome(MESH_PROTOCOL_VERSION, self._arena_bytes))
                socket.send_fds(connection, [welcome], [self._fd])
                self._readers[connection] = hello.reader
                self._connections[connection].cancel()
                return
        except BlockingIOError:
            return
        except ProtocolError:
            self._counters.malformed += 1
        except OSError:
            pass
        self._lose(connection)

    def _lose(self, connection: socket.socket) -> None:
        self._connections.pop(connection).cancel()
        self._loop.remove_reader(connection)
        connection.close()

        reader = self._readers.pop(connection, None)
        if reader is not None:
            self._on_reader_gone(reader)


def _map(fd: int, size_bytes: int) -> mmap.mmap:
    """Map the peer's arena read-only. Raises `ProtocolError` if `fd` is not a sealed arena of this size."""
    try:
        status = os.fstat(fd)
        can_shrink = syscalls.can_shrink(fd)
        if not stat.S_ISREG(status.st_mode) or not 0 < size_bytes == status.st_size:
            raise ProtocolError(f"the peer shares {status.st_size} bytes, but advertises {size_bytes}")
        if can_shrink:
            raise ProtocolError("the peer's shared memory is not protected against shrinking")
        return syscalls.map_arena(fd, size_bytes, writable=False)
    except (OSError, OverflowError, ValueError) as error:
        raise ProtocolError(f"cannot map the peer's shared memory: {error}") from None


def _same_user(connection: socket.socket) -> bool:
    """Whether the process at the other end has our user id. In a user namespace that does not map the peer's id, the
    kernel reports a different one."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(credentials)[1] == os.geteuid())


async def _readable(connection: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()

    def set_ready() -> None:
        if not ready.done():
            ready.set_result(None)

    loop.add_reader(connection, set_ready)
    try:
        await ready
    finally:
        loop.remove_reader(connection)


def _decode[M: _Message](kind: type[M], data: bytes) -> M:
    try:
        message = msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise ProtocolError(f"malformed shared-memory message: {error}") from None
    if message.version != MESH_PROTOCOL_VERSION:
        raise ProtocolError(f"the peer speaks mesh protocol version {message.version}, not {MESH_PROTOCOL_VERSION}")
    return message
