"""Outgoing traffic on a node's listening port, and connections that close with a lot of data in flight."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator

import pytest

from kvmesh.base.errors import KVMeshError
from kvmesh.base.units import KIB, MIB
from kvmesh.transport.frames import Cancel, decode_at_reader, encode, encode_read
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION, READ_WINDOW_BYTES
from kvmesh.transport.zmq import sender as zmq_sending
from kvmesh.transport.zmq.router_socket import SEND_QUEUE_BUFFERS, FullError
from kvmesh.transport.zmq.sender import DIRECT_SEND_BYTES_MAX, Outbox
from kvmesh.transport.zmq.zmtp import Buffer
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, pattern, wants
from tests.transport.mesh_ports import HELLO, Node, RawPeer, TrackedBuffer
from tests.transport.scripted_peers import frames, transport

ends = pytest.mark.parametrize("resets", [False, True], ids=["FIN", "RST"])


# --- outgoing messages -------------------------------------------------------------------------------------------
def test_messages_to_a_slow_reader_keep_their_order() -> None:
    async def main() -> None:
        async with Node(echoes=False) as node:
            with RawPeer(node.address, receive_bytes=4 * KIB) as plain:
                await plain.send(HELLO)
                (name,) = await node.has(1)
                assert plain.socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) < 64 * KIB
                said: list[list[Buffer]] = [
                    [b"small"],
                    [b"large", pattern(1, 8 * MIB)],  # more than the kernel buffers
                    [b"small, behind it"],
                    [b"with a payload", pattern(2, DIRECT_SEND_BYTES_MAX // 2), b"", pattern(3, 5 * KIB)],
                ]
                await wait_until_async(lambda: node.port._peers[name].connection.ready, LONG_S, "hands are shaken")
                for parts in said:
                    node.port.send(name, parts)
                assert node.outbox(name).in_thread
                for head, *payload in said:  # the payload's buffers arrive as one frame
                    assert await plain.receive() == [head, *([b"".join(payload)] if payload else [])]
                await wait_until_async(lambda: not node.outbox(name).in_thread, LONG_S, "the loop has it back")
                node.port.send(name, [b"small, alone"])
                assert await plain.receive() == [b"small, alone"]

    asyncio.run(main())


@ends
def test_queue_for_a_stalled_peer_is_bounded_and_freed_on_disconnect(resets: bool) -> None:
    async def main() -> None:
        async with Node(echoes=False) as node:
            with RawPeer(node.address, receive_bytes=4 * KIB) as plain, RawPeer(node.address) as good:
                (name, other) = await node.has(2)
                await good.send(HELLO)
                lent = TrackedBuffer(4 * MIB)
                outbox = node.outbox(name)
                with contextlib.suppress(FullError):
                    for _ in range(2 * SEND_QUEUE_BUFFERS):
                        node.port.send(name, [b"head", lent.take()])
                with pytest.raises(FullError):
                    node.port.send(name, [b"one more"])
                assert SEND_QUEUE_BUFFERS <= outbox.waiting <= SEND_QUEUE_BUFFERS + 2
                own_bytes = sum(
                    len(kept) for parts in list(outbox.queue.first) for kept in parts if kept is not lent.view
                )
                assert own_bytes < 64 * SEND_QUEUE_BUFFERS
                await wait_until_async(lambda: node.port._peers[other].connection.ready, LONG_S, "hands are shaken")
                node.port.send(other, [b"to another"])
                assert await good.receive() == [b"to another"]
                assert not lent.is_back
                plain.end(resets=resets)
                await wait_until_async(lambda: lent.is_back, LONG_S, "what was lent is let go of")
                await wait_until_async(lambda: node.gone == [name], LONG_S, "that it is gone is told")
                await wait_until_async(lambda: outbox.socket.fileno() == -1, LONG_S, "its socket is closed")

    asyncio.run(main())


@contextlib.asynccontextmanager
async def stuck_reader() -> AsyncIterator[tuple[Chunks, RawPeer]]:
    """A reader that has requested chunks as read 1 and receives nothing. Yields once its credit window is used up."""
    source = Chunks.filled(60, MIB)
    async with transport(source) as node:
        with RawPeer(node.address, receive_bytes=4 * KIB) as plain:
            await plain.send(HELLO, frames(*encode_read(1, READ_WINDOW_BYTES, LONG_S, wants(range(60), MIB))))
            await wait_until_async(lambda: node.stats().bytes_served == 15 * MIB, LONG_S, "the window is used up")
            assert source.out > 5  # some chunks are already in the kernel's buffers
            yield source, plain
        assert node.stats().malformed == 0


@ends
def test_chunks_leased_to_a_stalled_reader_are_released_on_disconnect(resets: bool) -> None:
    async def main() -> None:
        async with stuck_reader() as (source, plain):
            plain.end(resets=resets)
            await wait_until_async(lambda: source.out == 0, LONG_S, "its leases are released")

    asyncio.run(main())


def test_cancelling_a_read_drops_its_chunks_from_the_send_queue() -> None:
    async def main() -> None:
        async with stuck_reader() as (source, plain):
            await plain.send(frames(encode(Cancel(MESH_PROTOCOL_VERSION, 1))))
            await wait_until_async(lambda: source.out <= 3, LONG_S, "only what is begun is on its way")
            await plain.send(frames(*encode_read(2, READ_WINDOW_BYTES, LONG_S, wants([59], MIB))))
            heard = [decode_at_reader((await plain.receive())[0]).id]
            while heard[-1] == 1:
                heard.append(decode_at_reader((await plain.receive())[0]).id)
            assert heard.pop() == 2
            assert len(heard) < 12  # some are in the kernel's buffers; without a cancel it is 15

    asyncio.run(main())


@ends
def test_peer_that_disconnects_during_a_send_leaks_nothing(resets: bool) -> None:
    """May hit a race that no other test covers. test_zmq_sending.py tests the known races deterministically."""

    async def main() -> None:
        async with Node(echoes=False) as node:
            with contextlib.ExitStack() as stack:
                outboxes, lents = [], []
                for round_ in range(10):
                    with RawPeer(node.address, receive_bytes=4 * KIB << round_ % 5) as plain:
                        await plain.send(HELLO)
                        (name,) = await node.has(1)
                        lent = TrackedBuffer(MIB)
                        lents.append(lent)
                        outboxes.append(node.outbox(name))
                        stack.callback(outboxes[-1].socket.close)  # in case the test fails
                        for _ in range(32):
                            node.port.send(name, [b"head", lent.take()])
                        await plain.exactly(1 + 50_000 * round_)
                        plain.end(resets=resets)
                    await node.has(0)
                assert len(node.gone) == 10
                await wait_until_async(
                    lambda: all(lent.is_back for lent in lents) and all(box.socket.fileno() == -1 for box in outboxes),
                    2.0,
                    "all is let go of, and closed",
                )

    asyncio.run(main())


def test_close_does_not_wait_for_unsent_data() -> None:
    async def main() -> None:
        with contextlib.ExitStack() as stack:
            async with Node(echoes=False) as node:
                plains = [stack.enter_context(RawPeer(node.address, receive_bytes=4 * KIB)) for _ in range(8)]
                names = await node.has(8)
                lent = TrackedBuffer(MIB)
                outboxes = [node.outbox(name) for name in names]
                for name in names[:6]:
                    for _ in range(20):
                        node.port.send(name, [b"head", lent.take()])
            assert lent.is_back
            assert node.gone == names
            assert all(outbox.socket.fileno() == -1 for outbox in outboxes)
            for plain in plains:
                await plain.ended()
            host, port = node.address.split(":")
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((host, int(port)))

    asyncio.run(main())


# --- internal errors ---------------------------------------------------------------------------------------------
def test_internal_send_error_closes_connections_but_not_the_node(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    really_send = zmq_sending._send

    def send(outbox: Outbox) -> None:
        if threading.current_thread().name == "kvmesh-send":
            raise ZeroDivisionError
        really_send(outbox)

    monkeypatch.setattr(zmq_sending, "_send", send)
    monkeypatch.setattr(zmq_sending, "DIRECT_SEND_BYTES_MAX", 64 * KIB)

    async def main() -> None:
        source = Chunks.filled(8, MIB)
        async with transport(source) as node, transport() as caller, transport() as other:
            reading = caller.read(node.address, wants(range(8), MIB), deadline_s=LONG_S)
            assert [landed async for landed in reading] == []  # ends without waiting for the deadline
            await reading.close()
            await wait_until_async(lambda: source.out == 0, LONG_S, "its leases are released")
            assert await caller.call(node.address, b"small", timeout_s=LONG_S) == b"small"
            with pytest.raises(KVMeshError):
                await caller.call(node.address, bytes(65 * KIB), timeout_s=0.02)
            assert await other.call(node.address, b"small", timeout_s=LONG_S) == b"small"

    asyncio.run(main())
    assert "internal error: closing a connection" in caplog.text
