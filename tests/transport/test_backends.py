"""Selection of the backend (shared memory, NIXL or TCP) that reads chunks from a peer.

Covers when a peer is asked for its offers (the backends that it supports), fallback after a backend fails, and cleanup.
"""

from __future__ import annotations

import asyncio

import pytest

from kvmesh.base.errors import ProtocolError, SettingsError, UnreachableError
from kvmesh.base.units import KIB, MIB
from kvmesh.transport import backends
from kvmesh.transport import route_table as peers
from kvmesh.transport.backends import OFFER_WAIT_BYTES_MIN, MeshTransport, open_transport
from kvmesh.transport.interface import Outcome, Region
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION
from kvmesh.transport.nixl import nixl_backend as nixl
from kvmesh.transport.onesided import reader as taking
from kvmesh.transport.onesided.holder import LeaseServer
from kvmesh.transport.onesided.messages import OfferRequest, encode_request
from kvmesh.transport.route_table import BACKEND_RETRY_S
from kvmesh.transport.shm import shm_backend as shm
from kvmesh.transport.shm.copies import ShmTransfer
from kvmesh.transport.zmq.transport import open_zmq
from tests.support.ports import free_port
from tests.support.waiting import wait_until_async
from tests.transport.arenas import MappedChunks
from tests.transport.ends import LONG_S, Chunks, collect, echo, key, outcomes, wants
from tests.transport.fake_onesided import FakeBackend
from tests.transport.mesh_transports import SHM, nodes


async def read(reader: MeshTransport, holder: MeshTransport, source: Chunks, *numbers: int) -> None:
    """Read the chunks `numbers`, and assert that all arrive intact."""
    wanted = wants(numbers, [len(source.held[key(number)]) for number in numbers])
    landings = await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))
    assert outcomes(landings) == dict.fromkeys(range(len(numbers)), Outcome.LANDED)
    assert all(bytes(want.into) == source.held[want.key] for want in wanted)


