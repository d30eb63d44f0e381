"""One-sided reads, in which the reader copies directly from the holder's memory.

Covers leases, checksums, fallback to another backend, and quarantine (a buffer is not handed back while a transfer may
still write to it). A fake backend injects delays, failures and late writes.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from typing import cast

import pytest

from kvmesh.base.errors import UnreachableError
from kvmesh.base.units import MIB
from kvmesh.transport.backends import LINKS_PER_READ_MAX, MeshRead
from kvmesh.transport.interface import CancelRead, OnReadEnded, Outcome, Slice, Want
from kvmesh.transport.limits import LEASE_CHUNKS_MAX, LEASE_RUNS_MAX, LEASES_PER_READER_MAX, READ_GRACE_S
from kvmesh.transport.onesided import reader as taking
from kvmesh.transport.onesided.messages import LeaseRequest, OfferRequest, ReleaseRequest, RenewRequest
from kvmesh.transport.onesided.reader import (
    BATCH_BYTES_MAX,
    BATCH_BYTES_MIN,
    BATCHES_AT_ONCE,
    BATCHES_PER_LINK,
    RUN_BYTES_MIN,
)
from kvmesh.transport.slices import runs
from kvmesh.transport.zmq.transport import ZmqTransport
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, collect, key, outcomes, pattern, wants
from tests.transport.fake_onesided import ADDRESS, FakeTransfer, ReaderAndHolder

TAGS = {kind: kind.__struct_config__.tag for kind in (OfferRequest, LeaseRequest, RenewRequest, ReleaseRequest)}


def test_slice_is_split_into_contiguous_byte_ranges() -> None:
    assert list(runs(Slice(7, 5))) == [(7, 5)]
    assert list(runs(Slice(7, 5, 10, 3))) == [(7, 5), (17, 5), (27, 5)]
    assert list(runs(Slice(7, 5, 5, 3))) == [(7, 15)]


def test_chunks_and_slices_arrive_in_batches_prefix_first() -> None:
    async def main() -> None:
        size, count = MIB, 20
        source = Chunks.filled(count, size)
        part = Slice(100, 5000, 10_000, 7)
        async with ReaderAndHolder(source) as stage:
            wanted = [*wants(range(count), size), Want(key(0), memoryview(bytearray(35_000)), part, size)]
            reading = stage.read(wanted, LONG_S)
            order = [landing.index async for landings in reading for landing in landings]
            assert order == list(range(count + 1))
            assert all(bytes(want.into) == source.held[want.key] for want in wanted[:count])
            content = pattern(0, size)
            assert bytes(wanted[count].into) == b"".join(content[at : at + 5000] for at in range(100, 70_100, 10_000))
            assert stage.calls.count(TAGS[LeaseRequest]) == 3  # 2 and 8 MiB, and the rest
            assert stage.calls.count(TAGS[OfferRequest]) == 1
            assert (stage.counters.chunks_read, stage.counters.bytes_read) == (count + 1, count * size + 35_000)
            assert stage.counters.bytes_read_shm == stage.served.bytes_served == stage.counters.bytes_read
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


def test_one_sided_reads_exclude_fragmented_slices() -> None:
    def part(number: int, of: Slice) -> Want:
        return Want(key(number), memoryview(bytearray(of.bytes)), of, of.end)

    small, many = Slice(0, 100, 200, 2), Slice(0, RUN_BYTES_MIN, RUN_BYTES_MIN + 1, LEASE_RUNS_MAX + 1)
    wanted = [
        part(0, Slice(0, 1)),
        part(1, Slice(0, 100, 100, LEASE_RUNS_MAX + 1)),
        part(2, Slice(0, RUN_BYTES_MIN, 2 * RUN_BYTES_MIN, 2)),
        part(3, small),
        part(3, Slice(0, 10)),
        part(4, many),
        *wants([3, 5], 10),
    ]
    assert [index for index, _ in taking.one_sided_wants(enumerate(wanted))] == [0, 1, 2, 7]


def test_slices_of_one_chunk_stay_in_one_batch_regardless_of_byte_size() -> None:
    size = BATCH_BYTES_MIN // 2
    buffer = memoryview(bytearray(size))
    parts = [Want(key(0), buffer, Slice(at, size), 8 * size) for at in range(0, 4 * size, size)]
    whole = [Want(key(number), buffer) for number in range(1, 61)]
    batches = list(taking._batches(enumerate([*parts, *whole])))
    assert 64 * size == BATCH_BYTES_MAX
    assert [len(batch) for batch in batches] == [4, 8, 32, 20]
    tiny = wants([0] * (LEASE_CHUNKS_MAX + 1), 1)
    assert [len(batch) for batch in taking._batches(enumerate(tiny))] == [LEASE_CHUNKS_MAX, 1]
    strided = Slice(0, 1, 2, LEASE_RUNS_MAX)
    many = [Want(key(0), memoryview(bytearray(LEASE_RUNS_MAX)), strided, strided.end)] * 2
    assert [len(batch) for batch in taking._batches(enumerate(many))] == [1, 1]


def test_number_of_concurrently_leased_batches_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taking, "BATCH_BYTES_MAX", BATCH_BYTES_MIN)

    async def main() -> None:
        source = Chunks.filled(40, MIB)
        async with ReaderAndHolder(source) as stage:
            stage.fake.go.clear()
            reading = stage.read(wants(range(40), MIB), LONG_S)
            await wait_until_async(lambda: len(stage.fake.transfers) == BATCHES_AT_ONCE, LONG_S, "moves are under way")
            assert source.out * MIB == BATCHES_AT_ONCE * BATCH_BYTES_MIN
            stage.fake.go.set()
            assert len(await collect(reading)) == 40

    asyncio.run(main())


def test_concurrent_shard_reads_stay_within_the_holders_lease_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.transport.onesided.leases.RELEASE_GATHER_S", LONG_S)  # as if the reads were fast

    async def main() -> None:
        count = LEASES_PER_READER_MAX + 1
        async with ReaderAndHolder(Chunks.filled(count, 1000)) as stage:
            stage.fake.go.clear()
            readings = [stage.read(wants([number], 1000), LONG_S) for number in range(count)]
            await wait_until_async(lambda: len(stage.fake.transfers) >= BATCHES_PER_LINK, LONG_S, "moves are under way")
            stage.fake.go.set()

            assert [len(await collect(reading)) for reading in readings] == [1] * count
            assert stage.counters.bytes_read_shm == count * 1000

    asyncio.run(main())


def test_read_reports_missing_corrupt_and_wrong_size_chunks() -> None:
    async def main() -> None:
        source = Chunks.filled(5, 1000)
        source.sums[key(1)] ^= 1
        async with ReaderAndHolder(source) as stage:
            parts = [Want(key(number), memoryview(bytearray(10)), Slice(0, 10), 1000) for number in (1, 2)]
            wanted = [*wants([0, 1, 99, 3], [1000, 1000, 10, 5]), *parts]
            landings = await collect(stage.read(wanted, LONG_S))
            assert outcomes(landings) == {
                0: Outcome.LANDED,
                1: Outcome.CORRUPT,
                2: Outcome.NOT_HELD,
                3: Outcome.WRONG_SIZE,
                4: Outcome.CORRUPT,
                5: Outcome.LANDED,
            }
            assert bytes(wanted[3].into) == b"\xa5" * 5
            assert bytes(wanted[4].into) == bytes(10), "no byte of a chunk that went wrong at its holder"
            assert landings[3].checksum == source.sums[key(3)]
            assert (stage.counters.corrupt, stage.counters.not_held, stage.served.not_held) == (2, 1, 1)
            await wait_until_async(lambda: len(source.suspected) == 2, LONG_S, "the holder is told")
            assert set(source.suspected) == {key(1)}

    asyncio.run(main())


@pytest.mark.parametrize("ending", ["close", "deadline"])
def test_buffer_is_not_handed_back_until_its_transfer_has_stopped(ending: str) -> None:
    async def main() -> None:
        source = Chunks.filled(1, 100)
        async with ReaderAndHolder(source) as stage:
            fake = stage.fake
            fake.go.clear()
            fake.let_stop.clear()
            wanted = wants([0], 100)
            reading = stage.read(wanted, 0.05 if ending == "deadline" else LONG_S)
            await wait_until_async(lambda: fake.transfers, LONG_S, "it moves")
            [move] = fake.transfers
            if ending == "deadline":
                assert [landings async for landings in reading] == []
            closing = asyncio.create_task(reading.close())
            await asyncio.wait_for(move.stopping.wait(), LONG_S)
            move.write()  # late, after the reader gave up
            for _ in range(20):
                await asyncio.sleep(0)
            assert not closing.done()
            assert source.out == 1, "what still moves is still leased"
            fake.let_stop.set()
            await asyncio.wait_for(closing, LONG_S)
            assert move.stopped
            await wait_until_async(lambda: source.out == 0, LONG_S, "the lease is back")
            with pytest.raises(StopAsyncIteration):
                await reading.__anext__()
            wanted[0].into.release()

    asyncio.run(main())


def test_read_cancelled_repeatedly_still_waits_for_its_transfers_to_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taking, "BATCH_BYTES_MAX", BATCH_BYTES_MIN)

    async def main() -> None:
        async with ReaderAndHolder(Chunks.filled(30, MIB)) as stage:
            fake = stage.fake
            fake.go.clear()
            fake.let_stop.clear()
            reading = stage.read(wants(range(30), MIB), LONG_S)
            await wait_until_async(lambda: len(fake.transfers) == BATCHES_AT_ONCE, LONG_S, "it moves")
            for _ in range(3):
                stage.reads[-1].task.cancel()
                await asyncio.sleep(0)
                await asyncio.sleep(0)
            assert not stage.reads[-1].task.done()
            fake.let_stop.set()
            await asyncio.wait_for(reading.close(), LONG_S)
            assert all(move.stopped for move in fake.transfers)

    asyncio.run(main())


def test_read_falls_back_to_the_next_backend_and_later_reads_skip_the_failed_one() -> None:
    async def main() -> None:
        source = Chunks.filled(20, MIB)
        async with ReaderAndHolder(source, "shm", "nixl") as stage:
            wanted = wants(range(20), MIB)
            stage.fakes["shm"].fails = True
            assert outcomes(await collect(stage.read(wanted, LONG_S))) == dict.fromkeys(range(20), Outcome.LANDED)
            assert all(bytes(want.into) == source.held[want.key] for want in wanted)
            assert stage.counters.fallbacks == 1
            assert (stage.counters.bytes_read_shm, stage.counters.bytes_read_nixl) == (0, 20 * MIB)
            assert stage.routes.backend(ADDRESS) == "nixl"
            await wait_until_async(
                lambda: stage.fakes["shm"].remotes[0].closed, LONG_S, "the failed remote arena is closed"
            )
            assert all(move.stopped for move in stage.fakes["shm"].transfers)
            assert len(await collect(stage.read(wanted, LONG_S))) == 20
            assert len(stage.fakes["shm"].remotes) == 1, "it is not tried again so soon"

    asyncio.run(main())


def test_received_chunks_are_reported_even_if_the_rest_miss_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with ReaderAndHolder(Chunks.filled(2, BATCH_BYTES_MIN)) as stage:
            wait = FakeTransfer.wait

            async def wait_for_the_first(self: FakeTransfer) -> None:
                if self is not stage.fake.transfers[0]:
                    await asyncio.Event().wait()
                await wait(self)

            monkeypatch.setattr(FakeTransfer, "wait", wait_for_the_first)
            landings = await collect(stage.read(wants(range(2), BATCH_BYTES_MIN), 0.2))
            assert outcomes(landings) == {0: Outcome.LANDED}

    asyncio.run(main())


def test_tcp_fallback_gets_only_the_time_remaining_until_the_deadline() -> None:
    """With more time, it would report chunks that arrived before the deadline only after the deadline."""

    class Fallback:
        def start(self, *_: object, lease_s: float, ended: OnReadEnded, **__: object) -> CancelRead:
            given.append((asyncio.get_running_loop().time(), lease_s))
            asyncio.get_running_loop().call_soon(ended)
            return lambda: None

    given: list[tuple[float, float]] = []

    async def main() -> None:
        async with ReaderAndHolder(Chunks.filled(1, 100)) as stage:
            stage.fake.fails = True
            ends_s = asyncio.get_running_loop().time() + LONG_S
            zmq = cast(ZmqTransport, Fallback())
            await MeshRead(ADDRESS, wants([0], 100), ends_s, lambda _: None, stage.routes, zmq, stage.context).task
            ((now, lease_s),) = given
            assert abs(now + lease_s - ends_s) < READ_GRACE_S / 2

    asyncio.run(main())


@pytest.mark.parametrize("how", ["fails", "refuses", "unreachable"])
def test_read_ends_when_no_backend_can_serve_it(how: str) -> None:
    async def main() -> None:
        async with ReaderAndHolder(Chunks.filled(3, 100)) as stage:
            setattr(stage.fake, how, True)
            assert await collect(stage.read(wants(range(3), 100), LONG_S)) == {}
            assert stage.counters.peers_lost == 1
            assert stage.routes.backend(ADDRESS) == "zmq"

    asyncio.run(main())


def test_read_from_an_unreachable_or_unresponsive_holder_returns_no_chunks() -> None:
    async def main() -> None:
        async with ReaderAndHolder(Chunks.filled(3, 100)) as stage:
            stage.unreachable = True
            assert await collect(stage.read(wants(range(3), 100), LONG_S)) == {}
            stage.unreachable, stage.silent = False, True
            began = time.monotonic()
            assert await collect(stage.read(wants(range(3), 100), 0.05)) == {}
            assert time.monotonic() - began < LONG_S / 2

    asyncio.run(main())


def test_read_continues_after_the_holder_restarts() -> None:
    async def main() -> None:
        source = Chunks.filled(3, 100)
        async with ReaderAndHolder(source) as stage:
            assert len(await collect(stage.read(wants(range(3), 100), LONG_S))) == 3
            stage.restart()
            assert len(await collect(stage.read(wants(range(3), 100), LONG_S))) == 3
            assert stage.calls.count(TAGS[OfferRequest]) == 2
            assert [remote.closed for remote in stage.fake.remotes] == [True, False]

    asyncio.run(main())


@pytest.mark.parametrize("instances", [1, 1000])
def test_reconnects_per_read_are_limited_when_the_holder_keeps_disconnecting(
    instances: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The holder drops every connection, so it appears dead, yet it offers a backend whenever it is asked again. It
    is either the same process throughout or a new one each time."""

    async def main() -> None:
        async with ReaderAndHolder(Chunks.filled(3, 100)) as stage:
            numbers = itertools.cycle(range(instances))

            async def hang_up(move: FakeTransfer) -> None:
                if instances > 1:
                    stage.restart(b"%016d" % next(numbers))
                stage.routes.lost(move._remote)
                raise UnreachableError("it is gone")

            monkeypatch.setattr(FakeTransfer, "wait", hang_up)
            assert await collect(stage.read(wants(range(3), 100), 1.0)) == {}
            assert stage.counters.peers_lost == 1, "it ended before its deadline"
            assert len(stage.fake.remotes) == (1 if instances == 1 else LINKS_PER_READ_MAX)

    asyncio.run(main())


