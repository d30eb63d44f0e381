"""A fake backend for one-sided (RDMA-style) reads that tests can delay or fail, and a reading and a serving node that
use it on one event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.transport.backends import MeshRead
from kvmesh.transport.counters import Counters
from kvmesh.transport.interface import CancelRead, OnLandings, OnReadEnded, Want
from kvmesh.transport.onesided.contract import CopyRun, OneSidedBackend
from kvmesh.transport.onesided.holder import LeaseServer
from kvmesh.transport.onesided.leases import LeaseReleaser
from kvmesh.transport.onesided.reader import ReadContext
from kvmesh.transport.read_iterator import ReadIterator
from kvmesh.transport.route_table import RouteTable
from tests.transport.arenas import MappedChunks
from tests.transport.ends import Chunks

ADDRESS = "holder:1"


class FakeTransfer:
    """A fake one-sided transfer that copies its data once the backend's `go` event is set. A test can call `write` to
    simulate data that arrives while the transfer is being cancelled."""

    def __init__(self, remote: FakeRemoteArena, pieces: Sequence[CopyRun]) -> None:
        self._remote = remote
        self.pieces = list(pieces)
        self.stopping = asyncio.Event()
        self.stopped = False

    async def wait(self) -> None:
        await self._remote.go.wait()
        if self._remote.fails:
            raise UnreachableError("the fake transfer fails")
        self.write()

    async def stop(self) -> None:
        self.stopping.set()
        await self._remote.let_stop.wait()
        self.stopped = True

    def write(self) -> None:
        """Copy all requested byte ranges from the serving node's memory into the reader's buffers."""
        assert not self.stopped, "it writes to a buffer that is not the reader's any more"
        for piece in self.pieces:
            size_bytes = piece.into.nbytes
            piece.into[:] = self._remote.arena.view(piece.remote_offset, size_bytes)


class FakeRemoteArena:
    """A fake handle to a peer's cache memory (`RemoteArena`). Its transfers wait for the event `go` before they copy,
    and for the event `let_stop` before they finish stopping."""

    hashes = False

    def __init__(self, backend: FakeBackend) -> None:
        self.arena = backend.source.arena
        self.go = backend.go
        self.let_stop = backend.let_stop
        self._backend = backend
        self.transfers: list[FakeTransfer] = []
        self.closed = False

    @property
    def fails(self) -> bool:
        return self._backend.fails

    def start_transfer(self, pieces: Sequence[CopyRun]) -> FakeTransfer:
        if self._backend.refuses:
            raise UnreachableError("the fake transfer does not start")
        self.transfers.append(FakeTransfer(self, pieces))
        return self.transfers[-1]

    async def close(self) -> None:
        self.closed = True


class FakeBackend:
    """A fake backend for one-sided reads. Flags make it fail when it attaches to a peer's memory (`unreachable`), when
    it starts a transfer (`refuses`), or during a transfer (`fails`)."""

    def __init__(self, source: MappedChunks) -> None:
        self.source = source
        self.go = asyncio.Event()
        self.let_stop = asyncio.Event()
        self.go.set()
        self.let_stop.set()
        self.fails = self.refuses = self.unreachable = False
        self.remotes: list[FakeRemoteArena] = []

    @property
    def transfers(self) -> list[FakeTransfer]:
        """All transfers started so far."""
        return [transfer for remote in self.remotes for transfer in remote.transfers]

    def offer(self) -> bytes:
        return b"fake"

    async def open_arena(self, peer_offer: bytes, peer_address: str, reader: bytes) -> FakeRemoteArena:
        if self.unreachable:
            raise UnreachableError("the fake backend reaches nobody")
        self.remotes.append(FakeRemoteArena(self))
        return self.remotes[-1]

    async def close(self) -> None:
        pass


class ReaderAndHolder:
    """Both sides of a one-sided read: a node that serves the chunks of `source` (the holder), and a reader. They use a
    `FakeBackend` in place of each backend named in `backends`, by default "shm"."""

    def __init__(self, source: Chunks, *backends: str) -> None:
        self.source = source
        self.mapped = MappedChunks(source)
        self.counters = Counters()
        self.served = Counters()
        threads = ThreadPoolExecutor(1)
        self.context = ReadContext(threads, self.counters, LeaseReleaser())
        self.fakes = {backend: FakeBackend(self.mapped) for backend in backends or ("shm",)}
        self.ends: dict[str, OneSidedBackend] = {**self.fakes}
        self.calls: list[int] = []
        self.unreachable = self.silent = False
        self.instance = b"i" * 16
        self._start_server()
        self.routes = RouteTable(self.ends, self.call, self.context)
        self._readings: list[ReadIterator] = []
        self.reads: list[MeshRead] = []

    @property
    def fake(self) -> FakeBackend:
        """The fake that replaces the first transport backend named in the constructor."""
        return next(iter(self.fakes.values()))

    def _start_server(self) -> None:
        self.server = LeaseServer(self.mapped, self.instance, self.context.threads, self.served)
        self.server.offer(self.ends)

    def restart(self, instance: bytes = b"j" * 16) -> None:
        """Simulate a restart of the node that serves the chunks, with the new process instance id `instance`."""
        self.server.close()
        self.instance = instance
        self._start_server()

    async def call(self, address: str, request: bytes, timeout_s: float) -> bytes:
        """Pass an RPC from the reader directly to the serving node, and record its message type tag in `calls`."""
        assert address == ADDRESS
        self.calls.append(request[3])
        await asyncio.sleep(0)  # a real call lets other tasks run
        if self.silent:
            await asyncio.sleep(timeout_s)
        if self.unreachable or self.silent:
            raise UnreachableError("the holder does not answer")
        try:
            return await self.server.handle(request)
        except ProtocolError as error:
            raise ProtocolError(f"refused: {error}") from None

    def read(self, wanted: Sequence[Want], deadline_s: float) -> ReadIterator:
        """Start reading the chunks `wanted` over the fake one-sided backends, with no fallback to ZeroMQ."""

        def start(landed: OnLandings, ended: OnReadEnded) -> CancelRead:
            ends_s = asyncio.get_running_loop().time() + deadline_s
            read = MeshRead(ADDRESS, wanted, ends_s, landed, self.routes, None, self.context)
            read.task.add_done_callback(lambda _: ended())
            self.reads.append(read)
            return read.cancel

        self._readings.append(ReadIterator(len(wanted), deadline_s, start))
        return self._readings[-1]

    async def __aenter__(self) -> ReaderAndHolder:
        return self

    async def __aexit__(self, *_: object) -> None:
        for reading in self._readings:
            await reading.close()
        await self.context.releaser.close()
        await self.routes.close()
        self.server.close()
        self.context.threads.shutdown()
        self.mapped.close()
        assert self.source.out == 0
