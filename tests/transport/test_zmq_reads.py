"""Receiving chunk data over TCP: arbitrary fragmentation, peers that stop mid-frame, and host name resolution."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import struct
import threading

import pytest
import zmq

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.checksum import checksum, mask_checksum
from kvmesh.transport.frames import (
    CORRUPT_AT_HOLDER,
    HELD,
    NOT_HELD,
    Bulk,
    CorruptChunkReport,
    Item,
    Message,
    Refusal,
    decode_at_holder,
    encode,
)
from kvmesh.transport.interface import Landing, Outcome, Want
from kvmesh.transport.limits import FRAME_BYTES_MAX, MESH_PROTOCOL_VERSION
from kvmesh.transport.zmq import connection_pool as zmq_links
from kvmesh.transport.zmq import host_resolver as zmq_names
from kvmesh.transport.zmq import read_scheduler, zmtp
from kvmesh.transport.zmq import reads as zmq_reads
from kvmesh.transport.zmq.zmtp import PARTS_PER_MESSAGE_MAX, STAGE_BYTES
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, collect, key, outcomes, pattern, two, wants
from tests.transport.scripted_peers import ScriptedPeer, bulk_links, bulk_threads, frames, peer, plain_peer, transport

pytestmark = pytest.mark.usefixtures("receiver")
V = MESH_PROTOCOL_VERSION
CONTENT = pattern(3, 3000)
SUM = checksum(CONTENT)
UNTOUCHED = b"\xa5" * 3000


def bulk(*items: Item, read_id: int = 1) -> Bulk:
    return Bulk(V, read_id, list(items))


def whole(index: int, sum_: int = SUM) -> Item:
    return Item(index, HELD, mask_checksum(sum_, key(index), None), 0, 3000)


# --- payload frames ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("turn_bytes", [1, 999, 1 << 20])
@pytest.mark.parametrize("at_once", [1, 7, 1000, 100_000])
def test_payload_frames_need_not_align_with_chunk_boundaries(
    turn_bytes: int, at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three chunks are split across five payload frames, which arrive in packets of various sizes."""
    monkeypatch.setattr(zmq_reads, "TURN_BYTES", max(turn_bytes, at_once // 10))
    stream = CONTENT * 3
    cuts = [0, 1, 2900, 3100, 3100, len(stream)]
    parts = [stream[start:end] for start, end in itertools.pairwise(cuts)]
    said = frames(bulk(whole(0), Item(3, NOT_HELD, 0, 0, 0), whole(2), whole(1)), *parts)

    async def say(writer: asyncio.StreamWriter) -> None:
        for at in range(0, len(said), at_once):
            writer.write(said[at : at + at_once])
            if at_once < 1000:
                continue  # too many packets, which the kernel would coalesce anyway
            await writer.drain()
            await asyncio.sleep(0)

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            wanted = wants([0, 1, 2, 3], 3000)
            landings = await collect(reader.read(address, wanted, deadline_s=LONG_S))
            landed = dict.fromkeys(range(3), Outcome.LANDED)
            assert outcomes(landings) == landed | {3: Outcome.NOT_HELD}
            assert all(want.into == CONTENT for want in wanted[:3])
            assert reader.stats().malformed == 0

    asyncio.run(main())


@pytest.mark.slow  # the deadline must pass, and be long enough for a busy machine
def test_received_chunks_are_reported_before_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deadline is measured from the `read` call, even if a busy receiver thread starts the read late."""
    monkeypatch.setattr(zmq_reads, "REPORT_S_MAX", 1e9)
    monkeypatch.setattr(zmq_reads, "REPORT_SHARE", 1e15)

    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(frames(bulk(whole(0)), CONTENT))

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            for thread in bulk_threads(reader):
                thread._at_work.acquire()
                asyncio.get_running_loop().call_later(0.1, thread._at_work.release)
            landings = await collect(reader.read(address, wants([0, 1], 3000), deadline_s=1.0))
            assert outcomes(landings) == {0: Outcome.LANDED}

    asyncio.run(main())


def test_corrupt_chunk_is_reported_to_holder() -> None:
    heard: list[list[bytes]] = []

    def reply(parts: list[bytes]) -> list[list[bytes]]:
        heard.append(parts)
        message = bulk(whole(0, SUM ^ 1), Item(1, CORRUPT_AT_HOLDER, SUM, 0, 0))
        return [[encode(message), CONTENT]] if len(heard) == 1 else []

    async def main() -> None:
        async with peer(reply) as address, transport() as reader:
            landings = await collect(reader.read(address, wants([0, 1], 3000), deadline_s=LONG_S))
            assert outcomes(landings) == {0: Outcome.CORRUPT, 1: Outcome.CORRUPT}
            assert reader.stats().corrupt == 2
            await wait_until_async(lambda: len(heard) == 2, LONG_S, "the holder was told")
            assert heard[1] == [encode(CorruptChunkReport(V, 1)), key(0)]  # the holder itself reported chunk 1

    asyncio.run(main())


# --- truncated and overlong responses ------------------------------------------------------------------------------
def test_disconnect_mid_frame_ends_the_read() -> None:
    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(frames(bulk(whole(1), whole(0)), CONTENT + CONTENT)[:-1500])
        await writer.drain()
        writer.close()

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            wanted = wants([0, 1, 2], 3000)
            landings = await collect(reader.read(address, wanted, deadline_s=1000))
            assert landings == {1: Landing(1, Outcome.LANDED, SUM)}
            assert wanted[1].into == CONTENT
            assert bytes(wanted[0].into) == CONTENT[:1500] + UNTOUCHED[1500:]
            assert bytes(wanted[2].into) == UNTOUCHED
            assert (reader.stats().peers_lost, reader.stats().malformed) == (1, 0)

    asyncio.run(main())


def test_tcp_reset_ends_the_read() -> None:
    async def say(writer: asyncio.StreamWriter) -> None:
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            assert await collect(reader.read(address, wants([0], 3000), deadline_s=1000)) == {}
            assert reader.stats().peers_lost == 1

    asyncio.run(main())


def test_peer_that_stalls_mid_frame_is_dropped_by_the_heartbeat_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmtp, "HEARTBEAT_TIMEOUT_S", 0.05)
    monkeypatch.setattr(zmtp, "HEARTBEAT_INTERVAL_S", 0.02)
    monkeypatch.setattr(zmq_links, "HEARTBEAT_INTERVAL_S", 0.02)
    monkeypatch.setattr(zmq_links, "TICK_S", 0.01)

    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(frames(bulk(whole(0)), CONTENT)[:-1])

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            assert await collect(reader.read(address, wants([0], 3000), deadline_s=1000)) == {}
            assert reader.stats().peers_lost == 1

    asyncio.run(main())


@pytest.mark.slow  # must outlast a timeout that is sized for a busy machine
def test_slow_connection_is_not_mistaken_for_a_silent_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The receiver waits for large amounts of data at a time, but a trickle must still count as activity."""
    monkeypatch.setattr(zmtp, "HEARTBEAT_TIMEOUT_S", 0.5)
    monkeypatch.setattr(zmtp, "HEARTBEAT_INTERVAL_S", 0.02)
    monkeypatch.setattr(zmq_links, "HEARTBEAT_INTERVAL_S", 0.02)
    monkeypatch.setattr(zmq_links, "TICK_S", 0.01)

    async def say(writer: asyncio.StreamWriter) -> None:
        said = frames(bulk(whole(0)), CONTENT)
        for at in range(0, len(said), 50):
            writer.write(said[at : at + 50])
            await writer.drain()
            await asyncio.sleep(0.02)

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            assert outcomes(await collect(reader.read(address, wants([0], 3000), deadline_s=1000))) == {
                0: Outcome.LANDED
            }

    asyncio.run(main())


def test_rest_of_a_frame_is_discarded_after_the_read_closes() -> None:
    """The peer stalls mid-frame and the read is abandoned. The late bytes are dropped; the connection stays usable."""
    first = frames(bulk(whole(0)), CONTENT)
    closed = asyncio.Event()

    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(first[:-1000])
        await closed.wait()
        writer.write(first[-1000:] + frames(bulk(whole(0)), CONTENT))
        writer.write(frames(bulk(whole(0, 1), read_id=99), bytes(3000)) + frames(bulk(whole(0), read_id=2), CONTENT))

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            wanted = wants([0], 3000)
            reading = reader.read(address, wanted, deadline_s=1000)
            await wait_until_async(lambda: bytes(wanted[0].into[:2000]) == CONTENT[:2000], LONG_S, "two thirds")
            await reading.close()
            wanted[0].into[:] = UNTOUCHED
            again = reader.read(address, wants([0], 3000), deadline_s=1000)
            closed.set()
            assert outcomes(await collect(again)) == {0: Outcome.LANDED}
            assert bytes(wanted[0].into) == UNTOUCHED
            assert (reader.stats().malformed, reader.stats().peers_lost) == (0, 0)

    asyncio.run(main())


MISFITS: dict[str, tuple[bytes | Message, ...]] = {
    "a payload longer than its items": (bulk(whole(0)), CONTENT + b"x"),
    "a part that goes beyond": (bulk(whole(0)), b"", CONTENT + b"x"),
    "a payload shorter than its items": (bulk(whole(0)), CONTENT[1:]),
    "no payload": (bulk(whole(0)),),
    "bytes for nothing": (bulk(Item(1, NOT_HELD, 0, 0, 0)), b"x"),
}


@pytest.mark.parametrize("message", [pytest.param(message, id=name) for name, message in MISFITS.items()])
def test_response_that_does_not_match_the_request_fails_only_that_read(message: tuple[bytes | Message, ...]) -> None:
    second = asyncio.Event()

    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(frames(*message))
        await second.wait()
        writer.write(frames(bulk(whole(0), read_id=2), CONTENT))

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            wanted = wants([0, 1], 3000)
            landings = await collect(reader.read(address, wanted, deadline_s=1000))
            assert 0 not in landings
            assert all(bytes(want.into) == UNTOUCHED for want in wanted)
            assert reader.stats().malformed == 1
            again = reader.read(address, wants([0], 3000), deadline_s=1000)
            second.set()
            assert outcomes(await collect(again)) == {0: Outcome.LANDED}

    asyncio.run(main())


@pytest.mark.parametrize(
    "said",
    [
        frames(bulk(whole(0)), b"")[:-9] + b"\x02" + (FRAME_BYTES_MAX + 1).to_bytes(8, "big"),
        frames(bulk(whole(0)), *[b""] * (PARTS_PER_MESSAGE_MAX + 1)),
        frames(b"x" * 5000),
        b"\xff" * 100,
        frames(Refusal(V + 1, 1, "of another version")),
    ],
)
def test_protocol_violation_closes_connection(said: bytes) -> None:
    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(said)

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            wanted = wants([0], 3000)
            assert await collect(reader.read(address, wanted, deadline_s=1000)) == {}
            assert bytes(wanted[0].into) == UNTOUCHED
            assert (reader.stats().malformed, reader.stats().peers_lost) == (1, 1)
            assert not bulk_links(reader)

    asyncio.run(main())


def test_unexpected_payload_is_counted_and_dropped() -> None:
    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(frames(Refusal(V, 1, "no"), b"payload") + frames(bulk(whole(0)), CONTENT))

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            assert len(await collect(reader.read(address, wants([0], 3000), deadline_s=1000))) == 1
            assert (reader.stats().malformed, reader.stats().refused) == (1, 0)

    asyncio.run(main())


# --- heartbeats and backpressure -----------------------------------------------------------------------------------
def test_concurrent_reads_exceeding_the_per_connection_limit_all_succeed(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (zmq_links, read_scheduler):
        monkeypatch.setattr(module, "READS_PER_CONNECTION_MAX", 4)
    size = 300 * KIB

    async def main() -> None:
        source = Chunks.filled(1, size)
        async with two("zmq", source) as (holder, reader):
            found = await asyncio.gather(
                *(collect(reader.read(holder.address, wants([0], size), deadline_s=LONG_S)) for _ in range(20))
            )
            assert [outcomes(landings) for landings in found] == [{0: Outcome.LANDED}] * 20

    asyncio.run(main())


@pytest.mark.slow  # must outlast two timeouts that are sized for a busy machine
def test_heartbeats_keep_an_idle_connection_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both the reader and the peer, a real libzmq ROUTER socket, enforce a heartbeat timeout."""
    monkeypatch.setattr(zmtp, "HEARTBEAT_TIMEOUT_S", 1.0)
    monkeypatch.setattr(zmtp, "HEARTBEAT_INTERVAL_S", 0.02)
    monkeypatch.setattr(zmq_links, "HEARTBEAT_INTERVAL_S", 0.02)
    monkeypatch.setattr(zmq_links, "TICK_S", 0.01)

    async def main() -> None:
        with ScriptedPeer(zmq.ROUTER) as holder:
            holder.socket.unbind(f"tcp://{holder.address}")
            holder.socket.heartbeat_ivl, holder.socket.heartbeat_timeout = 20, 1000
            address = f"127.0.0.1:{holder.socket.bind_to_random_port('tcp://127.0.0.1')}"
            async with transport() as reader:
                task = asyncio.create_task(collect(reader.read(address, wants([0], 3000), deadline_s=LONG_S)))
                identity, *_ = await holder.receive()
                (link,) = bulk_links(reader)
                began_s = link.zmtp.received_s
                await wait_until_async(
                    lambda: link.zmtp.received_s > began_s + 2.5,
                    LONG_S,
                    "two time-outs passed with heartbeats alone",
                )
                await holder.socket.send_multipart([identity, encode(bulk(whole(0))), CONTENT])
                assert outcomes(await task) == {0: Outcome.LANDED}

    asyncio.run(main())


def test_large_requests_survive_partial_sends(monkeypatch: pytest.MonkeyPatch) -> None:
    small = (socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    monkeypatch.setattr(zmq_links, "OPTIONS", (*zmq_links.OPTIONS, small))

    def reply(parts: list[bytes]) -> list[list[bytes]]:
        message, _ = decode_at_holder(parts)
        return [[encode(bulk(Item(5999, NOT_HELD, 0, 0, 0), read_id=message.id))]]

    async def main() -> None:
        into = memoryview(bytearray(1))
        many = [Want(key(number), into) for number in range(6000)]  # a 240 KB request
        async with peer(reply) as address, transport() as reader:
            reads = [reader.read(address, many, deadline_s=1000) for _ in range(3)]
            for read in reads:
                assert await anext(read) == [Landing(5999, Outcome.NOT_HELD, 0)]
                await read.close()
            assert reader.stats().refused == 0

    asyncio.run(main())


def test_read_request_that_overflows_the_send_queue_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmtp, "UNSENT_BYTES_MAX", 4 * KIB)

    async def main() -> None:
        source = Chunks.filled(1, 10)
        async with transport(source) as holder, transport() as reader:
            into = memoryview(bytearray(1))
            many = [Want(key(number), into) for number in range(200)]
            assert await collect(reader.read(holder.address, many, deadline_s=1000)) == {}
            assert reader.stats().refused == 1
            assert len(await collect(reader.read(holder.address, wants([0], 10), deadline_s=LONG_S))) == 1

    asyncio.run(main())


def test_messages_left_in_the_receive_buffer_are_handled_without_new_socket_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One system call receives many messages and exhausts the connection's per-turn byte budget. The remaining
    messages are already buffered, so no socket event announces them."""
    monkeypatch.setattr(zmq_reads, "TURN_BYTES", 1)

    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(b"".join(frames(bulk(Item(index, NOT_HELD, 0, 0, 0))) for index in range(100)))

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            assert len(await collect(reader.read(address, wants(range(100), 10), deadline_s=1000))) == 100

    asyncio.run(main())


@pytest.mark.usefixtures("one_lane")
def test_receiver_limits_the_bytes_per_connection_in_each_round_robin_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """The budget applies while another connection has an active read. A sole connection receives whole frames."""
    monkeypatch.setattr(zmq_reads, "TURN_BYTES", 10 * KIB)
    turns: list[int] = []
    receive = zmq_reads.ReadReceiver.receive

    def counted(self: zmq_reads.ReadReceiver, link: zmq_links.PeerConnection[zmq_reads.ActiveRead]) -> bool:
        before = self._counters.bytes_read
        more = receive(self, link)
        turns.append(self._counters.bytes_read - before)
        return more

    monkeypatch.setattr(zmq_reads.ReadReceiver, "receive", counted)

    async def main() -> None:
        source = Chunks.filled(40, 4 * KIB)
        async with transport(source) as holder, plain_peer(say_nothing) as silent, transport() as reader:
            cancel = reader.start(silent, wants([0], MIB), lease_s=LONG_S, landed=lambda _: None, ended=lambda: None)
            assert len(await collect(reader.read(holder.address, wants(range(40), 4 * KIB), deadline_s=LONG_S))) == 40
            cancel()

    async def say_nothing(_: asyncio.StreamWriter) -> None:
        pass

    asyncio.run(main())
    assert sum(turns) == 160 * KIB
    assert max(turns) <= 24 * KIB  # the budget, one receive that overshoots it, and the staging buffer


@pytest.mark.parametrize("said", [frames(b"") * 40_000, b"\x04\x02\x01x" * 40_000], ids=["messages", "commands"])
def test_tiny_frames_count_against_the_per_turn_receive_budget(said: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    turns: list[int] = []
    receive = zmq_reads.ReadReceiver.receive

    def counted(self: zmq_reads.ReadReceiver, link: zmq_links.PeerConnection[zmq_reads.ActiveRead]) -> bool:
        before = link.zmtp.frames
        more = receive(self, link)
        turns.append(link.zmtp.frames - before)
        return more

    monkeypatch.setattr(zmq_reads.ReadReceiver, "receive", counted)

    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(said)
        writer.write(frames(bulk(whole(0)), CONTENT))

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            assert len(await collect(reader.read(address, wants([0], 3000), deadline_s=LONG_S))) == 1

    asyncio.run(main())
    assert sum(turns) == 40_000 + 1 + 2  # plus READY and a message of two frames
    assert max(turns) <= zmq_reads.TURN_BYTES // zmq_reads.FRAME_COST_BYTES + STAGE_BYTES // 4


# --- host names --------------------------------------------------------------------------------------------------
def test_peer_address_may_be_a_host_name() -> None:
    async def main() -> None:
        source = Chunks.filled(1, 10)
        async with transport(source) as holder, transport() as reader:
            port = holder.address.rsplit(":", 1)[1]
            assert len(await collect(reader.read(f"localhost:{port}", wants([0], 10), deadline_s=LONG_S))) == 1

    asyncio.run(main())


@pytest.mark.usefixtures("one_lane")
def test_slow_dns_lookup_blocks_no_other_read(monkeypatch: pytest.MonkeyPatch) -> None:
    go_on = threading.Event()

    def slow(host: str, port: int) -> None:
        assert (host, port) == ("some.host", 80)
        go_on.wait(LONG_S)

    monkeypatch.setattr(zmq_names, "named", slow)
    monkeypatch.setattr(zmq_names, "NAMES_AT_ONCE_MAX", 2)

    async def main() -> None:
        source = Chunks.filled(1, MIB)
        async with transport(source) as holder, transport() as reader, contextlib.AsyncExitStack() as stack:
            stack.callback(go_on.set)
            slow_reads = [reader.read("some.host:80", wants([0], 1), deadline_s=1000) for _ in range(2)]
            assert len(await collect(reader.read(holder.address, wants([0], MIB), deadline_s=LONG_S))) == 1
            assert await collect(reader.read("third.host:80", wants([0], 1), deadline_s=1000)) == {}
            await slow_reads[0].close()
            go_on.set()
            assert await collect(slow_reads[1]) == {}

    asyncio.run(main())


def test_dns_result_that_arrives_after_transport_close_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    go_on, asked = threading.Event(), threading.Event()

    def slow(host: str, port: int) -> None:
        asked.set()
        go_on.wait(LONG_S)

    monkeypatch.setattr(zmq_names, "named", slow)

    async def main() -> None:
        async with transport() as reader:
            reader.read("some.host:80", wants([0], 1), deadline_s=1000)
            await asyncio.to_thread(asked.wait, LONG_S)
        go_on.set()

    asyncio.run(main())
