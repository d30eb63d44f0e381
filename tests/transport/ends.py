"""Shared helpers of the transport tests: a fake chunk store that counts read leases, and a factory of transports."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import zmq

from kvmesh.transport.backends import MeshTransport, open_transport
from kvmesh.transport.checksum import checksum
from kvmesh.transport.interface import CallHandler, Landing, Outcome, Reading, Region, Slice, Transport, Want
from kvmesh.transport.memory import MemoryNetwork
from kvmesh.transport.zmq.transport import open_zmq

BACKENDS = ("memory", "zmq", "lanes", "mesh", "shm")
"""The transport configurations under test. "memory" is the in-process fake, and "lanes" is ZeroMQ with four data
threads per direction. "mesh" and "shm" are an agent's combined shared-memory and ZeroMQ transport, respectively before
and after the peers have mapped each other's memory."""
LONG_S = 20.0
"""A deadline that no test should reach."""


def key(number: int) -> bytes:
    """A distinct chunk key for each number."""
    return number.to_bytes(32, "big")


@dataclass
class CountedLease:
    """A read lease on a test chunk. Releasing it decrements `source.out`, the number of outstanding leases."""

    source: Chunks
    buffer: memoryview
    checksum: int
    out: bool = True
    offset: int = 0

    def release(self) -> None:
        self.source.out -= self.out
        self.source.peak_out = max(self.source.peak_out, self.source.out)
        self.out = False


@dataclass
class Chunks:
    """A fake chunk store for a transport to serve. `out` counts its outstanding read leases, and `lent` counts all
    leases that it has granted."""

    held: dict[bytes, bytearray | memoryview] = field(default_factory=dict)
    sums: dict[bytes, int] = field(default_factory=dict)
    out: int = 0
    lent: int = 0
    peak_out: int = 0
    on_lend: asyncio.Event = field(default_factory=asyncio.Event)
    region: Region | None = None
    suspected: list[bytes] = field(default_factory=list)

    @classmethod
    def filled(cls, count: int = 4, size_bytes: int = 100) -> Chunks:
        source = cls()
        source.fill(count, size_bytes)
        return source

    def add(self, number: int, content: bytes) -> None:
        self.held[key(number)] = bytearray(content)
        self.sums[key(number)] = checksum(content)

    def fill(self, count: int, size_bytes: int) -> None:
        for number in range(count):
            self.add(number, pattern(number, size_bytes))

    def suspect(self, key: bytes) -> None:
        self.suspected.append(key)

    def lend(self, key: bytes) -> CountedLease | None:
        self.on_lend.set()
        if key not in self.held:
            return None
        self.out += 1
        self.lent += 1
        self.peak_out = max(self.peak_out, self.out)
        return CountedLease(self, memoryview(self.held[key]), self.sums[key], offset=self.offset(key))

    def offset(self, key: bytes) -> int:
        return 0