async def settled(reader: MeshTransport, holder: MeshTransport) -> str:
    """Wait for the holder's offer, and return the name of the backend that the reader selects."""
    await reader.routes.wait_for_link(holder.address, LONG_S)
    return reader.backend(holder.address)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Records the first four bytes, which include the message tag, of each request to a `LeaseServer`."""
    seen: list[bytes] = []
    real = LeaseServer.handle

    async def handle(self: LeaseServer, request: bytes) -> bytes:
        seen.append(request[:4])
        return await real(self, request)

    monkeypatch.setattr(LeaseServer, "handle", handle)
    return seen


# --- backend selection -----------------------------------------------------------------------------------------------
def test_small_first_read_uses_tcp_and_later_reads_use_shared_memory() -> None:
    async def main() -> None:
        source = Chunks.filled()
        async with nodes() as opened:
            holder, reader = await opened.two(source)
            assert reader.backend(holder.address) == "zmq"
            await read(reader, holder, source, 0)
            assert reader.stats().bytes_read_shm == 0
            assert await settled(reader, holder) == "shm"
            assert reader.came_by(holder.address) == "zmq"
            await read(reader, holder, source, 1, 2)
            assert reader.came_by(holder.address) == "shm"
            stats = reader.stats()
            assert (stats.bytes_read, stats.chunks_read, stats.bytes_read_shm) == (300, 3, 200)
            assert (holder.stats().bytes_served, holder.stats().chunks_served) == (300, 3)
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


def test_large_first_read_waits_for_shared_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backends, "OFFER_WAIT_S", LONG_S)

    async def main() -> None:
        source = Chunks.filled(2, OFFER_WAIT_BYTES_MIN // 2)
        async with nodes() as opened:
            holder, reader = await opened.two(source)
            await read(reader, holder, source, 0, 1)
            assert reader.stats().bytes_read_shm == OFFER_WAIT_BYTES_MIN
            assert reader.came_by(holder.address) == "shm"
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


def test_large_first_read_uses_tcp_if_backend_negotiation_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        source = Chunks.filled(1, OFFER_WAIT_BYTES_MIN)
        answer = asyncio.Event()
        real = LeaseServer.handle

        async def handle(self: LeaseServer, request: bytes) -> bytes:
            await answer.wait()
            return await real(self, request)

        monkeypatch.setattr(LeaseServer, "handle", handle)
        async with nodes() as opened:
            holder, reader = await opened.two(source)
            await read(reader, holder, source, 0)
            assert (reader.stats().bytes_read_shm, reader.backend(holder.address)) == (0, "zmq")
            answer.set()
            assert await settled(reader, holder) == "shm"

    asyncio.run(main())


def test_concurrent_reads_from_a_peer_share_one_backend_negotiation(asked: list[bytes]) -> None:
    async def main() -> None:
        source = Chunks.filled(8)
        async with nodes() as opened:
            holder, reader = await opened.two(source)
            await asyncio.gather(*(read(reader, holder, source, number) for number in range(8)))
            await settled(reader, holder)
            await asyncio.gather(*(read(reader, holder, source, number) for number in range(8)))
            assert asked.count(encode_request(OfferRequest())) == 1
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


@pytest.mark.parametrize("why", ["reader", "holder", "host", "container", "arena"])
def test_reads_use_tcp_when_shared_memory_is_unavailable(monkeypatch: pytest.MonkeyPatch, why: str) -> None:
    async def main() -> None:
        source = Chunks.filled(1, OFFER_WAIT_BYTES_MIN)
        async with nodes() as opened:
            if why == "arena":
                source.region = None
                holder = await open_transport("127.0.0.1", 0, source, echo, transports=SHM)
            else:
                holder = await opened.open(source, ("zmq",) if why == "holder" else SHM)
            if why == "host":
                monkeypatch.setattr(shm, "boot_id", lambda: "another")
            if why == "container":  # the socket's name does not exist in another network namespace
                monkeypatch.setattr(shm, "_SOCKET", shm._SOCKET | (1 << 20))
            reader = await opened.open(transports=("zmq",) if why == "reader" else SHM)
            await read(reader, holder, source, 0)
            assert await settled(reader, holder) == "zmq"
            await read(reader, holder, source, 0)
            assert (reader.stats().bytes_read_shm, reader.stats().fallbacks) == (0, 0)
            await holder.close()

    asyncio.run(main())


def test_peer_that_does_not_support_backend_negotiation_is_read_over_tcp() -> None:
    async def main() -> None:
        source, calls = Chunks.filled(), 0

        async def handler(_: bytes) -> bytes:
            nonlocal calls
            calls += 1
            raise ProtocolError("a call of an unknown kind")

        holder = await open_zmq("127.0.0.1", 0, source, handler)
        async with nodes() as opened:
            reader = await opened.open()
            wanted = wants(range(4), 100)
            for _ in range(3):
                assert len(await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))) == 4
                await reader.routes.wait_for_link(holder.address, LONG_S)
            assert calls == 1, "not asked again so soon"
        await holder.close()

    asyncio.run(main())


def test_shm_only_transport_does_not_fall_back_to_tcp() -> None:
    async def main() -> None:
        source = Chunks.filled()
        async with nodes() as opened:
            holder, other = await opened.open(source), await opened.open()
            reader = await opened.open(transports=("shm",))
            await read(reader, holder, source, 0, 1)
            assert reader.stats().bytes_read_shm == 200
            assert await collect(reader.read(other.address, wants([0], 100), deadline_s=LONG_S)) == {}
            assert reader.stats().peers_lost == 1
            assert await reader.call(other.address, b"calls go through", timeout_s=LONG_S) == b"calls go through"
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


# --- failures and changing peers -------------------------------------------------------------------------------------
def test_read_falls_back_when_its_backend_fails_midway(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        count, size, batch_bytes = 24, 256 * KIB, MIB
        monkeypatch.setattr(taking, "BATCH_BYTES_MIN", batch_bytes)
        monkeypatch.setattr(taking, "BATCH_BYTES_MAX", batch_bytes)
        source = Chunks.filled(count, size)
        real, moved = ShmTransfer.wait, 0

        async def wait(self: ShmTransfer) -> None:
            nonlocal moved
            moved += 1
            if moved > 2:
                await wait_until_async(
                    lambda: reader.stats().bytes_read_shm == 2 * batch_bytes, LONG_S, "two batches have landed"
                )
                raise UnreachableError("the path is gone")
            await real(self)

        async with nodes() as opened:
            holder, reader = await opened.two(source)
            assert await settled(reader, holder) == "shm"
            monkeypatch.setattr(ShmTransfer, "wait", wait)
            await read(reader, holder, source, *range(count))
            stats = reader.stats()
            assert (stats.bytes_read_shm, stats.bytes_read) == (2 * batch_bytes, 6 * batch_bytes)
            assert stats.fallbacks == 1
            assert await settled(reader, holder) == "zmq"
            monkeypatch.setattr(ShmTransfer, "wait", real)
            later_s = reader.routes._loop.time() + BACKEND_RETRY_S
            monkeypatch.setattr(reader.routes._loop, "time", lambda: later_s)
            assert await settled(reader, holder) == "shm", "after a while it is tried again"
            monkeypatch.undo()
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


def test_shared_memory_is_reconnected_after_holder_restarts_on_the_same_port() -> None:
    async def main() -> None:
        source, other = Chunks.filled(), Chunks()
        other.add(0, bytes(100))
        async with nodes() as opened:
            port = free_port()
            holder, reader = await opened.open(source, port=port), await opened.open()
            assert await settled(reader, holder) == "shm"
            await read(reader, holder, source, 0, 1)
            await holder.close()
            await wait_until_async(lambda: reader.backend(holder.address) == "zmq", LONG_S, "the reader hears of it")
            holder = await opened.open(other, port=port)
            await read(reader, holder, other, 0)
            assert await settled(reader, holder) == "shm"
            await read(reader, holder, other, 0)
            assert reader.stats().bytes_read_shm == 300

    asyncio.run(main())


def test_failed_call_to_a_peer_triggers_backend_renegotiation(asked: list[bytes]) -> None:
    async def main() -> None:
        source = Chunks.filled()
        stuck = asyncio.Event()

        async def handler(_: bytes) -> bytes:
            await stuck.wait()
            return b""

        async with nodes() as opened:
            holder, reader = await opened.open(source, handler=handler), await opened.open()
            assert await settled(reader, holder) == "shm"
            with pytest.raises(UnreachableError):
                await reader.call(holder.address, b"?", timeout_s=0.01)
            await read(reader, holder, source, 0)
            assert reader.stats().bytes_read_shm == 100, "the link is still good: it is only asked again"
            await settled(reader, holder)
            assert asked.count(encode_request(OfferRequest())) == 2
            assert reader.backend(holder.address) == "shm"
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


def test_idle_shared_memory_connection_is_closed_and_reopened_on_demand(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        source = Chunks.filled()
        async with nodes() as opened:
            holder, reader = await opened.two(source)
            await settled(reader, holder)
            reader.routes._sweep()
            assert reader.routes.link(holder.address)[0] is not None, "it was used just now"
            monkeypatch.setattr(peers, "LINK_IDLE_S", 0.0)
            reader.routes._sweeper.cancel()
            reader.routes._sweep()
            monkeypatch.undo()
            assert reader.backend(holder.address) == "shm", "that is what a read would go by"
            await read(reader, holder, source, 0)
            assert reader.stats().bytes_read_shm == 0, "a small read does not wait for the link"
            await settled(reader, holder)
            await read(reader, holder, source, 0)
            assert reader.stats().bytes_read_shm == 100
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")

    asyncio.run(main())


def test_cache_of_negotiated_peer_backends_evicts_the_oldest_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "OFFERS_KEPT_MAX", 2)

    async def main() -> None:
        source = Chunks.filled()
        async with nodes() as opened:
            holders = [await opened.open(source) for _ in range(4)]
            reader = await opened.open()
            for holder in holders:
                assert await settled(reader, holder) == "shm"
            assert [reader.backend(holder.address) for holder in holders] == ["zmq", "zmq", "shm", "shm"]

    asyncio.run(main())


def test_full_route_table_never_evicts_the_new_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new peer is kept even if no other entry can be evicted because all have a query or read in progress."""
    monkeypatch.setattr(peers, "OFFERS_KEPT_MAX", 1)

    async def main() -> None:
        source = Chunks.filled()
        async with nodes() as opened:
            holder, reader = await opened.open(source), await opened.open()
            reader.routes.link("127.0.0.1:1")
            assert await settled(reader, holder) == "shm"

    asyncio.run(main())