def test_lease_is_renewed_during_a_long_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taking, "LEASE_RENEW_S", 0.02)

    async def main() -> None:
        source = Chunks.filled(1, 100)
        async with ReaderAndHolder(source) as stage:
            stage.fake.go.clear()
            reading = stage.read(wants([0], 100), LONG_S)
            await wait_until_async(lambda: stage.calls.count(TAGS[RenewRequest]) == 4, LONG_S, "four renewals")
            assert (source.out, stage.served.expired) == (1, 0)
            stage.fake.go.set()
            assert outcomes(await collect(reading)) == {0: Outcome.LANDED}

    asyncio.run(main())


def test_transfer_is_aborted_if_its_lease_cannot_be_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taking, "LEASE_RENEW_S", 0.02)

    async def main() -> None:
        source = Chunks.filled(1, 100)
        async with ReaderAndHolder(source) as stage:
            stage.fake.go.clear()
            reading = stage.read(wants([0], 100), LONG_S)
            await wait_until_async(lambda: stage.fake.transfers, LONG_S, "it moves")
            stage.server.table.clear()  # as if the lease had expired at the holder
            await wait_until_async(lambda: stage.fake.transfers[0].stopped, LONG_S, "the move is stopped")
            stage.fake.go.set()
            await collect(reading)

    asyncio.run(main())