def pattern(number: int, size_bytes: int) -> bytes:
    """Chunk content that varies with the chunk's number and the offset."""
    words = np.arange(-(-size_bytes // 8), dtype=np.uint64) * np.uint64(2 * number + 0x9E3779B97F4A7C15)
    return words.tobytes()[:size_bytes]


def wants(numbers: Sequence[int], sizes: int | Sequence[int]) -> list[Want]:
    """Build a read request (`Want`), with a new destination buffer, for each test chunk in `numbers`."""
    each = [sizes] * len(numbers) if isinstance(sizes, int) else sizes
    return [
        Want(key(number), memoryview(bytearray(b"\xa5" * size))) for number, size in zip(numbers, each, strict=True)
    ]


def part_of(number: int, chunk_bytes: int, part: Slice) -> Want:
    """Build a read request (`Want`), with a new destination buffer, for the slice `part` of the test chunk `number`."""
    return Want(key(number), memoryview(bytearray(b"\xa5" * part.bytes)), part, chunk_bytes)


def bytes_of(chunk: bytes | bytearray | memoryview, part: Slice) -> bytes:
    """Concatenate the strided byte ranges that `part` selects from `chunk`. A slow reference implementation."""
    starts = range(
        part.offset_bytes, part.offset_bytes + part.count * max(part.stride_bytes, 1), part.stride_bytes or 1
    )
    return b"".join(bytes(chunk[start : start + part.run_bytes]) for start in starts[: part.count])


async def collect(reading: Reading) -> dict[int, Landing]:
    """Wait for a multi-chunk read to finish, and close it. Return each chunk's result by its index in the request."""
    landings = {}
    async for landed in reading:
        assert landed
        for landing in landed:
            assert landing.index not in landings
            landings[landing.index] = landing
    await reading.close()
    return landings


def outcomes(landings: dict[int, Landing]) -> dict[int, Outcome]:
    """Extract the status (`Outcome`) from each chunk's read result, keyed by the chunk's index in the request."""
    return {index: landing.outcome for index, landing in landings.items()}


class HangingHandler:
    """An RPC handler that never returns. It sets the event `began` when called, and `ended` when cancelled."""

    def __init__(self) -> None:
        self.began = asyncio.Event()
        self.ended = asyncio.Event()

    async def __call__(self, _: bytes) -> bytes:
        self.began.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.ended.set()
        return b""


async def echo(request: bytes) -> bytes:
    """An RPC handler that returns the request unchanged."""
    return request


class Ends:
    """Opens transports of one backend, including stalled and unreachable peers, and closes them on exit."""

    def __init__(self, backend: str) -> None:
        self.backend = backend
        self.network = MemoryNetwork()
        self._stack = contextlib.AsyncExitStack()
        self._count = 0
        self._meshes: list[tuple[MeshTransport, bool]] = []
        """(transport, whether it serves chunks) for each `MeshTransport` opened so far."""

    async def __aenter__(self) -> Ends:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def open(self, source: Chunks | None = None, handler: CallHandler = echo) -> Transport:
        """Open a transport that serves chunks from `source` and RPCs with `handler`. It is closed when this object's
        ``async with`` block ends."""
        self._count += 1
        transport: Transport
        if self.backend == "memory":
            transport = self.network.open(f"node{self._count}", source, handler)
        elif self.backend in ("zmq", "lanes"):
            transport = await open_zmq("127.0.0.1", 0, source, handler, lanes=4 if self.backend == "lanes" else 1)
        else:
            return await self._open_mesh(source, handler)
        self._stack.push_async_callback(transport.close)
        return transport

    async def _open_mesh(self, source: Chunks | None, handler: CallHandler) -> MeshTransport:
        from tests.transport.arenas import MappedChunks  # avoids a circular import

        mapped = None
        if source is not None:
            mapped = MappedChunks(source)
            self._stack.callback(mapped.close)

        opened = await open_transport("127.0.0.1", 0, mapped, handler, transports=("shm", "zmq"))
        self._stack.push_async_callback(opened.close)

        if self.backend == "shm":
            for other, lends in [*self._meshes, (opened, source is not None)]:
                if lends:
                    await opened.routes.wait_for_link(other.address, LONG_S)
                if source is not None and other is not opened:
                    await other.routes.wait_for_link(opened.address, LONG_S)
        self._meshes.append((opened, source is not None))
        return opened

    async def stalled(self) -> str:
        """Start a peer that accepts connections and requests but never responds, and return its address."""
        if self.backend == "memory":
            transport = await self.open()
            self.network.stall(transport.address.split(":")[0])
            return transport.address
        context = self._stack.enter_context(zmq.Context())
        router = self._stack.enter_context(context.socket(zmq.ROUTER))
        router.linger = 0
        return f"127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}"

    async def nobody(self) -> str:
        """An address where nothing listens."""
        transport = await self.open()
        await transport.close()
        return transport.address


@contextlib.asynccontextmanager
async def two(backend: str, source: Chunks) -> AsyncIterator[tuple[Transport, Transport]]:
    """Yield two transports: the first serves the chunks of `source`, and the second is for reading them. On exit,
    assert that every read lease was released."""
    async with Ends(backend) as ends:
        yield await ends.open(source), await ends.open()
    assert source.out == 0
