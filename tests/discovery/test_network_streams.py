"""The limits on gossip streams (timeouts, stream count and memory), tested with misbehaving peers."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable

import pytest

from kvmesh.base.units import MIB
from kvmesh.discovery.gossip.network import streams
from kvmesh.discovery.gossip.network.addresses import parse_ip
from kvmesh.discovery.gossip.network.opening import open_network
from kvmesh.discovery.gossip.swim.events import (
    PushPullAnswered,
    PushPullReceived,
    SendStreamPing,
    SendUserMessage,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
)
from kvmesh.discovery.gossip.wire.errors import WireError
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Ack, Endpoint, ErrorReply, Ping, UserMessage
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec
from tests.discovery.network_support import WAIT_S, NetworkFactory, RecordingNetwork, play, state_of
from tests.support.lan_streams import StreamEnd
from tests.support.virtual_time import VirtualClock
from tests.support.waiting import wait_until_async

CODEC = StreamCodec(None)
ENCRYPTED_HEADER = b"\x0a" + (7 * MIB).to_bytes(4, "big")
"""The header of an encrypted stream that announces 7 MiB."""


class Peer:
    """The test's end of a TCP stream to or from the node."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        sock.setblocking(False)

    async def send(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    async def receive(self, count: int = 1 << 16) -> bytes:
        async with asyncio.timeout(WAIT_S):
            return await asyncio.get_running_loop().sock_recv(self.socket, count)

    async def is_closed(self) -> bool:
        try:
            return await self.receive() == b""
        except ConnectionError:
            return True


class NodeWithPeers:
    """One gossip network, `a`, and the raw sockets that act as its peers."""

    def __init__(self, recorder: RecordingNetwork) -> None:
        self.a = recorder
        self._sockets: list[socket.socket] = []

    async def peer(self) -> Peer:
        sock = socket.create_connection(("127.0.0.1", self.a.endpoint.port))
        self._sockets.append(sock)
        return Peer(sock)

    def listen(self, backlog: int = 16) -> tuple[socket.socket, Endpoint]:
        sock = socket.create_server(("127.0.0.1", 0), backlog=backlog)
        sock.setblocking(False)
        self._sockets.append(sock)
        return sock, Endpoint(b"\x7f\0\0\1", sock.getsockname()[1])

    async def accept(self, sock: socket.socket) -> Peer:
        connection, _ = await asyncio.wait_for(asyncio.get_running_loop().sock_accept(sock), WAIT_S)
        self._sockets.append(connection)
        return Peer(connection)

    def close(self) -> None:
        for sock in self._sockets:
            sock.close()


def run(scene: Callable[[NodeWithPeers], Awaitable[None]], keyring: Keyring | None = None) -> None:
    async def main() -> None:
        recorder = RecordingNetwork(await open_network("127.0.0.1", 0, name="a", keyring=keyring), state_of("a"))
        recorder.start()
        node = NodeWithPeers(recorder)
        try:
            await scene(node)
        finally:
            node.close()
            await recorder.network.close()
        assert recorder.network._streams._served_bytes.count == recorder.network._streams._opened_bytes.count == 0

    asyncio.run(main())


async def counted(node: NodeWithPeers, counter: str, count: int) -> None:
    await wait_until_async(lambda: getattr(node.a.network.counters, counter) == count, WAIT_S, f"{counter} is {count}")


# --- inbound streams -------------------------------------------------------------------------------------------------


def test_truncated_stream_is_counted() -> None:
    async def scene(node: NodeWithPeers) -> None:
        whole = CODEC.seal(state_of("b"), answer=False)
        for data in (b"", b"\x06", whole[:-1]):
            peer = await node.peer()
            await peer.send(data)
            peer.socket.shutdown(socket.SHUT_WR)
            assert await peer.is_closed()
        await counted(node, "streams_unread", 3)
        assert node.a.events == []
        assert node.a.network.counters.refused == {}

    run(scene)


def test_seed_that_joins_its_own_name_learns_no_address() -> None:
    """Debian resolves a host's own name to 127.0.1.1, and the kernel connects to that from 127.0.0.1."""

    async def scene(factory: NetworkFactory) -> None:
        seed = RecordingNetwork(await open_network("127.0.1.1", 0, name="seed"), state_of("seed"))
        factory.recorders.append(seed)
        seed.start()

        seed.do(StartPushPull(1, seed.endpoint, seed.state, WAIT_S))
        await seed.hears(PushPullAnswered)

        assert seed.network.reached_at is None

    play("sockets", scene)


@pytest.mark.parametrize("unusable", ["127.0.1.1", "::1", "::ffff:127.0.1.1", "fe80::1"])
@pytest.mark.parametrize("usable", ["10.0.0.5", "fd00::5"])
def test_node_learns_the_first_address_that_other_hosts_can_use(
    monkeypatch: pytest.MonkeyPatch, unusable: str, usable: str
) -> None:
    local_ips = [unusable, usable, "10.0.0.6"]
    monkeypatch.setattr(StreamEnd, "own_ip", lambda _: parse_ip(local_ips.pop(0)))

    async def scene(factory: NetworkFactory) -> None:
        seed = await factory.open("seed")
        peer = await factory.open("peer")

        for number, learned in enumerate([None, usable, usable], start=1):
            peer.do(StartPushPull(number, seed.endpoint, peer.state, WAIT_S))
            await peer.hears(PushPullAnswered, number)
            assert seed.network.reached_at == learned

    play("memory", scene)


def test_stream_message_may_arrive_byte_by_byte() -> None:
    async def scene(node: NodeWithPeers) -> None:
        peer = await node.peer()
        for byte in CODEC.seal(Ping(5, "a"), answer=False):
            await peer.send(bytes([byte]))
            await asyncio.sleep(0)
        assert CODEC.reader(answer=True).feed(await peer.receive()) == Ack(5)
        assert await peer.is_closed()

    run(scene)


def test_garbage_on_stream_gets_error_reply_and_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "STREAM_LINGER_S", 0.02)

    async def scene(node: NodeWithPeers) -> None:
        peer = await node.peer()
        await peer.send(b"\x63" + os.urandom(100))
        reply = CODEC.reader(answer=True).feed(await peer.receive())
        assert isinstance(reply, ErrorReply)
        assert "kind 99" in reply.text
        assert await peer.is_closed()
        assert node.a.network.counters.refused == {"unknown_kind": 1}
        await wait_until_async(lambda: not node.a.network._streams._served, WAIT_S, "it is over")

    run(scene)


