"""Leases for one-sided reads, in which a reader copies from the holder's memory: the table, messages and server."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvmesh.base.errors import ProtocolError
from kvmesh.base.units import MIB
from kvmesh.transport.backends import open_transport
from kvmesh.transport.checksum import checksum, mask_checksum
from kvmesh.transport.codec import encode
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import CORRUPT_AT_HOLDER, HELD, NOT_HELD, WRONG_SIZE, encode_read
from kvmesh.transport.interface import Outcome, Slice, Want
from kvmesh.transport.limits import (
    COPY_THREADS,
    LEASE_CHUNKS_MAX,
    LEASE_RUNS_MAX,
    LEASE_S_MAX,
    LEASES_PER_READER_MAX,
    MESH_PROTOCOL_VERSION,
)
from kvmesh.transport.onesided import holder as lending_serve
from kvmesh.transport.onesided import leases as lending
from kvmesh.transport.onesided.holder import LeaseServer
from kvmesh.transport.onesided.leases import Lease, LeaseTable
from kvmesh.transport.onesided.messages import (
    Acknowledgement,
    LeasedChunk,
    LeaseReply,
    LeaseRequest,
    OfferRequest,
    Offers,
    ReleasedLease,
    ReleaseRequest,
    RenewRequest,
    Request,
    decode_answer,
    decode_request,
    encode_request,
    lease_request,
    pack_items,
    unpack_items,
)
from tests.support.waiting import wait_until_async
from tests.transport.arenas import MappedChunks
from tests.transport.ends import LONG_S, Chunks, collect, echo, key, outcomes, pattern

A, B = b"a" * 16, b"b" * 16
"""The ids of two readers."""
HOLDER = b"h" * 16


def listed(*numbers: int, size_bytes: int = 100) -> list[lending.WantedEntry]:
    return [(key(number), size_bytes, None) for number in numbers]


def lent(table: LeaseTable, reader: bytes, number: int, *numbers: int, lease_s: float = 5.0, now: float = 0.0) -> Lease:
    lease = table.lease(reader, number, listed(*numbers), lease_s, now)
    assert isinstance(lease, Lease), lease
    return lease


# --- the table -------------------------------------------------------------------------------------------------------
def test_releasing_a_lease_frees_its_chunks_and_is_idempotent() -> None:
    source = Chunks.filled()
    table = LeaseTable(source)
    lease = lent(table, A, 1, 0, 1, 2)
    assert [item.state for item in lease.items] == [HELD] * 3
    assert [item.checksum for item in lease.items] == [source.sums[key(number)] for number in range(3)]
    assert (source.out, len(table._leases), lease.live) == (3, 1, True)
    assert table.release(A, 1)
    assert (source.out, len(table._leases), lease.live) == (0, 0, False)
    assert not table.release(A, 1)
    assert lent(table, A, 1, 0)  # the lease id can be reused
    table.clear()
    assert source.out == 0


def test_missing_or_wrong_size_chunks_are_reported_not_leased() -> None:
    source = Chunks.filled()
    table = LeaseTable(source)
    lease = table.lease(A, 1, [(key(99), 100, None), (key(0), 101, None), (key(1), 100, None)], 5.0, 0.0)
    assert isinstance(lease, Lease)
    assert [item.state for item in lease.items] == [NOT_HELD, WRONG_SIZE, HELD]
    assert lease.items[1].checksum == source.sums[key(0)]
    assert source.out == 1
    table.release(A, 1)
    assert source.out == 0


def test_consecutive_slices_of_one_chunk_borrow_the_chunk_only_once() -> None:
    source = Chunks.filled()
    table = LeaseTable(source)
    parts = [(key(0), 100, Slice(at, 10)) for at in (0, 20, 40)]
    lease = table.lease(A, 1, [*parts, (key(1), 100, Slice(0, 1)), (key(1), 99, Slice(0, 1))], 5.0, 0.0)
    assert isinstance(lease, Lease)
    assert [item.state for item in lease.items] == [HELD] * 4 + [WRONG_SIZE]
    assert (source.lent, source.out) == (3, 2)
    assert lease.bytes == 200
    table.release(A, 1)
    assert source.out == 0


def test_lease_expires_unless_renewed() -> None:
    source = Chunks.filled()
    table = LeaseTable(source)
    lent(table, A, 1, 0, lease_s=2.0, now=100.0)
    lent(table, B, 1, 1, lease_s=3.0, now=100.0)
    assert table.next_end_s == 102.0
    assert table.renew(A, 1, 2.0, 101.9)
    assert table.next_end_s == 103.0
    assert table.expire(102.9) == 0
    assert table.expire(103.0) == 1
    assert source.out == 1
    assert not table.renew(B, 1, 2.0, 103.0)
    assert not table.renew(A, 1, 2.0, 200.0), "its time was over before it was asked for again"
    assert source.out == 0
    assert table.next_end_s is None


def test_dropping_a_reader_ends_only_its_leases() -> None:
    source = Chunks.filled()
    table = LeaseTable(source)
    for number in range(3):
        lent(table, A, number, number)
    lent(table, B, 0, 3)
    table.drop(A)
    table.drop(A)
    assert (source.out, len(table._leases)) == (1, 1)
    table.clear()
    assert source.out == 0


def test_lease_count_is_limited_per_reader() -> None:
    source = Chunks.filled()
    table = LeaseTable(source)
    for number in range(LEASES_PER_READER_MAX):
        lent(table, A, number, 0)
    assert table.lease(A, 1, listed(0), 5.0, 0.0) == "this reader has a lease of that number already"
    table.release(A, 1)
    lent(table, A, 1000, 0)
    assert table.lease(A, 1001, listed(0), 5.0, 0.0) == "too many leases at once"
    lent(table, B, 0, 0)
    table.clear()
    assert source.out == 0


@pytest.mark.parametrize(
    ("bound", "value", "says"),
    [
        ("LEASES_MAX", 2, "too many leases at once"),
        ("LEASED_CHUNKS_MAX", 7, "too many chunks are lent"),
        ("LEASED_BYTES_PER_READER_MAX", 799, "too many bytes are lent to this reader"),
    ],
)
def test_request_over_a_global_limit_leases_nothing(
    monkeypatch: pytest.MonkeyPatch, bound: str, value: int, says: str
) -> None:
    monkeypatch.setattr(lending, bound, value)
    source = Chunks.filled()
    table = LeaseTable(source)
    lent(table, A, 1, 0, 1, 2)
    lent(table, A, 2, 3)
    assert table.lease(A, 3, listed(0, 1, 2, 3), 5.0, 0.0) == says
    assert (source.out, len(table._leases[A])) == (4, 2)
    table.release(A, 1)
    lent(table, A, 3, 0, 1, 2)
    table.drop(A)
    assert source.out == 0


# --- messages --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "message",
    [
        OfferRequest(),
        LeaseRequest(HOLDER, A, b"header", b"wanted"),
        RenewRequest(A, 7, LEASE_S_MAX),
        ReleaseRequest(A, [ReleasedLease(7, []), ReleasedLease(8, [0, 5])]),
    ],
)
def test_lease_requests_round_trip(message: Request) -> None:
    data = encode_request(message)
    assert data[:1] == b"T"
    assert decode_request(data) == message


def test_lease_responses_round_trip() -> None:
    for answer in (
        Offers(HOLDER, 10, {"shm": b"x"}),
        LeaseReply(pack_items([LeasedChunk(HELD, 5, 0)])),
        Acknowledgement(False),
    ):
        assert decode_answer(type(answer), encode(answer)) == answer
    with pytest.raises(ProtocolError):
        decode_answer(LeaseReply, encode(Acknowledgement(True)))


@pytest.mark.parametrize(
    "message",
    [
        RenewRequest(A, -1, 1.0),
        RenewRequest(A, 1, 0.0),
        RenewRequest(A, 1, LEASE_S_MAX + 1),
        RenewRequest(A[:5], 1, 1.0),
        ReleaseRequest(A, []),
        ReleaseRequest(A, [ReleasedLease(1, [])] * (LEASES_PER_READER_MAX + 1)),
        ReleaseRequest(A, [ReleasedLease(1, [0] * (LEASE_CHUNKS_MAX + 1))]),
        Acknowledgement(True),
    ],
)
def test_lease_request_with_out_of_range_fields_is_rejected(message: Request) -> None:
    with pytest.raises(ProtocolError, match="malformed lease message"):
        decode_request(encode_request(message))


def test_version_mismatch_error_names_the_version() -> None:
    data = b"T" + bytes([MESH_PROTOCOL_VERSION + 1]) + encode_request(OfferRequest())[2:]
    with pytest.raises(ProtocolError, match=f"version {MESH_PROTOCOL_VERSION + 1}"):
        decode_request(data)
    with pytest.raises(ProtocolError, match="has 0 bytes"):
        decode_request(b"T")


@given(st.binary(max_size=200))
@settings(deadline=None)
def test_random_bytes_raise_only_protocol_error(noise: bytes) -> None:
    for prefix in (b"T", b"T" + bytes([MESH_PROTOCOL_VERSION])):
        try:
            decode_request(prefix + noise)
        except ProtocolError:
            continue


def test_leased_chunk_outside_arena_is_rejected() -> None:
    wanted = [Want(key(0), memoryview(bytearray(10))), Want(key(1), memoryview(bytearray(4)), Slice(0, 4), 20)]
    good = [LeasedChunk(HELD, 1, 90), LeasedChunk(HELD, 1, 80)]
    assert unpack_items(pack_items(good), wanted, 100) == good
    for items in (
        [LeasedChunk(HELD, 1, 91), good[1]],
        [good[0], LeasedChunk(HELD, 1, 81)],
        [LeasedChunk(4, 1, 0), good[1]],
    ):
        with pytest.raises(ProtocolError):
            unpack_items(pack_items(items), wanted, 100)
    with pytest.raises(ProtocolError):
        unpack_items(pack_items(good[:1]), wanted, 100)
    assert unpack_items(pack_items([LeasedChunk(NOT_HELD, 0, 1 << 60)] * 2), wanted, 100)


# --- the server ------------------------------------------------------------------------------------------------------
class Served:
    """A `LeaseServer` for `source`, with methods that send it a reader's requests."""

    def __init__(self, source: Chunks) -> None:
        self.counters = Counters()
        self.source = source
        self.threads = ThreadPoolExecutor(1)
        self.server = LeaseServer(source, HOLDER, self.threads, self.counters)

    async def __aenter__(self) -> Served:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()
        self.threads.shutdown()
        assert self.source.out == 0

    async def lend(self, wants: list[Want], number: int = 1, lease_s: float = 5.0) -> list[LeasedChunk]:
        answer = await self.server.handle(encode_request(lease_request(HOLDER, A, number, lease_s, wants)))
        return unpack_items(decode_answer(LeaseReply, answer).items, wants, 1 << 40)

    async def give_back(self, number: int, *corrupt: int) -> bool:
        request = ReleaseRequest(A, [ReleasedLease(number, list(corrupt))])
        return decode_answer(Acknowledgement, await self.server.handle(encode_request(request))).known


