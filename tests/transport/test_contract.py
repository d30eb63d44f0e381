"""Contract tests for chunk reads: the behaviour that interface.py requires of every transport backend."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvmesh.base.errors import CallerError
from kvmesh.base.units import KIB, MIB
from kvmesh.transport.checksum import checksum
from kvmesh.transport.interface import Landing, Outcome, Slice, Want
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX, CHUNK_BYTES_MAX, SLICE_RUNS_MAX, SLICES_PER_READ_MAX
from tests.support.waiting import wait_until_async
from tests.transport.ends import (
    LONG_S,
    Chunks,
    Ends,
    bytes_of,
    collect,
    key,
    outcomes,
    part_of,
    pattern,
    two,
    wants,
)


@pytest.mark.parametrize(
    ("count", "size_bytes"),
    [(1, 1), (300, 1), (150, 1000), (100, 64 * KIB), (9, 200 * KIB), (20, MIB), (3, 9 * MIB + 5)],
)
def test_chunks_arrive_byte_for_byte(backend: str, count: int, size_bytes: int) -> None:
    async def main() -> None:
        source = Chunks.filled(count, size_bytes)
        async with two(backend, source) as (holder, reader):
            wanted = wants(range(count), size_bytes)
            landings = await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))
            assert landings == {
                number: Landing(number, Outcome.LANDED, source.sums[key(number)]) for number in range(count)
            }
            assert all(bytes(want.into) == source.held[want.key] for want in wanted)
            assert (reader.stats().chunks_read, reader.stats().bytes_read) == (count, count * size_bytes)
            assert (holder.stats().chunks_served, holder.stats().bytes_served) == (count, count * size_bytes)

    asyncio.run(main())


def test_one_read_may_mix_chunk_sizes(backend: str) -> None:
    async def main() -> None:
        sizes = [5 * MIB, 1, 100 * KIB, 2 * MIB, 128 * KIB, 128 * KIB + 1, 64, MIB + 1, 4096, 3]
        source = Chunks()
        for number, size in enumerate(sizes):
            source.add(number, pattern(number, size))
        async with two(backend, source) as (holder, reader):
            wanted = wants(range(len(sizes)), sizes)
            landings = await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))
            assert set(outcomes(landings).values()) == {Outcome.LANDED}
            assert len(landings) == len(sizes)
            assert all(bytes(want.into) == source.held[want.key] for want in wanted)

    asyncio.run(main())


def test_read_reports_missing_corrupt_and_wrong_size_chunks(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(6, 3 * MIB)
        source.add(6, pattern(6, 1000))
        source.held[key(1)][2 * MIB] ^= 1  # corrupt the chunk
        source.sums[key(6)] ^= 1
        async with two(backend, source) as (holder, reader):
            wanted = wants([0, 1, 99, 3, 4, 6], [3 * MIB, 3 * MIB, 10, 5, 3 * MIB, 1000])
            landings = await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))
            assert outcomes(landings) == {
                0: Outcome.LANDED,
                1: Outcome.CORRUPT,
                2: Outcome.NOT_HELD,
                3: Outcome.WRONG_SIZE,
                4: Outcome.LANDED,
                5: Outcome.CORRUPT,
            }
            assert bytes(wanted[2].into) == b"\xa5" * 10
            assert bytes(wanted[3].into) == b"\xa5" * 5
            assert (landings[2].checksum, landings[3].checksum) == (0, source.sums[key(3)])
            assert (reader.stats().corrupt, reader.stats().not_held, holder.stats().not_held) == (2, 1, 1)
            assert reader.stats().chunks_read == 2

    asyncio.run(main())


KV = (4, 2, 8, 64, 16)
"""The shape (layers, K and V, heads, tokens, head_dim) of a 64 KiB chunk with one byte per element."""
ROW = KV[3] * KV[4]
CHUNK = 4 * 2 * 8 * ROW
PARTS = {
    "a byte": Slice(77, 1),
    "one run": Slice(12_345, 4321),
    "all of it": Slice(0, CHUNK),
    "two layers": Slice(1 * 2 * 8 * ROW, 2 * 2 * 8 * ROW),
    "half of the heads": Slice(4 * ROW, 4 * ROW, 8 * ROW, 4 * 2),
    "each token's first element": Slice(0, 1, KV[4], CHUNK // KV[4]),
    "runs without gaps": Slice(10, 100, 100, 50),
}


@pytest.mark.parametrize("scale", [1, 40])
def test_slices_arrive_byte_for_byte(backend: str, scale: int) -> None:
    """One read requests several slices of each chunk plus whole chunks, with small and with multi-frame chunks."""

    async def main() -> None:
        source = Chunks.filled(3, scale * CHUNK)
        async with two(backend, source) as (holder, reader):
            wanted = [
                part_of(
                    number, scale * CHUNK, Slice(p.offset_bytes, p.run_bytes * scale, p.stride_bytes * scale, p.count)
                )
                for number in range(3)
                for p in PARTS.values()
            ] + wants([2, 0], scale * CHUNK)
            landings = await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))
            assert len(landings) == len(wanted)
            for index, want in enumerate(wanted):
                chunk = bytes(source.held[want.key])
                expected = bytes_of(chunk, want.part) if want.part else chunk
                assert bytes(want.into) == expected
                assert landings[index] == Landing(index, Outcome.LANDED, checksum(expected))
            assert source.lent == 4  # consecutive requests for a chunk share one lease
            read_bytes = sum(want.into.nbytes for want in wanted)
            assert (reader.stats().bytes_read, holder.stats().bytes_served) == (read_bytes, read_bytes)
            assert (reader.stats().chunks_read, holder.stats().chunks_served) == (len(wanted), len(wanted))

    asyncio.run(main())


def test_slice_read_reports_missing_corrupt_and_wrong_size_chunks(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(4, 1000)
        source.held[key(1)][999] ^= 1  # outside the requested slice
        async with two(backend, source) as (holder, reader):
            part = Slice(10, 5, 20, 3)
            beyond = Slice(990, 20)  # fits a 2000-byte chunk, but not the holder's
            wanted = [
                part_of(0, 1000, part),
                part_of(0, 1001, part),
                part_of(0, 2000, beyond),
                part_of(1, 1000, part),
                part_of(1, 1000, Slice(0, 1)),
                part_of(99, 1000, part),
                *wants([2], 1000),
                part_of(3, 1000, part),
            ]
            landings = await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))
            assert outcomes(landings) == {
                0: Outcome.LANDED,
                1: Outcome.WRONG_SIZE,
                2: Outcome.WRONG_SIZE,
                3: Outcome.CORRUPT,
                4: Outcome.CORRUPT,
                5: Outcome.NOT_HELD,
                6: Outcome.LANDED,
                7: Outcome.LANDED,
            }
            assert all(bytes(want.into) == b"\xa5" * want.into.nbytes for want in wanted[1:6])
            assert [landings[index].checksum for index in (3, 4, 5)] == [0, 0, 0]
            assert set(source.suspected) == {key(1)}
            assert (holder.stats().corrupt, reader.stats().corrupt) == (1, 2)

    asyncio.run(main())


def test_holder_is_notified_of_a_corrupt_chunk(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(3, 3 * MIB)
        source.held[key(1)][2 * MIB] ^= 1
        async with two(backend, source) as (holder, reader):
            landings = await collect(reader.read(holder.address, wants(range(3), 3 * MIB), deadline_s=LONG_S))
            assert landings[1].outcome is Outcome.CORRUPT
            await wait_until_async(lambda: source.suspected == [key(1)], LONG_S, "it is told once, and no other is")

    asyncio.run(main())


def test_node_without_a_chunk_source_reports_every_chunk_as_not_held(backend: str) -> None:
    async def main() -> None:
        async with Ends(backend) as ends:
            a, b = await ends.open(), await ends.open(None)
            landings = await collect(a.read(b.address, wants(range(200), 10), deadline_s=LONG_S))
            assert outcomes(landings) == dict.fromkeys(range(200), Outcome.NOT_HELD)

    asyncio.run(main())


def test_exception_in_the_holders_chunk_source_is_logged_and_reported_as_a_miss(
    backend: str, caplog: pytest.LogCaptureFixture
) -> None:
    class Failing(Chunks):
        def lend(self, key: bytes) -> None:
            raise ZeroDivisionError

    async def main() -> None:
        async with two(backend, Failing()) as (holder, reader):
            landings = await collect(reader.read(holder.address, wants([0], 10), deadline_s=LONG_S))
            assert outcomes(landings) == {0: Outcome.NOT_HELD}

    asyncio.run(main())
    assert "ZeroDivisionError" in caplog.text


def test_read_reports_every_chunk_and_calls_the_ended_callback_once(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(20, 300 * KIB)
        async with two(backend, source) as (holder, reader):
            for count in (20, 0):
                wanted, landed, ended = wants(range(count), 300 * KIB), list[Landing](), list[int]()
                cancel = reader.start(
                    holder.address,
                    wanted,
                    lease_s=LONG_S,
                    landed=landed.extend,
                    ended=lambda ended=ended, landed=landed: ended.append(len(landed)),  # type: ignore[misc]
                )
                assert (landed, ended) == ([], []), "nobody is called before it has what cancels"
                await wait_until_async(lambda ended=ended: ended, LONG_S, "the end is told")
                assert sorted(landing.index for landing in landed) == list(range(count))
                assert all(bytes(want.into) == source.held[want.key] for want in wanted)
                cancel()
                for _ in range(20):
                    await asyncio.sleep(0)
                assert ended == [count]

    asyncio.run(main())


def test_cancelled_read_calls_the_ended_callback_and_releases_its_chunks(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(40, MIB)
        async with two(backend, source) as (holder, reader):
            wanted, ended = wants(range(40), MIB), asyncio.Event()
            cancel = reader.start(holder.address, wanted, lease_s=LONG_S, landed=lambda _: None, ended=ended.set)
            cancel()
            cancel()
            await asyncio.wait_for(ended.wait(), LONG_S)
            await wait_until_async(lambda: source.out == 0, LONG_S, "its leases are released")

    asyncio.run(main())


def test_empty_read_ends_at_once(backend: str) -> None:
    async def main() -> None:
        async with two(backend, Chunks()) as (holder, reader):
            assert await collect(reader.read(holder.address, [], deadline_s=LONG_S)) == {}

    asyncio.run(main())


def test_invalid_read_raises_caller_error(backend: str) -> None:
    async def main() -> None:
        errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        async with two(backend, Chunks()) as (holder, reader):
            for wanted in (
                [Want(b"short", memoryview(bytearray(1)))],
                [Want(key(0), memoryview(b"read only"))],
                [Want(key(0), memoryview(bytearray(8))[::2])],
                [Want(key(0), memoryview(bytearray()))],
                wants([0] * (CHAIN_CHUNKS_MAX + 1), 1),
                [Want(key(0), memoryview(bytearray(4)), Slice(0, 5), 100)],
                [part_of(0, 100, Slice(96, 5))],
                [part_of(0, 100, Slice(-1, 5))],
                [part_of(0, 100, Slice(0, 5, 24, 5))],
                [part_of(0, 100, Slice(0, 5, 4, 2))],
                [part_of(0, 100, Slice(0, 0, 4, 2))],
                [part_of(0, 100, Slice(0, 5, 5, 0))],
                [part_of(0, CHUNK_BYTES_MAX + 1, Slice(0, 5))],
                [part_of(0, CHUNK_BYTES_MAX, Slice(0, 1, 1, SLICE_RUNS_MAX + 1))],
                [part_of(0, 5000, Slice(place, 1)) for place in range(SLICES_PER_READ_MAX + 1)],
            ):
                with pytest.raises(CallerError):
                    reader.read(holder.address, wanted, deadline_s=0.0)
                for _ in range(3):  # give any leaked timer the chance to fire
                    await asyncio.sleep(0)
        assert errors == []

    asyncio.run(main())


def test_read_from_an_unresponsive_holder_ends_at_the_deadline(backend: str) -> None:
    async def main() -> None:
        async with Ends(backend) as ends:
            reader, stalled = await ends.open(), await ends.stalled()
            began = time.monotonic()
            assert await collect(reader.read(stalled, wants(range(3), 10), deadline_s=0.1)) == {}
            assert 0.09 < time.monotonic() - began < LONG_S

    asyncio.run(main())


def test_read_from_an_unused_address_ends_without_waiting_for_the_deadline(backend: str) -> None:
    async def main() -> None:
        async with Ends(backend) as ends:
            reader, nobody = await ends.open(), await ends.nobody()
            assert await asyncio.wait_for(collect(reader.read(nobody, wants([0], 10), deadline_s=1000)), LONG_S) == {}
            assert reader.stats().peers_lost == 1

    asyncio.run(main())


def until_cut_off(attempt: Callable[[], Awaitable[bool]]) -> None:
    """Repeat `attempt` until it interrupts a read midway. On a busy machine, the read may finish first."""

    async def main() -> None:
        for _ in range(10):
            if await attempt():
                return
        pytest.fail("each read was complete before it could be cut off")

    asyncio.run(main())


def test_destination_buffers_are_not_written_after_the_read_is_closed(backend: str) -> None:
    async def attempt() -> bool:
        count, size = 24, 2 * MIB
        source = Chunks.filled(count, size)
        async with two(backend, source) as (holder, reader):
            wanted = wants(range(count), size)
            reading = reader.read(holder.address, wanted, deadline_s=LONG_S)
            await reading.__anext__()
            await reading.close()
            after = [bytes(want.into) for want in wanted]
            with pytest.raises(StopAsyncIteration):
                await reading.__anext__()
            await reading.close()
            # Once a later read on the same connections finishes, all data that was in flight has arrived.
            assert len(await collect(reader.read(holder.address, wants([0], size), deadline_s=LONG_S))) == 1
            assert [bytes(want.into) for want in wanted] == after
            cut_off = any(content != source.held[want.key] for content, want in zip(after, wanted, strict=True))
            for want in wanted:
                want.into.release()  # fails if the transport still has the buffer exported
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is released")
        return cut_off

    until_cut_off(attempt)


def test_deadline_keeps_the_chunks_already_received(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(40, 2 * MIB)
        async with two(backend, source) as (holder, reader):
            wanted = wants(range(40), 2 * MIB)
            landings = await collect(reader.read(holder.address, wanted, deadline_s=0.01))
            for index, outcome in outcomes(landings).items():
                assert outcome is Outcome.LANDED
                assert bytes(wanted[index].into) == source.held[key(index)]
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is released")

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize("closing", ["holder", "reader"])
def test_read_ends_when_either_transport_is_closed_mid_transfer(backend: str, closing: str) -> None:
    async def attempt() -> bool:
        source = Chunks.filled(60, 2 * MIB)
        async with two(backend, source) as (holder, reader):
            wanted = wants(range(60), 2 * MIB)
            reading = reader.read(holder.address, wanted, deadline_s=1000)
            landings = await reading.__anext__()
            ends = {"holder": holder, "reader": reader}
            await asyncio.wait_for(ends[closing].close(), LONG_S)
            if closing == "holder":
                assert source.out == 0
            async with asyncio.timeout(LONG_S):
                landings += [landing async for landed in reading for landing in landed]
                await reading.close()
            cut_off = len(landings) < 60
            assert all(bytes(wanted[landing.index].into) == source.held[key(landing.index)] for landing in landings)
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is released")
            if cut_off and closing == "holder":
                assert reader.stats().peers_lost == 1
        return cut_off

    until_cut_off(attempt)


def test_holder_serves_concurrent_readers(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(12, MIB)
        async with Ends(backend) as ends:
            holder = await ends.open(source)
            readers = [await ends.open() for _ in range(3)]
            wanted = [wants(range(12), MIB) for _ in range(6)]
            reads = [
                collect(readers[number % 3].read(holder.address, each, deadline_s=LONG_S))
                for number, each in enumerate(wanted)
            ]
            for landings in await asyncio.gather(*reads):
                assert outcomes(landings) == dict.fromkeys(range(12), Outcome.LANDED)
            assert all(bytes(want.into) == source.held[want.key] for each in wanted for want in each)
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is released")

    asyncio.run(main())


def test_32_concurrent_readers_get_all_chunks_and_calls_succeed(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(4, MIB)
        size = 64 * KIB
        for number in range(4, 20):
            source.add(number, pattern(number, size))
        async with Ends(backend) as ends:
            holder = await ends.open(source)
            reader = await ends.open()
            kinds = [
                wants(range(4), MIB),
                wants(range(4, 20), size),
                [part_of(number, MIB, Slice(0, 8 * KIB, 16 * KIB, 64)) for number in range(4)],
                [*wants([99], 1), *(part_of(number, size, Slice(5, 1000)) for number in range(4, 20))],
            ]
            reads = [
                asyncio.create_task(collect(reader.read(holder.address, kinds[number % 4], deadline_s=LONG_S)))
                for number in range(32)
            ]
            assert await reader.call(holder.address, b"meanwhile", timeout_s=LONG_S) == b"meanwhile"
            for number, landings in enumerate(await asyncio.gather(*reads)):
                assert len(landings) == len(kinds[number % 4])
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is released")

    asyncio.run(main())


def test_node_can_read_chunks_from_its_own_address(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(5, 300 * KIB)
        async with two(backend, source) as (holder, _):
            wanted = wants(range(5), 300 * KIB)
            assert len(await collect(holder.read(holder.address, wanted, deadline_s=LONG_S))) == 5
            assert all(bytes(want.into) == source.held[want.key] for want in wanted)

    asyncio.run(main())


def test_read_on_a_closed_transport_returns_no_chunks(backend: str) -> None:
    async def main() -> None:
        async with two(backend, Chunks()) as (holder, reader):
            await reader.close()
            await reader.close()
            assert await collect(reader.read(holder.address, wants([0], 1), deadline_s=1000)) == {}

    asyncio.run(main())


def test_calls_succeed_during_bulk_transfers(backend: str) -> None:
    async def main() -> None:
        source = Chunks.filled(32, 2 * MIB)
        async with two(backend, source) as (holder, reader):
            reading = reader.read(holder.address, wants(range(32), 2 * MIB), deadline_s=LONG_S)
            read = asyncio.create_task(collect(reading))
            answered = 0
            while not read.done():
                await reader.call(holder.address, b"ping", timeout_s=LONG_S)
                answered += 1
            assert len(read.result()) == 32
            assert answered > 1

    asyncio.run(main())
