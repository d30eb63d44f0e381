"""`ReadScheduler`, which sends a holder's chunks to its readers.

It serves readers fairly, respects each read's flow-control credit and lease, and drops stalled or lost readers.
"""

from __future__ import annotations

import asyncio
import threading

import pytest

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.checksum import checksum, mask_checksum
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import (
    CORRUPT_AT_HOLDER,
    cost,
)
from kvmesh.transport.interface import Slice
from kvmesh.transport.limits import (
    FRAME_BYTES_DEFAULT,
    ITEM_COST_BYTES,
    ITEMS_PER_MESSAGE_MAX,
    READ_WINDOW_BYTES_MAX,
    READ_WINDOW_BYTES_MIN,
)
from kvmesh.transport.zmq import read_scheduler as zmq_lend
from kvmesh.transport.zmq.read_scheduler import (
    FRAMES_PER_WINDOW,
    FRAMES_PER_WINDOW_ALONE,
    READS_PER_CONNECTION_MAX,
    TURN_BYTES,
    TURNS_AT_ONCE,
    ReadScheduler,
)
from kvmesh.transport.zmq.router_socket import FullError, GoneError
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, CountedLease, bytes_of, key, part_of, pattern, wants
from tests.transport.read_scheduler_driver import Wire, ask, payload_of, read, run, sent_all, sent_bytes, settled


