"""Misbehaving clients and stalled readers are counted in the node's statistics and do not disrupt the node."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket

import msgspec
import pytest
import zmq
import zmq.asyncio

from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.base.units import KIB, MIB
from kvmesh.transport.frames import (
    HELD,
    Answer,
    Bulk,
    Call,
    Cancel,
    CorruptChunkReport,
    CreditGrant,
    Item,
    Message,
    ReadRequest,
    Refusal,
    decode_at_caller,
    encode,
    encode_read,
)
from kvmesh.transport.limits import (
    HEADER_BYTES_MAX,
    MESH_PROTOCOL_VERSION,
    MESSAGE_BYTES_MAX,
    READ_WINDOW_BYTES,
    READ_WINDOW_BYTES_MIN,
)
from kvmesh.transport.zmq import calls as zmq_calls
from kvmesh.transport.zmq import server as zmq_serve
from kvmesh.transport.zmq.read_scheduler import ReadScheduler
from kvmesh.transport.zmq.transport import open_zmq
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, HangingHandler, collect, key, wants
from tests.transport.scripted_peers import GREETING, READY, ScriptedPeer, frames, transport

V = MESH_PROTOCOL_VERSION


# --- misbehaving clients ------------------------------------------------------------------------------------------
def test_malformed_messages_are_counted_and_node_survives() -> None:
    async def main() -> None:
        source = Chunks.filled(1, 10)
        bad: list[list[bytes | Message]] = [
            [b""],
            [b"\xc1", b""],
            [msgspec.msgpack.encode([1, V, msgspec.msgpack.Ext(1, b"cos\nsystem")]), b""],
            [b"\x91" * 2000],
            [Call(V, 1)],
            [ReadRequest(V, 1, READ_WINDOW_BYTES, 1.0, 0), b"short"],
            [ReadRequest(V, 1, 2**40, 1.0, 0), encode_read(1, READ_WINDOW_BYTES, LONG_S, wants([0], 1))[1]],
            [CorruptChunkReport(V, 1), b"no key"],
            [CreditGrant(V, 1, 2**50)],
            [Answer(V, 1), b"unasked"],
            [Bulk(V, 1, [Item(0, HELD, 0, 0, 1)]), b"x"],
        ]
        async with transport(source) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as stranger:
                for parts in bad:
                    await stranger.send(*parts)
                await stranger.send(CreditGrant(V, 77, 5))  # may belong to a finished read, so it is not counted
                await stranger.send(Cancel(V, 77))
                await stranger.send(Call(V, 9), b"still there?")
                assert decode_at_caller(await stranger.receive()) == (Answer(V, 9), b"still there?")
            assert node.stats().malformed == len(bad)

    asyncio.run(main())


@pytest.mark.parametrize(
    "parts",
    [
        pytest.param([b"a header", b"a payload", b"more"], id="more parts than any message has"),
        pytest.param([encode(Call(V, 1)), bytes(MESSAGE_BYTES_MAX + 1)], id="too long a payload"),
        pytest.param([bytes(HEADER_BYTES_MAX + 1)], id="too long a header"),
    ],
)
def test_oversized_message_closes_connection(parts: list[bytes]) -> None:
    async def main() -> None:
        async with transport() as node:
            reader, writer = await asyncio.open_connection("127.0.0.1", int(node.address[10:]))
            writer.write(GREETING + READY.replace(b"ROUTER", b"DEALER") + frames(*parts))
            async with asyncio.timeout(LONG_S):
                with contextlib.suppress(ConnectionError):
                    while await reader.read(1000):
                        pass  # discard the node's greeting
            writer.close()
            assert node.stats().malformed == 1
            async with transport() as other:
                assert await other.call(node.address, b"alive", timeout_s=LONG_S) == b"alive"

    asyncio.run(main())


def test_peer_cannot_cancel_another_peers_read() -> None:
    async def main() -> None:
        source = Chunks.filled(3, 64 * KIB)
        async with transport(source) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as reader, ScriptedPeer(zmq.DEALER, node.address) as thief:
                await reader.send(*encode_read(1, READ_WINDOW_BYTES_MIN, LONG_S, wants(range(3), 64 * KIB)))
                first = await reader.receive()
                await thief.send(Cancel(V, 1))
                await thief.send(CreditGrant(V, 1, READ_WINDOW_BYTES_MIN))
                await thief.send(Call(V, 1), b"seen")
                assert decode_at_caller(await thief.receive()) == (Answer(V, 1), b"seen")
                await reader.send(CreditGrant(V, 1, len(first[1])))
                while (await reader.receive())[0] == b"":
                    pass
                await reader.send(Cancel(V, 1))

    asyncio.run(main())


def test_node_survives_random_messages(rng: random.Random) -> None:
    heads: list[Message] = [
        Call(V, 1),
        ReadRequest(V, 2, READ_WINDOW_BYTES, 1.0, 0),
        CreditGrant(V, 2, 100),
        Cancel(V, 1),
        Answer(V, 1),
    ]

    def part() -> bytes:
        if rng.random() < 0.5:
            return rng.randbytes(rng.randrange(120))
        head = bytearray(encode(rng.choice(heads)))
        head[rng.randrange(len(head))] = rng.randrange(256)
        return bytes(head)

    async def main() -> None:
        source = Chunks.filled(1, 1)
        async with transport(source) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as stranger:
                for _ in range(500):
                    await stranger.send(*(part() for _ in range(rng.randrange(1, 3))))
                await stranger.send(Call(V, 2**40), b"all heard?")
                while (await stranger.receive())[-1] != b"all heard?":
                    pass
                with contextlib.closing(socket.create_connection(("127.0.0.1", int(node.address[10:])))) as plain:
                    plain.sendall(rng.randbytes(4096))  # not even ZeroMQ
            async with transport() as other:
                assert await other.call(node.address, b"alive", timeout_s=LONG_S) == b"alive"
                assert len(await collect(other.read(node.address, wants([0], 1), deadline_s=LONG_S))) == 1
            assert node.stats().malformed > 100

    asyncio.run(main())


def test_caller_with_another_protocol_version_gets_a_refusal() -> None:
    async def main() -> None:
        async with transport() as node:
            with ScriptedPeer(zmq.DEALER, node.address) as stranger:
                for tag in (1, 2):
                    await stranger.send(msgspec.msgpack.encode([tag, V + 1, 5, "what", "we", "know not"]), b"")
                    answer, _ = decode_at_caller(await stranger.receive())
                    why = f"one side speaks mesh protocol {V + 1} and the other {V}: upgrade kvmesh where it is {V}"
                    assert answer == Refusal(V, 5, why)
                await stranger.send(msgspec.msgpack.encode([3, V + 1, 5]))
            await wait_until_async(lambda: node.stats().malformed == 3, LONG_S, "all three are counted")

    asyncio.run(main())


def test_calls_over_the_client_or_server_concurrency_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_serve, "CALLS_PER_PEER_MAX", 1)
    monkeypatch.setattr(zmq_calls, "CALLS_PER_PEER_MAX", 3)

    async def main() -> None:
        async def never(_: bytes) -> bytes:
            await asyncio.Event().wait()
            return b""

        busy = await open_zmq("127.0.0.1", 0, None, never)
        async with transport() as node:
            calls = [asyncio.create_task(node.call(busy.address, b"", timeout_s=LONG_S)) for _ in range(4)]
            for call, error in ((calls[3], UnreachableError), (calls[1], ProtocolError), (calls[2], ProtocolError)):
                with pytest.raises(error, match=r"already pending|too many calls"):
                    await call
            assert (node.stats().refused, busy.stats().refused) == (1, 2)
            await busy.close()
            with pytest.raises(UnreachableError):
                await calls[0]

    asyncio.run(main())


def test_call_that_arrives_during_shutdown_does_not_reach_the_handler() -> None:
    async def main() -> None:
        began, asked_to_end, may_end = asyncio.Event(), asyncio.Event(), asyncio.Event()
        calls: list[bytes] = []

        async def handler(request: bytes) -> bytes:
            calls.append(request)
            began.set()
            try:
                await asyncio.Event().wait()
            finally:
                asked_to_end.set()
                await may_end.wait()
            return b""

        def nobody_listens() -> bool:
            try:
                socket.create_connection(("127.0.0.1", int(node.address[10:]))).close()
            except ConnectionRefusedError:
                return True
            return False

        node = await open_zmq("127.0.0.1", 0, None, handler)
        with ScriptedPeer(zmq.DEALER, node.address) as stranger:
            await stranger.send(Call(V, 1), b"first")
            await asyncio.wait_for(began.wait(), LONG_S)
            closing = asyncio.create_task(node.close())
            await asyncio.wait_for(asked_to_end.wait(), LONG_S)
            await stranger.send(Call(V, 2), b"second")
            await wait_until_async(lambda: calls[1:] or nobody_listens(), LONG_S, "it is heard, or the port is closed")
            may_end.set()
            await asyncio.wait_for(closing, LONG_S)
        assert calls == [b"first"]

    asyncio.run(main())


def test_corruption_reports_reach_the_chunk_source_and_are_rate_limited_per_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zmq_serve, "SUSPECTS_PER_SWEEP_MAX", 3)

    async def main() -> None:
        source = Chunks()
        async with transport(source) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as liar, ScriptedPeer(zmq.DEALER, node.address) as other:
                for number in range(5):
                    await liar.send(CorruptChunkReport(V, 0), key(number))
                await liar.send(Call(V, 1), b"heard")
                assert decode_at_caller(await liar.receive()) == (Answer(V, 1), b"heard")
                assert source.suspected == [key(0), key(1), key(2)]
                assert (node.stats().refused, node.stats().malformed) == (2, 0)
                await other.send(CorruptChunkReport(V, 0), key(7))
                await wait_until_async(lambda: source.suspected[3:] == [key(7)], LONG_S, "each has a bound of its own")
                node._server._sweep()
                await liar.send(CorruptChunkReport(V, 0), key(8))
                await wait_until_async(lambda: source.suspected[4:] == [key(8)], LONG_S, "it is heard again")

    asyncio.run(main())


def test_chunk_source_error_is_logged_and_the_connection_survives(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(Chunks):
        def suspect(self, key: bytes) -> None:
            raise ZeroDivisionError

    async def main() -> None:
        async with transport(Broken()) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as stranger:
                await stranger.send(CorruptChunkReport(V, 0), key(1))
                await stranger.send(Call(V, 1), b"alive?")
                assert decode_at_caller(await stranger.receive()) == (Answer(V, 1), b"alive?")

    asyncio.run(main())
    assert "internal error in the chunk source" in caplog.text


# --- stalled readers ----------------------------------------------------------------------------------------------
def test_reader_that_grants_no_credit_receives_only_its_initial_window() -> None:
    async def main() -> None:
        source = Chunks.filled(60, MIB)
        async with transport(source) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as greedy:
                await greedy.send(*encode_read(1, READ_WINDOW_BYTES, LONG_S, wants(range(60), MIB)))
                for _ in range(15):
                    assert len((await greedy.receive())[1]) == MIB
                async with transport() as good:
                    landings = await collect(good.read(node.address, wants(range(60), MIB), deadline_s=LONG_S))
                    assert len(landings) == 60
                assert node.stats().bytes_served == 75 * MIB
                await wait_until_async(lambda: source.out == 0, LONG_S, "what the greedy one got is given back")

    asyncio.run(main())


def test_reader_that_grants_no_credit_is_dropped_with_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_serve, "SWEEP_INTERVAL_S", 0.01)
    monkeypatch.setattr(ReadScheduler.sweep, "__defaults__", (0.05,))

    async def main() -> None:
        source = Chunks.filled(3, MIB)
        async with transport(source) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as idle:
                await idle.send(*encode_read(1, READ_WINDOW_BYTES_MIN, LONG_S, wants(range(3), MIB)))
                while len(parts := await idle.receive()) == 2:
                    pass
                assert decode_at_caller(parts)[0] == Refusal(V, 1, "no credit for 0.05 s")
                assert node.stats().refused == 1
                await wait_until_async(lambda: source.out == 0, LONG_S, "its leases are released")

    asyncio.run(main())


def test_holder_aborts_a_read_when_its_lease_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_serve, "SWEEP_INTERVAL_S", 0.01)

    async def main() -> None:
        source = Chunks.filled(3, MIB)
        async with transport(source) as node:
            with ScriptedPeer(zmq.DEALER, node.address) as late:
                await late.send(*encode_read(1, READ_WINDOW_BYTES_MIN, 0.05, wants(range(3), MIB)))
                while len(parts := await late.receive()) == 2:
                    pass
                assert decode_at_caller(parts)[0] == Refusal(V, 1, "the lease expired after 0.05 s")
                assert (node.stats().expired, node.stats().refused) == (1, 0)
                await wait_until_async(lambda: source.out == 0, LONG_S, "its leases are released")

    asyncio.run(main())


def test_disconnected_readers_state_and_leased_chunks_are_released() -> None:
    async def main() -> None:
        source = Chunks.filled(60, MIB)
        handler = HangingHandler()
        node = await open_zmq("127.0.0.1", 0, source, handler)
        with ScriptedPeer(zmq.DEALER, node.address) as reader:
            reader.socket.rcvhwm = 1
            await reader.send(*encode_read(1, READ_WINDOW_BYTES, LONG_S, wants(range(60), MIB)))
            await reader.send(Call(V, 2), b"")
            await asyncio.wait_for(handler.began.wait(), LONG_S)
            await wait_until_async(lambda: node.stats().bytes_served == 15 * MIB, LONG_S, "the window is used up")
            assert node._server.scheduler.readers
        await asyncio.wait_for(handler.ended.wait(), LONG_S)
        await wait_until_async(lambda: source.out == 0, LONG_S, "its leases are released")
        assert not node._server.scheduler.readers
        await node.close()

    asyncio.run(main())
