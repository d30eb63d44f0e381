"""Incoming traffic on a node's listening port: any kind of client, and any fragmentation of the byte stream.

The port is tested in isolation (see mesh_ports.py), with a fake clock wherever it would wait for seconds.
test_zmq_port_ends.py covers outgoing traffic and disconnects.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import socket
from collections.abc import Iterator

import pytest
import zmq

from kvmesh.base.units import KIB
from kvmesh.transport import acceptor
from kvmesh.transport.counters import Counters
from kvmesh.transport.limits import HANDSHAKE_TIMEOUT_S, HEADER_BYTES_MAX, HEARTBEAT_INTERVAL_S, HEARTBEAT_TIMEOUT_S
from kvmesh.transport.zmq import router_socket as zmq_port
from kvmesh.transport.zmq.router_socket import EVENTS_PER_TURN
from kvmesh.transport.zmq.zmtp import STAGE_BYTES, message
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S
from tests.transport.mesh_ports import HELLO, PING, PONG, Clock, Node, RawPeer, always, narrowed
from tests.transport.scripted_peers import GREETING, ScriptedPeer, frames


# --- fragmented input --------------------------------------------------------------------------------------------
def messages_of(rng: random.Random, count: int, payload_bytes: int) -> list[list[bytes]]:
    """Random valid messages, each with a header and at most one payload."""
    heads = (0, 1, 40, 255, 256, HEADER_BYTES_MAX - 1, HEADER_BYTES_MAX)
    payloads = (0, 1, 255, 256, STAGE_BYTES - 1, STAGE_BYTES, STAGE_BYTES + 1, payload_bytes)
    return [
        [rng.randbytes(rng.choice(heads)), *([rng.randbytes(rng.choice(payloads))] if rng.random() < 0.7 else [])]
        for _ in range(count)
    ]


@pytest.mark.parametrize("at_once", [1, 2, 3, 63, 64, 65])
def test_messages_sent_byte_by_byte_are_reassembled(at_once: int, rng: random.Random) -> None:
    said = [[b"no payload"], [b"", b""], [b"head", bytes(300)], [rng.randbytes(260), rng.randbytes(700)], [b"", b"x"]]

    async def main() -> None:
        async with Node(made=narrowed(lambda: always(at_once))) as node:
            with RawPeer(node.address) as plain:
                await plain.send(HELLO, *(frames(*parts) + PING for parts in said))
                assert [await plain.receive() for _ in said] == said
                await plain.send(frames(b"last"))
                assert await plain.receive() == [b"last"]
                assert plain.commands[1:] == [PONG] * len(said)
            assert [parts for _, parts in node.heard[:-1]] == said

    asyncio.run(main())


@pytest.mark.parametrize("largest", [300, 5000, 3 * STAGE_BYTES, 100 * KIB])
def test_randomly_fragmented_messages_are_delivered_intact_and_in_order(largest: int, rng: random.Random) -> None:
    """Several peers send different messages concurrently, and each system call receives a random number of bytes."""

    def sizes() -> Iterator[int]:
        mine = random.Random(rng.random())
        while True:
            yield mine.choice((1, 2, mine.randrange(1, 80), mine.randrange(1, largest)))

    async def main() -> None:
        async with Node(echoes=False, made=narrowed(sizes)) as node:
            with contextlib.ExitStack() as stack:
                said: dict[bytes, list[list[bytes]]] = {}
                saying = []
                for _ in range(3):
                    plain = stack.enter_context(RawPeer(node.address))
                    (name,) = set(await node.has(len(said) + 1)) - said.keys()
                    said[name] = messages_of(rng, 12, min(20 * largest, 200 * KIB))
                    wires = [b"".join(rng.choice((frames(*parts), *_short(parts))) for parts in said[name])]
                    saying.append(plain.send(HELLO, *wires))
                await asyncio.gather(*saying)
                count = sum(map(len, said.values()))
                await wait_until_async(lambda: len(node.heard) >= count, LONG_S, "all are heard")
                assert {name: [parts for who, parts in node.heard if who == name] for name in said} == said
                assert node.counters == Counters()

    asyncio.run(main())


def _short(parts: list[bytes]) -> list[bytes]:
    return [b"".join(message(*parts))]


def test_message_sent_with_greeting_is_answered_after_handshake() -> None:
    """The peer pipelines its handshake and first message. The port must send `READY` before the response."""

    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address) as plain:
                await plain.send(HELLO, frames(b"early", b"bird"))
                assert await plain.receive() == [b"early", b"bird"]
                assert [command[:6] for command in plain.commands] == [b"\x05READY"]

    asyncio.run(main())


def test_server_sends_its_zmtp_greeting_without_waiting_for_the_client() -> None:
    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address) as plain:
                async with asyncio.timeout(LONG_S):
                    assert (await plain.exactly(len(GREETING)))[:11] == GREETING[:11]

    asyncio.run(main())


def test_garbage_after_a_burst_of_messages_closes_the_connection() -> None:
    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address) as plain:
                said = [[b"%d" % number] for number in range(3 * EVENTS_PER_TURN)]
                await plain.send(HELLO, *(b"".join(message(*parts)) for parts in said), b"\x08\0")
                await plain.ended()
                await node.has(0)
                assert [parts for _, parts in node.heard] == said
                assert node.counters == Counters(malformed=1)

    asyncio.run(main())


def test_complete_messages_before_disconnect_are_delivered() -> None:
    async def main() -> None:
        async with Node(echoes=False) as node:
            with RawPeer(node.address) as plain:
                await plain.send(
                    HELLO, frames(b"head", bytes(100 * KIB)), frames(b"last words"), frames(b"x", b"yz")[:-1]
                )
            await wait_until_async(lambda: node.gone, LONG_S, "it is gone")
            assert [parts for _, parts in node.heard] == [[b"head", bytes(100 * KIB)], [b"last words"]]
            assert node.gone == [node.heard[0][0]]
            assert node.counters == Counters()  # a disconnect is not counted as an error

    asyncio.run(main())


def test_burst_from_one_peer_does_not_starve_others() -> None:
    async def main() -> None:
        async with Node(echoes=False) as node:
            with RawPeer(node.address) as busy, RawPeer(node.address) as brief:
                (first, second) = await node.has(2)
                for plain in (busy, brief):
                    await plain.send(HELLO)
                await wait_until_async(
                    lambda: all(node.port._peers[name].connection.ready for name in (first, second)), LONG_S, "both are"
                )
                numbers = [[b"%d" % number] for number in range(2000)]
                # The loop does not run between these sends, so both peers' data is waiting in their sockets.
                await busy.send(*(b"".join(message(*parts)) for parts in numbers), b"\x00\x09cut off")
                busy.end()
                await brief.send(frames(b"one word"))
                await wait_until_async(lambda: node.gone == [first], LONG_S, "all is heard, and then the end")
                assert [parts for name, parts in node.heard if name == first] == numbers
                assert node.heard.index((second, [b"one word"])) <= 2 * EVENTS_PER_TURN

    asyncio.run(main())


# --- limits ------------------------------------------------------------------------------------------------------
def test_connections_over_limit_are_closed_until_slot_frees(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_port, "CONNECTIONS_SERVED_MAX", 2)

    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address) as first, RawPeer(node.address) as second:
                await node.has(2)
                for _ in range(3):
                    with RawPeer(node.address) as third:
                        await third.ended()
                assert node.counters == Counters(refused=3)
                assert node.gone == []  # a rejected connection is not reported as a lost peer
                first.end()
                await node.has(1)
                with RawPeer(node.address) as third:
                    await third.send(HELLO, frames(b"there is room"))
                    assert await third.receive() == [b"there is room"]
                    await second.send(HELLO, frames(b"as before"))
                    assert await second.receive() == [b"as before"]
            assert node.counters.refused == 3

    asyncio.run(main())


class Scarce(socket.socket):
    """A listener whose `accept` fails for lack of descriptors until the test allows it."""

    free = False
    tries = 0

    def accept(self) -> tuple[socket.socket, object]:
        self.tries += 1
        if not self.free:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return super().accept()


@pytest.mark.parametrize("closes", [False, True])
def test_accept_is_retried_when_no_descriptor_is_free(closes: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "ACCEPT_RETRY_S", LONG_S)
    ports: list[Scarce] = []

    def made(listening: socket.socket) -> Scarce:
        ports.append(Scarce(fileno=listening.detach()))
        ports[0].setblocking(False)
        return ports[0]

    async def main() -> None:
        with contextlib.ExitStack() as at_end:
            await accept(at_end)

    async def accept(at_end: contextlib.ExitStack) -> None:
        async with Node(made=made) as node:
            with RawPeer(node.address) as plain:
                await wait_until_async(lambda: ports[0].tries, LONG_S, "it was tried")
                for _ in range(20):
                    await asyncio.sleep(0)
                assert ports[0].tries == 1  # no busy retry loop
                assert node.port._acceptor._retry is not None
                retry = node.port._acceptor._retry
                if closes:
                    at_end.callback(lambda: retry.cancelled() or pytest.fail("a closed port would accept again"))
                    return
                retry.cancel()
                monkeypatch.setattr(acceptor, "ACCEPT_RETRY_S", 0.001)
                node.port._acceptor._listen()
                await wait_until_async(lambda: ports[0].tries >= 4, LONG_S, "it is tried again, and again")
                ports[0].free = True
                await plain.send(HELLO, frames(b"at last"))
                assert await plain.receive() == [b"at last"]

    asyncio.run(main())


def test_ping_from_a_peer_with_a_long_send_queue_is_answered_without_disconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the network stalls for a few seconds, a heartbeat becomes due while the chunks are still queued."""
    monkeypatch.setattr(zmq_port, "SEND_QUEUE_BUFFERS", 8)

    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address) as peer:
                await peer.send(HELLO)
                [name] = await node.has(1)
                monkeypatch.setattr(type(node.outbox(name)), "waiting", property(lambda _: 100))
                await peer.send(PING)
                heard = b""
                while PONG not in heard:
                    heard += await peer.exactly(1)
                assert node.gone == []

    asyncio.run(main())