def test_peer_rejected_while_still_sending_receives_the_error_reply() -> None:
    async def scene(node: NodeWithPeers) -> None:
        peer = await node.peer()
        await peer.send(CODEC.seal(state_of("b", 2000, os.urandom(400)), answer=False))  # not encrypted
        data = await peer.receive()
        reply = StreamCodec(Keyring([bytes(32)])).reader(answer=True).feed(data)
        assert isinstance(reply, ErrorReply)
        assert node.a.network.counters.refused == {"plaintext": 1}

    run(scene, Keyring([bytes(32)]))


@pytest.mark.parametrize("says", [b"", b"\x06", ENCRYPTED_HEADER])
def test_stalled_inbound_stream_is_closed_at_timeout(monkeypatch: pytest.MonkeyPatch, says: bytes) -> None:
    monkeypatch.setattr(streams, "STREAM_SERVE_TIMEOUT_S", 0.03)

    async def scene(node: NodeWithPeers) -> None:
        peer = await node.peer()
        await peer.send(says)
        assert await peer.is_closed()
        await counted(node, "streams_unread", 1)

    run(scene, Keyring([bytes(32)]) if says == ENCRYPTED_HEADER else None)


def test_inbound_stream_is_closed_if_peer_never_reads_response() -> None:
    async def scene(node: NodeWithPeers) -> None:
        node.a.state = state_of("a", 8000, os.urandom(500))  # more than the socket buffers hold
        peer = await node.peer()
        await peer.send(CODEC.seal(state_of("b"), answer=False))
        await node.a.hears(PushPullReceived)
        held = node.a.network._streams._served_bytes
        await wait_until_async(lambda: held.count > 4 * MIB, WAIT_S, "our answer waits, and is counted")
        clock.jump(streams.STREAM_SERVE_TIMEOUT_S)
        await counted(node, "streams_unread", 1)
        await wait_until_async(lambda: held.count == 0, WAIT_S, "nothing is held")

    with VirtualClock() as clock:
        run(scene)


