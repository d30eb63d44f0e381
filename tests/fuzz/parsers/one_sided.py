"""The messages of one-sided reads, through shared memory and NIXL.

lease_requests   the holder leases only what it has, at its true offset, and every loan ends with its reader
lease_replies    a chunk that the reader would copy lies inside the holder's arena
shm_hello        only a reader that names the holder's instance gets the arena's descriptor
shm_welcome      the reader maps only a sealed arena of the advertised size
nixl_offer       an offer that is accepted has its own agent's metadata, and a valid address range
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from kvmesh.base import syscalls
from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.base.units import MIB
from kvmesh.transport.codec import encode
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import HELD
from kvmesh.transport.interface import Slice, Want
from kvmesh.transport.limits import INSTANCE_BYTES, LEASE_S_MAX, MESH_PROTOCOL_VERSION
from kvmesh.transport.nixl.offer import NixlOffer, parse_offer
from kvmesh.transport.onesided import messages
from kvmesh.transport.onesided.holder import LeaseServer
from kvmesh.transport.shm.shm_backend import Hello, ShmBackend, ShmOffer, Welcome, boot_id
from tests.transport.arenas import MappedChunks
from tests.transport.ends import LONG_S, Chunks, part_of, wants

from .choices import Case, Choices
from .values import INTEGERS, typed

INSTANCE = b"i" * INSTANCE_BYTES
READER = b"r" * INSTANCE_BYTES
CHUNKS = 4
CHUNK_BYTES = 64
ARENA_BYTES = 2 * MIB
KNOWN = {
    "version": [MESH_PROTOCOL_VERSION],
    "instance": [INSTANCE],
    "reader": [READER],
    "lease": [0, 1],
    "arena_bytes": [ARENA_BYTES],
}


@contextlib.contextmanager
def open_cases(_folder: Path) -> Iterator[list[Case]]:
    source = MappedChunks(Chunks.filled(CHUNKS, CHUNK_BYTES), ARENA_BYTES)
    with contextlib.closing(source), ThreadPoolExecutor(1) as threads, asyncio.Runner() as loop:

        def on_loop(case: Callable[[Choices], Awaitable[str]]) -> Case:
            return functools.wraps(case)(lambda choices: loop.run(case(choices)))

        ends = Ends(source, threads)
        yield [*map(on_loop, (ends.lease_requests, ends.shm_hello, ends.shm_welcome)), lease_replies, nixl_offer]


class Ends:
    """The cases that need a holder's arena, or an event loop."""

    def __init__(self, source: MappedChunks, threads: ThreadPoolExecutor) -> None:
        self._source = source
        self._threads = threads

    async def lease_requests(self, choices: Choices) -> str:
        server = LeaseServer(self._source, INSTANCE, self._threads, Counters())
        readers = set()
        outcome = "refused"

        with contextlib.closing(server):
            for data in choices.some(lambda: _lease_call(choices), fewest=1):
                with contextlib.suppress(ProtocolError):
                    request = messages.decode_request(data)
                    readers.add(getattr(request, "reader", READER))
                    answer = await server.handle(data)
                    if isinstance(request, messages.LeaseRequest):
                        self._check_lease(request, messages.decode_answer(messages.LeaseReply, answer))
                        outcome = "leased"

            for reader in readers:
                server.reader_gone(reader)
            assert self._source.behind.out == 0, "a loan outlives its reader"
        return outcome

    def _check_lease(self, request: messages.LeaseRequest, reply: messages.LeaseReply) -> None:
        wanted = messages.batch_of(request).wanted
        for index, (state, _, offset) in enumerate(messages.ITEM.iter_unpack(reply.items)):
            key, chunk_bytes, _ = wanted[index]
            if state == HELD:
                assert self._source.arena.view(offset, chunk_bytes) == self._source.behind.held[key]

    async def shm_hello(self, choices: Choices) -> str:
        hello = choices.maybe_damaged(msgspec.msgpack.encode(typed(choices, Hello, KNOWN)), 2) or b"\0"

        async with self._shm_backend() as holder:
            offer = msgspec.msgpack.decode(holder.offer(), type=ShmOffer)
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as reader:
                reader.settimeout(LONG_S)
                reader.connect(b"\0" + offer.socket_name)
                reader.send(hello)
                _, fds, _, _ = await self._in_thread(socket.recv_fds, reader, 256, 1)

        if not fds:
            return "refused"
        os.close(fds[0])
        assert msgspec.msgpack.decode(hello, type=Hello).instance == INSTANCE, "a stranger got the arena"
        return "welcomed"

    async def shm_welcome(self, choices: Choices) -> str:
        welcome = choices.maybe_damaged(msgspec.msgpack.encode(typed(choices, Welcome, KNOWN)), 3)
        unsealed_fd = syscalls.memfd_create("unsealed")
        os.ftruncate(unsealed_fd, ARENA_BYTES)
        fds = choices.of(([self._source.region.fd], [unsealed_fd], []))

        try:
            is_mapped = await self._is_mapped(welcome, fds)
        finally:
            os.close(unsealed_fd)
        if not is_mapped:
            return "refused"

        assert fds == [self._source.region.fd], "memory that can shrink was mapped"
        assert msgspec.msgpack.decode(welcome, type=Welcome).arena_bytes == ARENA_BYTES
        return "mapped"

    async def _is_mapped(self, welcome: bytes, fds: list[int]) -> bool:
        """Whether a reader maps the arena of a holder that responds to its `Hello` with `welcome` and `fds`."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
            listening.settimeout(LONG_S)
            listening.bind("")  # a free abstract name
            listening.listen()
            offer = ShmOffer(MESH_PROTOCOL_VERSION, boot_id(), listening.getsockname()[1:], INSTANCE)

            async with self._shm_backend() as reader:
                opening = asyncio.create_task(reader.open_arena(msgspec.msgpack.encode(offer), "holder:1", READER))
                connection, _ = await self._in_thread(listening.accept)
                with connection:
                    socket.send_fds(connection, [welcome], fds)
                    try:
                        arena = await opening
                    except (ProtocolError, UnreachableError):
                        return False
                    await arena.close()
                    return True

    @contextlib.asynccontextmanager
    async def _shm_backend(self) -> AsyncIterator[ShmBackend]:
        backend = ShmBackend(self._source.region, INSTANCE, self._threads, Counters(), lambda _: None, lambda _: None)
        try:
            yield backend
        finally:
            await backend.close()

    def _in_thread(self, function: Callable, *arguments: object) -> Awaitable:
        return asyncio.get_running_loop().run_in_executor(self._threads, function, *arguments)


def lease_replies(choices: Choices) -> str:
    wanted = choices.some(lambda: _want(choices), fewest=1)
    last_offset = ARENA_BYTES - CHUNK_BYTES
    offsets = [last_offset, last_offset + 1, *(number for number in INTEGERS if number >= 0)]
    items = [messages.LeasedChunk(choices.of((HELD, HELD, 1, 3, 4)), 0, choices.of(offsets)) for _ in wanted]
    reply = typed(choices, messages.Answer, KNOWN) if choices.one_in(8) else None
    data = encode(reply or messages.LeaseReply(messages.pack_items(items)))

    try:
        reply = messages.decode_answer(messages.LeaseReply, choices.maybe_damaged(data, 3))
        items = messages.unpack_items(reply.items, wanted, ARENA_BYTES)
    except ProtocolError:
        return "refused"

    assert len(items) == len(wanted)
    assert all(item.offset <= last_offset for item in items if item.state == HELD), "a chunk is outside the arena"
    return "accepted"


def nixl_offer(choices: Choices) -> str:
    def metadata_of(agent: str) -> bytes:
        return b"nixlSerDes|Agent" + len(agent).to_bytes(8, "little") + agent.encode() + b"|Conns"

    known = {"agent": ["ab", "cd"], "metadata": [metadata_of("ab")], "base": [4096, 2**64 - 1]}
    data = msgspec.msgpack.encode(typed(choices, NixlOffer, known))
    try:
        offer = parse_offer(choices.maybe_damaged(data, 3))
    except ProtocolError:
        return "refused"

    assert offer.metadata.startswith(metadata_of(offer.agent)), "the metadata is of another agent"
    assert 0 <= offer.base < offer.base + offer.size_bytes <= 2**64
    return "accepted"


def _want(choices: Choices) -> Want:
    number = choices.below(CHUNKS + 1)  # the last one is not held
    if choices.one_in(3):
        return part_of(number, CHUNK_BYTES, Slice(choices.below(8), 4, 8, 1 + choices.below(7)))
    return wants([number], CHUNK_BYTES)[0]


def _lease_call(choices: Choices) -> bytes:
    if choices.one_in(2):
        request = typed(choices, messages.Request, KNOWN)
    else:
        wanted = choices.some(lambda: _want(choices), fewest=1)
        request = messages.lease_request(INSTANCE, READER, choices.below(2), LEASE_S_MAX, wanted)
    return messages.CALL_PREFIX + choices.maybe_damaged(encode(request), 3)
