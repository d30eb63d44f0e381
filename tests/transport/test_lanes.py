"""Chunk transfers over several lanes (parallel receiver threads with their own connections).

Covers how a read is split across lanes, lane failure, blocking with the GIL released, and per-node bandwidth fairness.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from kvmesh.base.units import MIB
from kvmesh.transport.checksum import checksum, mask_checksum
from kvmesh.transport.frames import HELD, Bulk, Item
from kvmesh.transport.interface import Landing, Outcome, Slice
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION, READ_WINDOW_BYTES, READ_WINDOW_BYTES_MAX
from kvmesh.transport.zmq import lanes as module
from kvmesh.transport.zmq import reads as zmq_reads
from kvmesh.transport.zmq.lanes import LANE_BYTES_MIN, lane_count
from kvmesh.transport.zmq.read_scheduler import TURN_BYTES, ReadScheduler
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, Ends, key, outcomes, part_of, pattern, wants
from tests.transport.read_scheduler_driver import Wire, ask, run, sent_bytes, settled
from tests.transport.scripted_peers import frames, plain_peer, transport

CHUNK = 1 * MIB
CONTENT = pattern(1, CHUNK)


@pytest.mark.parametrize(("cores", "lanes"), [(1, 1), (7, 1), (8, 2), (16, 4), (32, 8), (200, 8)])
def test_lane_count_follows_the_core_count(cores: int, lanes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.os, "sched_getaffinity", lambda _: range(cores))
    assert lane_count() == lanes


def test_read_is_split_round_robin_across_lanes_without_splitting_a_chunk() -> None:
    large = wants(range(5), LANE_BYTES_MIN)
    assert module._deal(large, 2) == [[0, 2, 4], [1, 3]]
    assert module._deal(large, 8) == [[0], [1], [2], [3], [4]]
    assert module._deal(wants(range(5), MIB), 8) == [[0, 1, 2, 3, 4]]  # too few bytes to split
    half = [Slice(0, LANE_BYTES_MIN), Slice(LANE_BYTES_MIN, LANE_BYTES_MIN)]
    parts = [part_of(number, 2 * LANE_BYTES_MIN, part) for number in range(3) for part in half]
    assert module._deal(parts, 2) == [[0, 1, 4, 5], [2, 3]]


@pytest.mark.long
def test_read_continues_on_other_lanes_when_one_connection_is_lost() -> None:
    async def main() -> None:
        source = Chunks.filled(64, 4 * MIB)
        async with Ends("lanes") as ends:
            holder, reader = await ends.open(source), await ends.open()
            lanes: Any = reader._bulk  # type: ignore[attr-defined]
            wanted, landed, ended = wants(range(64), 4 * MIB), list[Landing](), list[int]()
            server: Any = holder._server  # type: ignore[attr-defined]
            server.scheduler._send = lost_at(server._port, 40)
            reader.start(
                holder.address, wanted, lease_s=LONG_S, landed=landed.extend, ended=lambda: ended.append(len(landed))
            )
            await wait_until_async(lambda: bool(ended), LONG_S, "the read has ended")
            assert ended == [len(landed)]
            assert 48 <= len(landed) < 64
            # The other three lanes finished.
            assert len({landing.index % 4 for landing in landed if landing.index >= 60}) == 3
            assert all(
                bytes(wanted[landing.index].into) == source.held[wanted[landing.index].key] for landing in landed
            )
            assert reader.stats().peers_lost == 1
            assert lanes._reads == [0] * 4

    asyncio.run(main())


def lost_at(port: Any, message: int) -> Any:
    """Wrap `port.send` to drop the connection after message number `message`."""
    send, number = port.send, itertools.count(1)

    def send_then_drop(name: bytes, *rest: Any) -> None:
        send(name, *rest)
        if next(number) == message:
            asyncio.get_running_loop().call_soon(port._lose, port._peers[name])

    return send_then_drop


def item(index: int) -> Item:
    return Item(index, HELD, mask_checksum(checksum(CONTENT), key(index), None), 0, CHUNK)


def test_blocked_receiver_still_reports_finished_chunks_and_can_be_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    """The receiver thread blocks with the GIL released, waiting for the rest of a chunk that never arrives."""
    monkeypatch.setattr(zmq_reads, "WAIT_MS", 60_000)
    message = Bulk(MESH_PROTOCOL_VERSION, 1, [item(0), item(1)])

    async def say(writer: asyncio.StreamWriter) -> None:
        writer.write(frames(message, CONTENT + CONTENT)[: -CHUNK // 2])

    async def main() -> None:
        async with plain_peer(say) as address, transport() as reader:
            wanted, landed, ended = wants([0, 1], CHUNK), list[Landing](), asyncio.Event()
            cancel = reader.start(address, wanted, lease_s=1000, landed=landed.extend, ended=ended.set)
            await wait_until_async(lambda: bool(landed), LONG_S, "the first chunk is reported while the second comes")
            cancel()
            await asyncio.wait_for(ended.wait(), LONG_S)
            after = bytes(wanted[1].into)
            assert outcomes({landing.index: landing for landing in landed}) == {0: Outcome.LANDED}
            assert after == bytes(wanted[1].into)

    asyncio.run(main())


def test_node_gets_one_bandwidth_share_across_its_connections() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: object) -> None:
        source.fill(16, MIB)
        lanes = [b"lane %d" % number for number in range(8)]
        for name in (*lanes, b"alone"):
            node = b"wide" if name in lanes else b"narrow"
            assert ask(scheduler, name, 1, wants(range(16), MIB), 16 * MIB, node=node) is None
        while sent_bytes(wire, b"alone") < 12 * MIB:
            await asyncio.sleep(0)
            wire.kept.clear()
        # Count per message: a loop iteration may keep sending after the `narrow` node has used up its credit.
        sent, narrow, wide = iter(wire.sent), 0, 0
        while narrow < 12 * MIB:
            name, message = next(sent)
            size = sum(item.bytes for item in message.items)
            narrow, wide = (narrow, wide + size) if name in lanes else (narrow + size, wide)
            assert abs(wide - narrow) <= 2 * TURN_BYTES

    run(test)


@pytest.mark.long
def test_frame_size_scales_with_connection_throughput() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: object) -> None:
        source.fill(4, 16 * MIB)

        def largest() -> int:
            found = max(item.bytes for _, message in wire.sent for item in message.items)
            wire.sent.clear()
            wire.kept.clear()
            return found

        assert ask(scheduler, b"r", 1, wants(range(4), 16 * MIB), READ_WINDOW_BYTES) is None
        await asyncio.sleep(0.001)
        assert largest() == MIB
        scheduler._speeds[b"r"] = 4e9  # 16 MB in 4 ms
        scheduler.end(b"r", 1)
        assert ask(scheduler, b"r", 2, wants(range(4), 16 * MIB), READ_WINDOW_BYTES_MAX) is None
        assert 15 * MIB < largest() < 16 * MIB
        scheduler.end(b"r", 2)
        scheduler._speeds[b"r"] = 1e8
        assert ask(scheduler, b"r", 3, wants(range(4), 16 * MIB), READ_WINDOW_BYTES) is None
        await settled(5)
        assert largest() == MIB

    run(test)


@pytest.mark.parametrize(("lanes", "frame_mib"), [(1, 2), (4, 8)])
def test_frame_size_scales_with_the_combined_throughput_of_a_nodes_lanes(lanes: int, frame_mib: int) -> None:
    """Each lane transfers 2 MiB per `FRAME_S` seconds."""

    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: object) -> None:
        source.fill(5, 16 * MIB)
        wanted = wants(range(5), 16 * MIB)
        for name in (b"lost", *(b"lane %d" % number for number in range(lanes))):
            assert ask(scheduler, name, 1, wanted, READ_WINDOW_BYTES, node=b"wide") is None
        assert ask(scheduler, b"other", 1, wanted, READ_WINDOW_BYTES, node=b"narrow") is None
        scheduler.forget(b"lost")
        await settled(500)
        read = scheduler._reads[b"lane 0", 1]
        read.began_s, read.sent_bytes = asyncio.get_running_loop().time() - 32, 1000 * READ_WINDOW_BYTES
        assert scheduler.grant(b"lane 0", 1, 48 * MIB)
        assert read.packer.frame_bytes == pytest.approx(frame_mib * MIB, rel=0.1)
        await settled(500)
        assert scheduler.grant(b"lane 0", 1, 1)
        assert read.packer.frame_bytes > 0.9 * frame_mib * MIB, "a small grant does not make the window smaller"

    run(test)


@pytest.mark.parametrize(("left_s", "runs"), [(3600, [[3], [0, 1, 2]]), (0, [[3], [2], [0], [1]])])
def test_reports_of_lanes_are_merged_into_runs_unless_the_deadline_is_near(monkeypatch, left_s, runs) -> None:
    monkeypatch.setattr(module, "report_interval_s", lambda _: 60)

    async def main() -> list[list[Landing]]:
        reported: list[list[Landing]] = []
        ends_s = asyncio.get_running_loop().time() + left_s
        reports = module._Reports(zmq_reads.BulkRead("", [], ends_s, reported.append, list))
        for index in (3, 2, 0, 1):
            reports.add([Landing(index, Outcome.LANDED, 0)])
        reports.flush()
        return reported

    assert [[landing.index for landing in landings] for landings in asyncio.run(main())] == runs