def test_inbound_push_pull_times_out_if_local_handler_does_not_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "STREAM_SERVE_TIMEOUT_S", 0.03)

    async def scene(node: NodeWithPeers) -> None:
        node.a.on_pulled = lambda _: None
        peer = await node.peer()
        await peer.send(CODEC.seal(state_of("b"), answer=False))
        assert await peer.is_closed()
        assert node.a.network._streams._answers == {}

    run(scene)


@pytest.mark.parametrize("bound", ["STREAMS_SERVED_MAX", "STREAMS_PER_SOURCE_MAX"])
def test_inbound_streams_over_limit_are_closed_and_later_ones_served(
    bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, bound, 3)

    async def scene(node: NodeWithPeers) -> None:
        peers = [await node.peer() for _ in range(3)]
        await counted(node, "streams_served", 3)
        beyond = await node.peer()
        assert await beyond.is_closed()
        assert node.a.network.counters.streams_refused == 1
        peers[0].socket.close()
        await counted(node, "streams_unread", 1)
        later = await node.peer()
        await later.send(CODEC.seal(Ping(5, ""), answer=False))
        assert CODEC.reader(answer=True).feed(await later.receive()) == Ack(5)

    run(scene)


def test_inbound_stream_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "STREAM_BYTES_HELD_MAX", 2 * MIB)

    async def scene(node: NodeWithPeers) -> None:
        held = node.a.network._streams._served_bytes
        peers = [await node.peer() for _ in range(3)]
        for number, peer in enumerate(peers[:2], 1):
            await peer.send(ENCRYPTED_HEADER + bytes(MIB - 100))
            await wait_until_async(lambda number=number: held.count >= number * (MIB - 100), WAIT_S, "it is held")
        assert held.count <= 2 * MIB
        await peers[2].send(ENCRYPTED_HEADER + bytes(1000))
        assert await peers[2].is_closed()
        await counted(node, "streams_refused", 1)
        assert held.count <= 2 * MIB
        peers[0].socket.close()
        await wait_until_async(lambda: held.count <= MIB, WAIT_S, "room is given back")
        small = await node.peer()
        await small.send(StreamCodec(KEYRING).seal(Ping(5, "a"), answer=False))
        assert StreamCodec(KEYRING).reader(answer=True).feed(await small.receive()) == Ack(5)

    run(scene, KEYRING)


KEYRING = Keyring([bytes(32)])


def test_internal_error_in_stream_is_counted_and_survived(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(node: NodeWithPeers) -> None:
        reader = type(CODEC.reader(answer=False))
        with monkeypatch.context() as patch:
            patch.setattr(reader, "feed", lambda *_: 1 / 0)
            peers = [await node.peer() for _ in range(2)]
            for peer in peers:
                await peer.send(b"x")
                assert await peer.is_closed()
            listener, endpoint = node.listen()
            node.a.do(SendStreamPing(1, endpoint, Ping(1, "b"), WAIT_S))
            answering = await node.accept(listener)
            await answering.send(b"x")
            (failed,) = await node.a.hears(StreamFailed)
            assert failed.reason.endswith("internal error")
        assert node.a.network.counters.unexpected_errors == 3
        node.a.do(SendStreamPing(2, node.a.endpoint, Ping(2, "a"), WAIT_S))
        await node.a.hears(StreamPingAnswered)

    with caplog.at_level(logging.ERROR):
        run(scene)
    assert len(caplog.records) == 2


# --- outbound streams ------------------------------------------------------------------------------------------------


def test_outbound_stream_over_the_concurrency_limit_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "STREAMS_OPENED_MAX", 2)

    async def scene(node: NodeWithPeers) -> None:
        _, endpoint = node.listen()
        for number in (1, 2, 3):
            node.a.do(StartPushPull(number, endpoint, state_of("a"), WAIT_S))
        assert node.a.events == []  # the failure is reported later, never from within `perform`
        assert await node.a.hears(StreamFailed) == [StreamFailed(3, "too many streams are open")]
        assert node.a.network.counters.streams_failed == 1

    run(scene)