def wants(*numbers: int, size_bytes: int = 100) -> list[Want]:
    return [Want(key(number), memoryview(bytearray(size_bytes))) for number in numbers]


def part(number: int, of: Slice, whole_bytes: int = 100) -> Want:
    return Want(key(number), memoryview(bytearray(of.bytes)), of, whole_bytes)


def test_leased_slice_has_its_own_checksum() -> None:
    async def main() -> None:
        source = Chunks.filled()
        strided = Slice(5, 3, 10, 9)
        async with Served(source) as served:
            items = await served.lend([part(0, Slice(10, 50)), part(0, strided), part(1, Slice(0, 100)), *wants(2)])
            content = pattern(0, 100)
            runs = b"".join(content[at : at + 3] for at in range(5, 95, 10))
            assert [item.checksum for item in items] == [
                mask_checksum(checksum(content[10:60]), key(0), Slice(10, 50)),
                mask_checksum(checksum(runs), key(0), strided),
                mask_checksum(source.sums[key(1)], key(1), Slice(0, 100)),
                mask_checksum(source.sums[key(2)], key(2), None),
            ]
            assert (served.counters.chunks_served, served.counters.bytes_served) == (4, 50 + 27 + 100 + 100)
            assert source.lent == 3

    asyncio.run(main())