@pytest.mark.parametrize("size", [1, 300, 3 * KIB, 64 * KIB, 200 * KIB, 5 * MIB])
@pytest.mark.parametrize("window", [READ_WINDOW_BYTES_MIN, MIB])
def test_holder_sends_as_much_as_the_credit_allows(size: int, window: int) -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, counters: Counters) -> None:
        count = max(3, min(1000, 2 * MIB // size))
        source.fill(count, size)
        assert read(scheduler, b"r", 1, range(count), size, window) is None
        granted, seen = window, 0
        while scheduler.readers:
            before = len(wire.sent)
            await settled(5)
            used = sum(cost(message.items) for _, message in wire.sent)
            assert used <= granted
            assert len(wire.sent) > before or not scheduler.readers
            wire.kept.clear()
            if scheduler.readers:
                assert scheduler.grant(b"r", 1, used - seen)
                granted, seen = granted + used - seen, used
        assert sum(item.bytes for _, message in wire.sent for item in message.items) == count * size
        assert all(len(message.items) <= ITEMS_PER_MESSAGE_MAX for _, message in wire.sent)
        assert max(item.bytes for _, message in wire.sent for item in message.items) <= window // FRAMES_PER_WINDOW
        assert (counters.chunks_served, counters.bytes_served) == (count, count * size)

    run(test)


def test_readers_get_equal_bandwidth_regardless_of_request_pattern() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(16, MIB)
        source.add(100, pattern(100, 3000))
        window = 64 * MIB
        assert read(scheduler, b"large frames", 1, range(16), MIB, window) is None
        for id_ in range(4):
            assert read(scheduler, b"several reads", id_, range(16), MIB, window // 4) is None
        assert read(scheduler, b"tiny chunks", 1, [100] * 6000, 3000, window) is None
        parts = [part_of(number, MIB, Slice(0, KIB, 2 * KIB, 512)) for number in range(16)]
        # Slices are verified while the other readers are served.
        assert ask(scheduler, b"parts", 1, parts, window) is None
        served = [0]
        while min(served) < 12 * MIB:
            await asyncio.sleep(0)
            served = [sent_bytes(wire, reader) for reader in (b"large frames", b"several reads", b"tiny chunks")]
            # Readers may differ by one turn plus one frame. The factor allows for the overhead of tiny chunks.
            assert max(served) * 0.9 - min(served) < TURN_BYTES + FRAME_BYTES_DEFAULT
            wire.kept.clear()
        assert sent_bytes(wire, b"parts") <= 8 * MIB

    run(test)


def test_32_readers_get_equal_shares_and_none_starves() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(16, MIB)
        readers = [b"%d" % number for number in range(32)]
        for reader in readers:
            assert read(scheduler, reader, 1, range(16), MIB, 16 * MIB) is None
        while scheduler.readers:
            before = len(wire.sent)
            await asyncio.sleep(0)
            assert len(wire.sent) - before <= TURNS_AT_ONCE
            wire.kept.clear()
            served = [sent_bytes(wire, reader) for reader in readers]
            assert max(served) - min(served) <= MIB
            if min(served) == 15 * MIB:
                break
        assert scheduler.grant(b"7", 1, MIB)
        await settled()
        assert sent_bytes(wire, b"7") == 16 * MIB

    run(test)


def test_checksum_verification_does_not_block_the_event_loop() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(1, MIB)
        may_verify = threading.Event()
        scheduler._threads.submit(may_verify.wait, LONG_S)
        for number in range(32):
            part = part_of(0, MIB, Slice(5, 100, 200, 1000))
            assert ask(scheduler, b"%d" % number, 1, [part], 16 * MIB) is None
        assert read(scheduler, b"whole", 1, [0], MIB, 32 * MIB) is None
        await settled()
        assert [reader for reader, _ in wire.sent] == [b"whole"]
        may_verify.set()
        await sent_all(scheduler)
        assert len(wire.sent) == 1 + 32

    run(test)


def test_only_consecutive_slices_of_a_chunk_share_one_checksum_verification() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, counters: Counters) -> None:
        source.fill(2, 300 * KIB)
        contiguous, strided = Slice(0, 1000), Slice(10, 7, 100, 500)
        size = 300 * KIB
        near = [
            part_of(0, size, contiguous),
            part_of(0, size, strided),
            part_of(0, size, contiguous),
            *wants([0], size),
        ]
        assert ask(scheduler, b"r", 1, [*near, part_of(1, size, strided), part_of(0, size, strided)]) is None
        await sent_all(scheduler)
        assert source.lent == 3
        items = [item for _, message in wire.sent for item in message.items]
        chunk = bytes(source.held[key(0)])
        assert items[0].checksum == mask_checksum(checksum(bytes_of(chunk, contiguous)), key(0), contiguous)
        sums = [item.checksum for item in items if item.index == 3]
        assert sums == [mask_checksum(checksum(chunk), key(0), None)] * (size // (64 * KIB) + 1)
        assert payload_of(wire)[:1000] == chunk[:1000]
        assert counters.chunks_served == 6
        source.held[key(0)][-1] ^= 1
        assert ask(scheduler, b"r", 2, near) is None
        await sent_all(scheduler)
        items = [item for _, message in wire.sent for item in message.items if message.id == 2]
        assert [(item.index, item.state, item.bytes) for item in items] == [(n, CORRUPT_AT_HOLDER, 0) for n in range(4)]
        assert (source.lent, source.suspected, counters.corrupt) == (4, [key(0)], 1)

    run(test)


@pytest.mark.parametrize(
    "part",
    [
        Slice(3, 5 * MIB),
        Slice(3, KIB, 3 * KIB, 2000),
        Slice(0, 200 * KIB, 256 * KIB, 24),
        Slice(0, 3 * MIB - 1, 3 * MIB + 1, 2),
        Slice(1, 100 * KIB, 100 * KIB, 50),
        Slice(7, 1, 2, 1000),
    ],
)
@pytest.mark.parametrize("window", [READ_WINDOW_BYTES_MIN, 16 * MIB])
def test_slice_is_sent_in_ordered_frames_sized_to_the_credit_window(part: Slice, window: int) -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        size = 6 * MIB + 1
        source.fill(1, size)
        assert ask(scheduler, b"r", 1, [part_of(0, size, part)], window) is None
        seen = 0
        while scheduler.readers:
            await asyncio.sleep(0)
            used = sum(cost(message.items) for _, message in wire.sent)
            if used > seen and scheduler.readers:
                assert scheduler.grant(b"r", 1, used - seen)
                seen = used
        items = [item for _, message in wire.sent for item in message.items]
        expected = bytes_of(source.held[key(0)], part)
        assert {item.checksum for item in items} == {mask_checksum(checksum(expected), key(0), part)}
        assert [item.offset for item in items] == [sum(i.bytes for i in items[:n]) for n in range(len(items))]
        assert payload_of(wire) == expected
        assert max(item.bytes for item in items) <= window // FRAMES_PER_WINDOW_ALONE
        assert all(len({item.index for item in m.items}) == len(m.items) for _, m in wire.sent)

    run(test)


def test_several_chunks_share_one_message_without_copies() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, counters: Counters) -> None:
        source.fill(40, 64 * KIB)
        assert read(scheduler, b"r", 1, range(40), 64 * KIB, 32 * MIB) is None
        await settled()
        assert [len(parts) for parts in wire.kept] == [1 + 32, 1 + 8]
        assert payload_of(wire) == b"".join(bytes(source.held[key(number)]) for number in range(40))
        assert (source.out, counters.chunks_served) == (40, 40)

    run(test)


def test_first_message_is_sent_at_once_and_a_single_chunk_uses_large_frames() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(2, 5 * MIB)
        assert read(scheduler, b"alone", 1, [0], 5 * MIB, 16 * MIB) is None
        assert [cost(message.items) - ITEM_COST_BYTES for _, message in wire.sent] == [FRAME_BYTES_DEFAULT]
        assert read(scheduler, b"second", 1, [0, 1], 5 * MIB, 16 * MIB) is None
        assert len(wire.sent) == 1  # the second read waits for the next loop iteration
        await sent_all(scheduler)
        assert [item.bytes for reader, m in wire.sent for item in m.items if reader == b"alone"] == [4 * MIB, MIB]
        assert {item.bytes for reader, m in wire.sent for item in m.items if reader == b"second"} == {MIB}

    run(test)


def test_served_read_expires_with_its_lease() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, counters: Counters) -> None:
        source.fill(4, MIB)
        assert read(scheduler, b"r", 1, range(4), MIB, MIB, lease_s=1e-6) is None
        assert read(scheduler, b"r", 2, range(4), MIB, MIB) is None
        await settled()
        assert [message.id for _, message in wire.sent] == [2] * len(wire.sent)  # read 1 expired before its first turn
        assert wire.dropped == [(b"r", 1, "the lease expired after 1e-06 s")]
        assert read(scheduler, b"r", 3, range(4), MIB, MIB, lease_s=0.03) is None
        await settled()
        sent = len(wire.sent)
        await wait_until_async(lambda: scheduler.sweep() or wire.dropped[1:] != [], LONG_S, "the second lease is over")
        assert wire.dropped[1:] == [(b"r", 3, "the lease expired after 0.03 s")]
        assert (len(wire.sent), counters.expired, counters.refused) == (sent, 2, 0)
        assert scheduler.readers == [b"r"]

    run(test)


def test_chunks_are_leased_lazily_just_before_they_are_sent() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(100, MIB)
        assert read(scheduler, b"r", 1, range(100), MIB) is None
        await settled()
        assert source.lent <= 2
        wire.kept.clear()  # as if the socket had sent the buffers
        scheduler.end(b"r", 1)
        await wait_until_async(lambda: source.out == 0, LONG_S, "what was sent is given back")

    run(test)


def test_chunk_stays_leased_until_all_its_send_buffers_are_freed() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(1, 200 * KIB)
        assert read(scheduler, b"r", 1, [0], 200 * KIB) is None
        await settled()
        assert (scheduler.readers, source.out) == ([], 1)
        del wire.kept[1:]
        await settled()
        assert source.out == 1
        wire.kept.clear()
        await wait_until_async(lambda: source.out == 0, 10, "the loop has looked what is back")

    run(test)


def test_reader_that_grants_no_credit_is_dropped_after_the_idle_timeout() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, counters: Counters) -> None:
        source.fill(10, MIB)
        assert read(scheduler, b"r", 1, range(10), MIB) is None
        await settled()
        scheduler.sweep(idle_s=1000)
        assert scheduler.readers == [b"r"]
        scheduler.sweep(idle_s=0)
        assert scheduler.readers == []
        assert counters.refused == 1
        assert wire.dropped == [(b"r", 1, "no credit for 0 s")]

    run(test)


