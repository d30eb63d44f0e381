"""The shared-memory backend: the handshake, access control, cancelled copies, and a crash of either process."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import mmap
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import msgspec
import numpy as np
import pytest

from kvmesh.base import syscalls
from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.base.units import KIB, MIB
from kvmesh.transport.backends import open_transport
from kvmesh.transport.checksum import checksum
from kvmesh.transport.counters import Counters
from kvmesh.transport.hashed_buffer import HashedBuffer, hashed_buffer
from kvmesh.transport.interface import Landing, Outcome, Region
from kvmesh.transport.limits import COPY_ON_LOOP_BYTES_MAX, MESH_PROTOCOL_VERSION
from kvmesh.transport.onesided import reader as taking
from kvmesh.transport.onesided.contract import CopyRun
from kvmesh.transport.shm import shm_backend as shm
from kvmesh.transport.shm.copies import COPY_STEP_BYTES, ShmTransfer, shares
from kvmesh.transport.shm.shm_backend import SHM_PEERS_MAX, Hello, ShmBackend, ShmOffer, ShmRemoteArena, Welcome
from tests.support.waiting import wait_until_async
from tests.transport.arenas import MappedChunks
from tests.transport.ends import LONG_S, Chunks, echo, pattern, wants

INSTANCE, READER = b"i" * 16, b"r" * 16
ARENA_BYTES = 4 * MIB


class Pair:
    """A holder's `ShmBackend` with an arena, and a reader's, in one process."""

    def __init__(self) -> None:
        self.mapped = MappedChunks(Chunks(), ARENA_BYTES)
        self.mapped.arena.view(0, ARENA_BYTES)[:] = pattern(1, ARENA_BYTES)
        self.counters = Counters()
        self.gone: list[bytes] = []
        self.lost: list[ShmRemoteArena] = []
        self.threads = ThreadPoolExecutor(2)
        self.holder = self.end(self.mapped.region)
        self.reader = self.end(None)

    def end(self, region: Region | None) -> ShmBackend:
        return ShmBackend(region, INSTANCE, self.threads, self.counters, self.gone.append, self.lost.append)

    async def remote(self, reader: bytes = READER, **changes: object) -> ShmRemoteArena:
        offer = msgspec.msgpack.decode(self.holder.offer(), type=ShmOffer)
        return await self.reader.open_arena(
            msgspec.msgpack.encode(msgspec.structs.replace(offer, **changes)), "holder:1", reader
        )

    def connect(self) -> socket.socket:
        """Open a raw connection to the holder, without a handshake."""
        stranger = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        stranger.connect(b"\0" + msgspec.msgpack.decode(self.holder.offer(), type=ShmOffer).socket_name)
        return stranger


@contextlib.asynccontextmanager
async def pair() -> AsyncIterator[Pair]:
    made = Pair()
    try:
        yield made
    finally:
        await made.holder.close()
        await made.reader.close()
        made.threads.shutdown()
        made.mapped.close()


def piece(offset: int, size_bytes: int, whole: HashedBuffer | None = None) -> CopyRun:
    return CopyRun(offset, memoryview(bytearray(size_bytes)), whole)


async def closed(stranger: socket.socket) -> bool:
    """Whether the holder closes this connection."""
    stranger.setblocking(False)
    return await asyncio.wait_for(asyncio.get_running_loop().sock_recv(stranger, 1), LONG_S) == b""


# --- copying ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("size_bytes", [1, 1000, COPY_ON_LOOP_BYTES_MAX, COPY_ON_LOOP_BYTES_MAX + 1, 3 * MIB])
def test_byte_ranges_are_copied_from_the_peers_arena_and_checksummed(size_bytes: int) -> None:
    async def main() -> None:
        async with pair() as made:
            remote = await made.remote()
            whole = memoryview(pattern(1, ARENA_BYTES))
            first, second = memoryview(bytearray(size_bytes + 10)), memoryview(bytearray(size_bytes))
            fillings = [hashed_buffer(first), hashed_buffer(second)]
            pieces = [
                CopyRun(5, first[:size_bytes], fillings[0]),
                CopyRun(ARENA_BYTES - 10, first[size_bytes:], fillings[0]),
                CopyRun(MIB, second, fillings[1]),
                piece(0, 3),
            ]
            move = remote.start_transfer(pieces)
            await move.wait()
            await move.wait()
            await move.stop()
            for each in pieces:
                assert each.into == whole[each.remote_offset : each.remote_offset + each.into.nbytes]
            assert [each.digest() for each in fillings] == [checksum(first), checksum(second)]
            await remote.close()

    asyncio.run(main())


def test_splitting_a_copy_across_threads_keeps_each_chunk_on_one_thread() -> None:
    a, b = (hashed_buffer(memoryview(bytearray(30))) for _ in range(2))
    pieces = [piece(0, 10, whole) for whole in (a, a, a, b, None, None, None)]
    cut = list(shares(pieces, 20))
    assert [len(share) for share in cut] == [3, 2, 2]
    assert [each for share in cut for each in share] == pieces


def test_stopped_copy_writes_no_more_bytes() -> None:
    async def main() -> None:
        arena = np.ones(4 * COPY_STEP_BYTES, np.uint8).data
        threads = ThreadPoolExecutor(1)
        gate = threading.Event()
        blocked = threads.submit(gate.wait)
        into = bytearray(len(arena))
        move = ShmTransfer(arena, [CopyRun(0, memoryview(into))], threads)
        assert not move.done
        stopping = asyncio.create_task(move.stop())
        await asyncio.sleep(0)
        assert not stopping.done(), "a thread may still write"
        gate.set()
        await stopping
        assert move.done
        assert not any(into)
        with pytest.raises(UnreachableError):
            await move.wait()
        assert blocked.result()
        threads.shutdown()

    asyncio.run(main())


def test_transfer_wait_can_be_cancelled_and_repeated() -> None:
    async def main() -> None:
        arena = np.ones(2 * COPY_ON_LOOP_BYTES_MAX, np.uint8).data
        threads = ThreadPoolExecutor(1)
        gate = threading.Event()
        threads.submit(gate.wait)
        into = bytearray(len(arena))
        move = ShmTransfer(arena, [CopyRun(0, memoryview(into))], threads)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(move.wait(), 0.001)
        gate.set()
        await move.wait()
        assert all(into)
        threads.shutdown()

    asyncio.run(main())


# --- access control --------------------------------------------------------------------------------------------------
def test_peer_arena_is_mapped_read_only() -> None:
    async def main() -> None:
        async with pair() as made:
            remote = await made.remote()
            assert remote._arena.readonly
            with made.connect() as stranger:
                stranger.send(msgspec.msgpack.encode(Hello(MESH_PROTOCOL_VERSION, INSTANCE, b"s" * 16)))
                stranger.setblocking(False)
                await shm._readable(stranger)
                _, fds, _, _ = socket.recv_fds(stranger, 100, 1)
            with pytest.raises(PermissionError):
                mmap.mmap(fds[0], ARENA_BYTES)
            os.close(fds[0])
            await remote.close()
            await wait_until_async(lambda: sorted(made.gone) == [READER, b"s" * 16], LONG_S, "both are gone")
            assert made.lost == [], "it was not the holder that ended"

    asyncio.run(main())


def test_backend_without_an_arena_does_not_advertise_shared_memory() -> None:
    async def main() -> None:
        async with pair() as made:
            assert made.reader.offer() == b""

    asyncio.run(main())


def test_each_shm_connection_failure_has_its_own_error() -> None:
    async def main() -> None:
        async with pair() as made:
            with pytest.raises(UnreachableError, match="another host"):
                await made.remote(boot_id="another")
            with pytest.raises(UnreachableError, match="refused"):
                await made.remote(socket_name=b"kvmesh-nobody")
            with pytest.raises(UnreachableError, match="with this process"):
                await made.remote(instance=b"j" * 16)
            with pytest.raises(ProtocolError, match="version 99"):
                await made.remote(version=99)
            with pytest.raises(ProtocolError):
                await made.reader.open_arena(b"\xc1", "holder:1", READER)
            first = await made.remote()
            with pytest.raises(UnreachableError, match="with this process"):
                await made.remote()  # this reader id is already connected
            assert made.counters.malformed == 2
            await first.close()

    asyncio.run(main())


def test_reader_and_holder_both_refuse_a_peer_with_a_different_uid(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with pair() as made:
            monkeypatch.setattr(os, "geteuid", lambda: 1_000_000)
            with pytest.raises(UnreachableError, match="another user"):
                await made.remote()
            with made.connect() as stranger:
                assert await closed(stranger)
            assert made.counters.refused >= 1
            assert made.gone == []

    asyncio.run(main())


@pytest.mark.parametrize("noise", [b"\xc1", b"x" * 300, msgspec.msgpack.encode(Welcome(MESH_PROTOCOL_VERSION, 5))])
def test_client_with_a_malformed_hello_is_disconnected(noise: bytes) -> None:
    async def main() -> None:
        async with pair() as made:
            with made.connect() as stranger:
                stranger.send(noise)
                assert await closed(stranger)
            assert made.counters.malformed == 1

    asyncio.run(main())


def test_silent_client_is_disconnected_after_the_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shm, "HANDSHAKE_TIMEOUT_S", 0.02)

    async def main() -> None:
        async with pair() as made:
            with made.connect() as stranger:
                assert await closed(stranger)

    asyncio.run(main())


def test_readers_over_the_peer_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    assert SHM_PEERS_MAX > 2
    monkeypatch.setattr(shm, "SHM_PEERS_MAX", 2)

    async def main() -> None:
        async with pair() as made:
            remotes = [await made.remote(bytes([number]) * 16) for number in range(2)]
            with pytest.raises(UnreachableError):
                await made.remote(b"\x09" * 16)
            await remotes[0].close()
            await wait_until_async(lambda: made.gone, LONG_S, "one is gone")
            remotes[0] = await made.remote(b"\x09" * 16)
            for remote in remotes:
                await remote.close()

    asyncio.run(main())


@pytest.mark.parametrize("how", ["unsealed", "size", "pipe"])
def test_unsealed_memfd_is_rejected(how: str) -> None:
    if how == "pipe":
        fd, other = os.pipe()
        os.close(other)
    else:
        fd = syscalls.memfd_create("test", syscalls.MFD_ALLOW_SEALING)
        os.ftruncate(fd, 4096)
        fcntl.fcntl(fd, syscalls.F_ADD_SEALS, syscalls.F_SEAL_SHRINK if how == "size" else syscalls.F_SEAL_GROW)
    try:
        with pytest.raises(ProtocolError):
            shm._map(fd, 8192 if how == "size" else 4096)
    finally:
        os.close(fd)


# --- disconnects and crashes ------------------------------------------------------------------------------------------
def test_holder_disconnect_stops_copies_and_is_reported() -> None:
    async def main() -> None:
        async with pair() as made:
            gate = threading.Event()
            for _ in range(2):
                made.threads.submit(gate.wait)
            remote = await made.remote()
            move = remote.start_transfer([piece(0, MIB)])
            await made.holder.close()
            await wait_until_async(lambda: made.lost == [remote], LONG_S, "the reader hears of it")
            gate.set()
            with pytest.raises(UnreachableError, match="gone"):
                await move.wait()
            with pytest.raises(UnreachableError, match="gone"):
                remote.start_transfer([piece(0, 1)])
            await remote.close()
            assert made.gone == [READER]

    asyncio.run(main())


def test_transfer_outside_peer_arena_is_refused() -> None:
    async def main() -> None:
        async with pair() as made:
            remote = await made.remote()
            with pytest.raises(UnreachableError, match="outside the peer's shared memory"):
                remote.start_transfer([piece(0, 10), piece(ARENA_BYTES - 9, 10)])
            await remote.close()

    asyncio.run(main())


@contextlib.contextmanager
def process(*arguments: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run shm_peer.py during the block. Yield the process and its first line of output."""
    command = [sys.executable, "-m", "tests.transport.shm_peer", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        try:
            yield child, child.stdout.readline().strip()
        finally:
            child.kill()


@pytest.mark.slow  # starts a process
@pytest.mark.cluster
def test_killed_readers_leases_are_released_without_waiting_for_expiry() -> None:
    async def main() -> None:
        source = Chunks.filled(8, MIB)
        mapped = MappedChunks(source)
        holder = await open_transport("127.0.0.1", 0, mapped, echo, transports=("shm", "zmq"))
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            child, line = await loop.run_in_executor(None, stack.enter_context, process("reader", holder.address))
            assert (line, source.out) == ("leased", 8)
            child.send_signal(signal.SIGKILL)
            await wait_until_async(lambda: source.out == 0, LONG_S, "every lease is back")
            assert holder.stats().expired == 0, "by the end of the connection, not by time"
        await holder.close()
        mapped.close()

    asyncio.run(main())


@pytest.mark.slow  # starts a process
@pytest.mark.cluster
def test_read_ends_when_the_holder_process_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taking, "BATCH_BYTES_MAX", 4 * MIB)

    async def main() -> None:
        reader = await open_transport("127.0.0.1", 0, None, echo, transports=("shm", "zmq"))
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            child, address = await loop.run_in_executor(None, stack.enter_context, process("holder"))
            assert await reader.routes.wait_for_link(address, LONG_S) is not None
            wanted = wants(range(256), 256 * KIB)
            reading = reader.read(address, wanted, deadline_s=1000)
            landings: list[Landing] = []
            while len(landings) < 100:
                landings += await reading.__anext__()
            assert len({landing.index for landing in landings}) == len(landings)
            killed_s = loop.time()
            child.send_signal(signal.SIGKILL)
            landings += [landing async for landed in reading for landing in landed]
            await reading.close()
            assert loop.time() - killed_s < LONG_S
            assert 100 <= len(landings) < 200
            for landing in landings:
                assert landing.outcome is Outcome.LANDED
                assert bytes(wanted[landing.index].into) == pattern(landing.index, 256 * KIB)
            assert reader.stats().peers_lost == 1
            assert reader.backend(address) == "zmq"
        await reader.close()

    asyncio.run(main())