def test_slice_of_a_corrupt_chunk_is_refused_and_reported() -> None:
    async def main() -> None:
        source = Chunks.filled()
        source.held[key(1)][99] ^= 1  # outside the requested slice
        async with Served(source) as served:
            items = await served.lend([part(0, Slice(0, 10)), part(1, Slice(0, 10)), part(1, Slice(20, 10))])
            assert [item.state for item in items] == [HELD, CORRUPT_AT_HOLDER, CORRUPT_AT_HOLDER]
            assert source.suspected == [key(1)]
            assert served.counters.corrupt == 1

    asyncio.run(main())


def test_corruption_reported_on_release_is_accepted_only_for_a_live_lease() -> None:
    async def main() -> None:
        async with Served(Chunks.filled()) as served:
            await served.lend(wants(0, 1, 2))
            assert await served.give_back(1, 2, 900)
            assert served.source.suspected == [key(2)]
            assert not await served.give_back(1, 1)
            assert served.source.suspected == [key(2)], "the lease had ended: other bytes may stand there"

    asyncio.run(main())


def test_timer_expires_an_unreleased_lease() -> None:
    async def main() -> None:
        async with Served(Chunks.filled()) as served:
            await served.lend(wants(0), 1, lease_s=0.02)
            await served.lend(wants(1), 2, lease_s=5.0)
            await wait_until_async(lambda: served.source.out == 1, LONG_S, "the short lease is over")
            assert served.counters.expired == 1
            await served.lend(wants(0), 1, lease_s=0.02)
            await wait_until_async(lambda: served.counters.expired == 2, LONG_S, "the next one is over as well")

    asyncio.run(main())


