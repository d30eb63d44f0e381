"""Scripted peers that send the ZeroMQ transport arbitrary messages or bytes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import zmq
import zmq.asyncio

from kvmesh.transport.access import Access
from kvmesh.transport.frames import (
    Message,
    encode,
)
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION
from kvmesh.transport.zmq.bulk_thread import BulkThread
from kvmesh.transport.zmq.connection_pool import PeerConnection
from kvmesh.transport.zmq.lanes import Lanes
from kvmesh.transport.zmq.reads import ActiveRead
from kvmesh.transport.zmq.transport import ZmqTransport, open_zmq
from tests.transport.ends import LONG_S, Chunks, echo

V = MESH_PROTOCOL_VERSION
Reply = Callable[[list[bytes]], list[list[bytes]]]


@contextlib.asynccontextmanager
async def transport(source: Chunks | None = None, access: Access | None = None) -> AsyncIterator[ZmqTransport]:
    opened = await open_zmq("127.0.0.1", 0, source, echo, access=access)
    try:
        yield opened
    finally:
        await opened.close()
    assert source is None or source.out == 0


def bulk_threads(reader: ZmqTransport) -> Sequence[BulkThread]:
    """The receiving thread of each of `reader`'s lanes."""
    return reader._bulk._threads if isinstance(reader._bulk, Lanes) else [reader._bulk]


def bulk_links(reader: ZmqTransport) -> list[PeerConnection[ActiveRead]]:
    """The connections over which `reader` fetches chunks: its data threads' for large reads, and its event loop's for
    small reads."""
    return [link for receiver in (*bulk_threads(reader), reader._small) for link in receiver._pool]


class ScriptedPeer:
    """A pyzmq socket that the test drives. It connects to `address`, or else binds a free port."""

    def __init__(self, kind: int, address: str = "") -> None:
        self.context = zmq.asyncio.Context()
        self.socket = self.context.socket(kind)
        self.socket.linger = 0
        if address:
            self.socket.connect(f"tcp://{address}")
        else:
            self.address = f"127.0.0.1:{self.socket.bind_to_random_port('tcp://127.0.0.1')}"

    async def send(self, *parts: bytes | Message) -> None:
        await self.socket.send_multipart([encode(part) if isinstance(part, Message) else part for part in parts])

    async def receive(self) -> list[bytes]:
        async with asyncio.timeout(LONG_S):
            parts: list[bytes] = await self.socket.recv_multipart()
            return parts

    def __enter__(self) -> ScriptedPeer:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        self.context.term()


@contextlib.asynccontextmanager
async def peer(reply: Reply) -> AsyncIterator[str]:
    """Yield the address of a peer that responds to each message with the messages that `reply` returns."""

    async def serve(router: ScriptedPeer) -> None:
        while True:
            identity, *parts = await router.socket.recv_multipart()
            for answer in reply(parts):
                await router.socket.send_multipart([identity, *answer])

    with ScriptedPeer(zmq.ROUTER) as router:
        task = asyncio.create_task(serve(router))
        try:
            yield router.address
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x04\x1c\x05READY\x0bSocket-Type\0\0\0\x06ROUTER"


def frames(*parts: bytes | Message) -> bytes:
    """Encode a multipart message as ZMTP frames, as a ZeroMQ ROUTER socket sends it over TCP."""
    wire = b""
    for index, part in enumerate(parts):
        body = encode(part) if isinstance(part, Message) else part
        wire += bytes((2 | (index < len(parts) - 1),)) + len(body).to_bytes(8, "big") + body
    return wire


@contextlib.asynccontextmanager
async def plain_peer(say: Callable[[asyncio.StreamWriter], Awaitable[None]]) -> AsyncIterator[str]:
    """Yield the address of a raw TCP server that does the ZMTP handshake, waits for a message to begin, and then calls
    `say` to write the response bytes."""
    tasks: list[asyncio.Task[None]] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks.append(task)
        try:
            writer.write(GREETING + READY)
            await reader.readexactly(len(GREETING))
            # Consume the client's ZMTP READY command and the first 2 bytes of its next frame.
            await reader.readexactly(2 + (await reader.readexactly(2))[1])
            await say(writer)
            await reader.read()
        except (ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError):
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await server.wait_closed()