def test_checksum_mismatch_after_lease_expiry_is_not_counted_as_corruption(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taking, "LEASE_MARGIN_S", taking.LEASE_S_MAX)  # the reader sees every lease as expired

    async def main() -> None:
        source = Chunks.filled(2, 100)
        async with ReaderAndHolder(source) as stage:
            stage.mapped.view(key(1))[0] ^= 1
            landings = await collect(stage.read(wants(range(2), 100), LONG_S))
            assert outcomes(landings) == {0: Outcome.LANDED}, "the checksum says that these bytes are right"
            assert (stage.counters.corrupt, source.suspected) == (0, [])

    asyncio.run(main())


def test_invalid_chunk_offset_from_the_holder_is_rejected() -> None:
    async def main() -> None:
        source = Chunks.filled(1, 100)
        async with ReaderAndHolder(source) as stage:
            real = stage.mapped.lend

            def outside(key: bytes) -> object:
                loan = real(key)
                assert loan is not None
                loan.offset = stage.mapped.region.size_bytes - 99
                return loan

            stage.mapped.lend = outside  # type: ignore[method-assign,assignment]
            assert await collect(stage.read(wants([0], 100), LONG_S)) == {}
            assert stage.counters.malformed == 1
            assert stage.routes.backend(ADDRESS) == "zmq"
            assert stage.fake.transfers == []

    asyncio.run(main())


def test_read_succeeds_with_a_batch_too_large_to_hash_on_the_event_loop() -> None:
    async def main() -> None:
        source = Chunks.filled(2, 2 * MIB)
        async with ReaderAndHolder(source) as stage:
            assert len(await collect(stage.read(wants(range(2), 2 * MIB), LONG_S))) == 2

    asyncio.run(main())