def test_outbound_stream_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "STREAM_BYTES_HELD_MAX", 1 * MIB)

    async def scene(node: NodeWithPeers) -> None:
        _, endpoint = node.listen()
        node.a.do(SendUserMessage(1, endpoint, bytes(MIB), WAIT_S))
        (failed,) = await node.a.hears(StreamFailed)
        assert failed.reason.endswith("hold more than 1048576 bytes")

    run(scene)


@pytest.mark.parametrize("says", [b"", b"\x06\x83"])
def test_outbound_stream_times_out_on_missing_or_partial_response(says: bytes) -> None:
    async def scene(node: NodeWithPeers) -> None:
        listener, endpoint = node.listen()
        node.a.do(StartPushPull(1, endpoint, state_of("a"), 0.05))
        peer = await node.accept(listener)
        await peer.send(says)
        (failed,) = await node.a.hears(StreamFailed)
        assert failed.reason.endswith("no response within 0.05 s")

        # After the request comes the end of the stream: a reset, if the node closed it before it had read `says`.
        while not await peer.is_closed():
            pass

    run(scene)


def test_outbound_stream_times_out_if_peer_never_reads() -> None:
    async def scene(node: NodeWithPeers) -> None:
        listener, endpoint = node.listen()
        node.a.do(StartPushPull(1, endpoint, state_of("a", 8000, os.urandom(500)), 0.1))
        node.a.do(SendUserMessage(2, endpoint, bytes(7 * MIB), 0.1))
        _ = await node.accept(listener), await node.accept(listener)
        assert {failed.number for failed in await node.a.hears(StreamFailed, 2)} == {1, 2}

    run(scene)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (CODEC.seal(UserMessage(b"x"), answer=True), "the response is not a push/pull state"),
        (CODEC.seal(ErrorReply("not you"), answer=True), "it refused: not you"),
        (b"", "the stream was closed without a response"),
        (CODEC.seal(state_of("b"), answer=True)[:-1], "the stream was closed without a response"),
        (
            b"\x63",
            "its response could not be decoded: a message of kind 99 is not allowed over a stream; "
            "that port does not speak gossip: give the gossip port, not the mesh port",
        ),
    ],
)
def test_invalid_push_pull_response_fails_stream(answer: bytes, reason: str) -> None:
    async def scene(node: NodeWithPeers) -> None:
        listener, endpoint = node.listen()
        node.a.do(StartPushPull(1, endpoint, state_of("a"), WAIT_S))
        peer = await node.accept(listener)
        await peer.receive()
        await peer.send(answer)
        peer.socket.shutdown(socket.SHUT_WR)
        is_refused = reason.startswith(("it refused", "the response is not"))
        failed = StreamFailed(1, f"127.0.0.1:{endpoint.port}: {reason}", is_refused)
        assert await node.a.hears(StreamFailed) == [failed]
        assert node.a.told(PushPullAnswered) == []

    run(scene)


def test_ack_with_wrong_sequence_number_fails_stream_ping() -> None:
    async def scene(node: NodeWithPeers) -> None:
        listener, endpoint = node.listen()
        node.a.do(SendStreamPing(1, endpoint, Ping(7, "b"), WAIT_S))
        peer = await node.accept(listener)
        assert CODEC.reader(answer=False).feed(await peer.receive()) == Ping(7, "b")
        await peer.send(CODEC.seal(Ack(8), answer=True))
        (failed,) = await node.a.hears(StreamFailed)
        assert failed.reason.endswith("the response is not an ack to this ping")

    run(scene)


def test_long_refusal_text_is_truncated() -> None:
    sealed = CODEC.seal(ErrorReply("x" * 100_000), answer=True)
    assert len(sealed) < 1024
    with pytest.raises(WireError):
        CODEC.reader(answer=True).feed(b"\x0d\x81\xa5Error\xdb" + (100_000).to_bytes(4, "big") + b"x" * 100_000)


def test_zeromq_greeting_is_reported_as_wrong_port_not_wrong_key():
    with pytest.raises(WireError, match="ZeroMQ"):
        StreamCodec(Keyring([bytes(32)])).reader(answer=True).feed(b"\xff" + bytes(8) + b"\x7f")