# --- nixl ------------------------------------------------------------------------------------------------------------
def test_reads_use_tcp_when_the_nixl_package_is_not_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.transport.nixl.nixl_backend.installed", lambda: None)

    async def main() -> None:
        source = Chunks.filled()
        async with nodes() as opened:
            holder = await opened.open(source, ("nixl", "zmq"))
            reader = await opened.open(source, ("nixl", "zmq"))
            assert await settled(reader, holder) == "zmq"
            await read(reader, holder, source, 0)

    asyncio.run(main())


def test_shared_memory_is_preferred_and_nixl_is_the_second_choice(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        source = Chunks.filled()
        mapped = MappedChunks(source)
        fake = FakeBackend(mapped)

        async def open_nixl(region: Region, host: str, settings: object) -> FakeBackend:
            assert host == "127.0.0.1"
            return fake

        monkeypatch.setattr(nixl, "open_nixl", open_nixl)
        async with nodes() as opened:
            holder = await opened.open(mapped, ("shm", "nixl", "zmq"))
            near = await opened.open(source, ("shm", "nixl", "zmq"))
            far = await opened.open(source, ("nixl", "zmq"))
            assert await settled(near, holder) == "shm"
            assert await settled(far, holder) == "nixl"
            await read(near, holder, source, 0)
            await read(far, holder, source, 0, 1)
            assert (near.stats().bytes_read_shm, near.stats().bytes_read_nixl) == (100, 0)
            assert (far.stats().bytes_read_shm, far.stats().bytes_read_nixl) == (0, 200)
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")
        assert all(remote.closed for remote in fake.remotes)
        mapped.close()

    asyncio.run(main())


# --- opening and closing ---------------------------------------------------------------------------------------------
def test_busy_port_or_unknown_backend_raises_settings_error() -> None:
    async def main() -> None:
        async with nodes() as opened:
            transport = await opened.open()
            with pytest.raises(SettingsError, match="in use"):
                await opened.open(port=int(transport.address.split(":")[1]))
            for wrong in ((), ("rdma",), ("shm", "tcp")):
                with pytest.raises(SettingsError, match="shm, nixl, zmq"):
                    await opened.open(transports=wrong)

    asyncio.run(main())


def test_malformed_lease_requests_are_not_passed_to_the_application_handler() -> None:
    async def main() -> None:
        async def handler(request: bytes) -> bytes:
            raise AssertionError(request)

        async with nodes() as opened:
            node = await opened.open(handler=handler)
            for request in (b"T", b"T\x00", b"T" + bytes([MESH_PROTOCOL_VERSION]) + b"\xc1"):
                with pytest.raises(ProtocolError):
                    await node.call(node.address, request, timeout_s=LONG_S)
            assert node.stats().malformed == 3

    asyncio.run(main())


@pytest.mark.parametrize("closing", ["holder", "reader"])
def test_closing_during_a_read_leaks_nothing(closing: str) -> None:
    async def main() -> None:
        source = Chunks.filled(24, MIB)
        async with nodes() as opened:
            holder, reader = await opened.two(source)
            await settled(reader, holder)
            wanted = wants(range(24), MIB)
            reading = reader.read(holder.address, wanted, deadline_s=1000)
            for first in await reading.__anext__():  # batches may arrive in any order (interface.py)
                assert first.outcome is Outcome.LANDED
                assert bytes(wanted[first.index].into) == source.held[key(first.index)]
            await {"holder": holder, "reader": reader}[closing].close()
            async with asyncio.timeout(LONG_S):
                async for landings in reading:
                    for landing in landings:
                        assert bytes(wanted[landing.index].into) == source.held[key(landing.index)]
                await reading.close()
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")
            for want in wanted:
                want.into.release()

    asyncio.run(main())


def test_close_does_not_hang_on_a_pending_backend_negotiation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        never = asyncio.Event()

        async def handle(self: LeaseServer, request: bytes) -> bytes:
            await never.wait()
            return b""

        monkeypatch.setattr(LeaseServer, "handle", handle)
        source = Chunks.filled(1, 64 * KIB)
        async with nodes() as opened:
            holder, reader = await opened.two(source)
            await read(reader, holder, source, 0)
            await asyncio.wait_for(reader.close(), LONG_S)
            await reader.close()

    asyncio.run(main())