def test_misaddressed_or_malformed_lease_request_is_refused() -> None:
    async def main() -> None:
        many = Slice(0, 1, 2, LEASE_RUNS_MAX + 1)
        async with Served(Chunks.filled()) as served:
            other = lease_request(os.urandom(16), A, 1, 1.0, wants(0))
            with pytest.raises(ProtocolError, match="another process"):
                await served.server.handle(encode_request(other))
            for wrong in (
                LeaseRequest(HOLDER, A, b"", b""),
                LeaseRequest(HOLDER, A, *encode_read(1, 1 << 20, LEASE_S_MAX + 1, wants(0))),
                LeaseRequest(HOLDER, A, *encode_read(1 << 63, 1 << 20, 1.0, wants(0))),
                lease_request(HOLDER, A, 1, 1.0, wants(*[0] * (LEASE_CHUNKS_MAX + 1))),
                lease_request(HOLDER, A, 1, 1.0, [part(0, many, many.end)]),
            ):
                with pytest.raises(ProtocolError):
                    await served.server.handle(encode_request(wrong))
            with pytest.raises(ProtocolError):
                await served.server.handle(b"T" + msgspec.msgpack.encode([1, 2, 3]))
            assert served.counters.malformed == 6
            assert served.source.lent == 0
            served.server.close()
            with pytest.raises(ProtocolError, match="closing"):
                await served.server.handle(encode_request(OfferRequest()))

    asyncio.run(main())


def test_call_cancelled_during_verification_releases_its_lease() -> None:
    async def main() -> None:
        async with Served(Chunks.filled()) as served:
            held = asyncio.Event()
            loop = asyncio.get_running_loop()
            blocked = served.threads.submit(lambda: asyncio.run_coroutine_threadsafe(held.wait(), loop).result())
            lending_call = asyncio.create_task(served.lend([part(0, Slice(0, 10))]))
            await wait_until_async(lambda: served.source.out == 1, LONG_S, "it is lent")
            lending_call.cancel()
            await asyncio.wait([lending_call])
            assert served.source.out == 0
            held.set()
            await asyncio.wrap_future(blocked)

    asyncio.run(main())


def test_lease_that_ends_during_verification_is_refused() -> None:
    async def main() -> None:
        async with Served(Chunks.filled()) as served:
            held = asyncio.Event()
            loop = asyncio.get_running_loop()
            blocked = served.threads.submit(lambda: asyncio.run_coroutine_threadsafe(held.wait(), loop).result())
            lending_call = asyncio.create_task(served.lend([part(0, Slice(0, 10))]))
            await wait_until_async(lambda: served.source.out == 1, LONG_S, "it is lent")
            served.server.reader_gone(A)
            served.source.held[key(0)][0] ^= 1  # as if evicted and overwritten
            held.set()
            with pytest.raises(ProtocolError, match="the lease ended"):
                await lending_call
            await asyncio.wrap_future(blocked)
            assert served.source.suspected == []

    asyncio.run(main())


def test_own_reads_are_not_blocked_by_checksum_verification_for_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Peers can request any amount of checksum verification. It must not delay this node's own copies, or the end
    of a read, which waits for those copies."""
    begun, go_on = threading.Semaphore(0), threading.Event()

    def slow(*_: object) -> list[LeasedChunk]:
        begun.release()
        go_on.wait(LONG_S)
        return []

    async def main() -> None:
        monkeypatch.setattr(lending_serve, "_with_parts", slow)
        source = Chunks.filled(2, MIB)
        async with contextlib.AsyncExitStack() as stack:
            ends = []
            for _ in range(2):
                mapped = MappedChunks(source)
                stack.callback(mapped.close)
                ends.append(await open_transport("127.0.0.1", 0, mapped, echo, transports=("shm",)))
                stack.push_async_callback(ends[-1].close)
            stack.callback(go_on.set)
            node, peer = ends
            for _ in range(COPY_THREADS):
                ask = peer.read(node.address, [part(0, Slice(0, 100), MIB)], deadline_s=1000)
                stack.push_async_callback(ask.close)
                await asyncio.to_thread(begun.acquire, timeout=LONG_S)
            landings = await collect(node.read(peer.address, wants(1, size_bytes=MIB), deadline_s=LONG_S / 4))
            assert outcomes(landings) == {0: Outcome.LANDED}

    asyncio.run(main())