@pytest.mark.parametrize("bound", ["SEND_QUEUE_BUFFERS", "COMMAND_BYTES_MAX"])
def test_peer_that_pings_without_reading_is_closed(bound: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_port, "SEND_QUEUE_BUFFERS", 1 << 60)
    monkeypatch.setattr(zmq_port, "COMMAND_BYTES_MAX", 1 << 60)
    monkeypatch.setattr(zmq_port, bound, {"SEND_QUEUE_BUFFERS": 8, "COMMAND_BYTES_MAX": 16 * KIB}[bound])

    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address, receive_bytes=4 * KIB) as asking, RawPeer(node.address) as good:
                (name, _) = await node.has(2)
                node.outbox(name).socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * KIB)
                with contextlib.suppress(ConnectionError):
                    await asking.send(HELLO, PING * 100_000)
                await wait_until_async(lambda: node.gone == [name], LONG_S, "it is closed")
                assert node.counters == Counters(malformed=1)
                await good.send(HELLO, PING * 1000, frames(b"who reads is answered"))
                assert await good.receive() == [b"who reads is answered"]

    asyncio.run(main())


# --- timeouts and heartbeats -------------------------------------------------------------------------------------
@pytest.mark.parametrize("said", [b"", GREETING[:1], GREETING[:40], GREETING, HELLO[:-1], GREETING + b"\x04"])
def test_handshake_timeout_closes_the_connection(said: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch)

    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address) as slow, RawPeer(node.address) as good:
                (name, _) = await node.has(2)
                await good.send(HELLO, frames(b"in time"))
                assert await good.receive() == [b"in time"]
                await slow.send(said)
                clock.now += HANDSHAKE_TIMEOUT_S - 0.01
                await asyncio.sleep(0.01)  # let the port's timer fire a few times
                assert not node.gone
                clock.now += 0.02
                await slow.ended()
                await wait_until_async(lambda: node.gone == [name], LONG_S, "that it is gone is told")
                await good.send(frames(b"as before"))
                assert await good.receive() == [b"as before"]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("unfinished", "taken_bytes"),
    [
        pytest.param(b"", 0, id="after a message"),
        pytest.param(b"\x01", 1, id="in a header"),
        pytest.param(frames(b"head", bytes(100 * KIB))[:-1], 9 + 100 * KIB - 1, id="in a payload"),
    ],
)
def test_server_pings_a_silent_peer_and_then_disconnects_it(
    unfinished: bytes, taken_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock(monkeypatch)

    async def main() -> None:
        async with Node() as node:
            with RawPeer(node.address) as silent, RawPeer(node.address) as good:
                (name, other) = await node.has(2)
                for plain in (silent, good):
                    await plain.send(HELLO, frames(b"hello"))
                    assert await plain.receive() == [b"hello"]
                await silent.send(unfinished)
                peer = node.port._peers[name]
                await wait_until_async(lambda: peer.connection._high == taken_bytes, LONG_S, "what it said is taken in")
                for step in range(round(HEARTBEAT_TIMEOUT_S / HEARTBEAT_INTERVAL_S)):
                    assert not node.gone
                    clock.now += HEARTBEAT_INTERVAL_S
                    await good.send(b"\x04\x05\x04PONG", frames(b"%d" % step))
                    assert await good.receive() == [b"%d" % step]
                    await wait_until_async(
                        lambda: node.gone or peer.connection._pinged_s == clock.now, LONG_S, "it is asked, or lost"
                    )
                assert node.gone == [name]
                await silent.receive_commands_until_the_end()
                assert silent.commands[1:] == [b"\x04PING\0\x3c"] * 2
                assert node.peers == [other]
                await good.send(frames(b"the end"))
                assert await good.receive() == [b"the end"]
                assert good.commands[1:] == [b"\x04PING\0\x3c"] * 3  # an active peer gets heartbeats too

    asyncio.run(main())


# --- libzmq ------------------------------------------------------------------------------------------------------
def test_server_accepts_libzmq_dealer_and_raw_tcp_clients(rng: random.Random) -> None:
    async def zmq_dealer(address: str, said: list[list[bytes]]) -> None:
        with ScriptedPeer(zmq.DEALER, address) as dealer:
            for parts in said:
                await dealer.send(*parts)
            assert [await dealer.receive() for _ in said] == said

    async def plain_dealer(address: str, said: list[list[bytes]]) -> None:
        with RawPeer(address, receive_bytes=16 * KIB) as plain:
            saying = asyncio.create_task(plain.send(HELLO, *(frames(*parts) for parts in said)))
            assert [await plain.receive() for _ in said] == said
            await saying

    async def main() -> None:
        async with Node() as node:
            dealers = [zmq_dealer, plain_dealer] * 3
            await asyncio.gather(*(dealer(node.address, messages_of(rng, 20, 300 * KIB)) for dealer in dealers))
            await node.has(0)
            assert len(node.gone) == len(dealers)
            assert node.counters == Counters()

    asyncio.run(main())