def test_send_is_retried_for_a_full_socket_but_not_a_lost_reader() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(2, MIB)
        wire.fails = FullError
        assert read(scheduler, b"r", 1, range(2), MIB) is None
        assert read(scheduler, b"r", 2, range(2), MIB) is None
        await settled()
        assert wire.sent == []
        wire.fails = None
        scheduler.sweep()
        await settled()
        sent = [item for _, message in wire.sent if message.id == 1 for item in message.items]
        assert [item.offset for item in sent] == [place * MIB // 16 for place in range(len(sent))]
        wire.fails = GoneError
        assert scheduler.grant(b"r", 1, MIB // 2)
        await settled()
        assert scheduler.readers == []

    run(test)


def test_credit_over_the_limit_ends_the_read() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(10, MIB)
        assert read(scheduler, b"r", 1, range(10), MIB) is None
        await settled()
        assert not scheduler.grant(b"r", 1, READ_WINDOW_BYTES_MAX + 1)
        assert scheduler.readers == []
        assert scheduler.grant(b"r", 1, 1)  # credit for a finished read is ignored

    run(test)


def test_reader_may_grant_credit_beyond_its_initial_window() -> None:
    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(4, 8 * MIB)
        assert read(scheduler, b"r", 1, range(4), 8 * MIB, 16 * MIB) is None
        await settled()
        assert sent_bytes(wire, b"r") < 16 * MIB
        assert scheduler.grant(b"r", 1, READ_WINDOW_BYTES_MAX - 16 * MIB)
        await settled()
        assert (scheduler.readers, sent_bytes(wire, b"r")) == ([], 32 * MIB)

    run(test)


def test_reads_over_the_serving_limits_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_lend, "WANTS_SERVED_MAX", READS_PER_CONNECTION_MAX + 10)

    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        wire.fails = FullError
        for id_ in range(READS_PER_CONNECTION_MAX):
            assert read(scheduler, b"r", id_, [0], 1) is None
        assert read(scheduler, b"r", 0, [0], 1) == "this read is open already"
        assert read(scheduler, b"r", 999, [0], 1) == "too many reads at once"
        assert read(scheduler, b"other", 1, range(11), 1) == "too many chunks asked for at once"
        assert read(scheduler, b"other", 1, range(10), 1) is None
        scheduler.forget(b"r")
        assert scheduler.readers == [b"other"]
        assert read(scheduler, b"r", 1, range(READS_PER_CONNECTION_MAX), 1) is None
        monkeypatch.setattr(zmq_lend, "READS_SERVED_MAX", 2)
        assert read(scheduler, b"third", 1, [0], 1) == "too many reads at once"

    run(test)


def test_internal_error_in_one_read_does_not_affect_other_reads(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(Chunks):
        def lend(self, wanted: bytes) -> CountedLease | None:
            loan = super().lend(wanted)
            if loan is not None and wanted == key(0):
                loan.release()
                loan.buffer = None  # type: ignore[assignment]
            return loan

    async def test(scheduler: ReadScheduler, wire: Wire, source: Chunks, _: Counters) -> None:
        source.fill(2, 1000)
        assert read(scheduler, b"a", 1, [0], 1000) is None
        assert read(scheduler, b"b", 1, [1], 1000) is None
        await settled()
        assert wire.dropped == [(b"a", 1, "internal error")]
        assert sent_bytes(wire, b"b") == 1000

    run(test, Broken())
    assert "a read could not be served" in caplog.text


@pytest.mark.parametrize(("size_kib", "frames_kib"), [(1152, [1152]), (2304, [1152, 1152]), (1536, [1024, 512])])
def test_frames_grow_a_little_to_avoid_a_short_last_one(size_kib, frames_kib) -> None:
    async def test(scheduler, wire, source, _counters) -> None:
        source.fill(2, size_kib * 1024)
        read(scheduler, b"r", 1, range(2), size_kib * 1024, 16 * MIB)
        await settled(20)
        assert [item.bytes // 1024 for _, message in wire.sent for item in message.items] == 2 * frames_kib

    run(test)
