"""Runs a `ReadScheduler`, which serves peers' chunk reads over ZeroMQ, on a fake socket that records its messages."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from kvmesh.base.units import MIB
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import Bulk, ReadRequest, decode_at_holder, decode_at_reader, encode_read
from kvmesh.transport.interface import Want
from kvmesh.transport.zmq.read_scheduler import ReadScheduler
from kvmesh.transport.zmq.zmtp import PARTS_PER_MESSAGE_MAX, Buffer
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, wants


@dataclass
class Wire:
    """A fake socket that records the messages that a `ReadScheduler` sends and the read requests that it abandons. If
    `fails` is set to an exception type, `send` raises it."""

    sent: list[tuple[bytes, Bulk]] = field(default_factory=list)
    kept: list[Sequence[Buffer]] = field(default_factory=list)
    dropped: list[tuple[bytes, int, str]] = field(default_factory=list)
    fails: type[Exception] | None = None

    def send(self, reader: bytes, parts: Sequence[Buffer], flow: int, had_bytes: int) -> None:
        if self.fails:
            raise self.fails
        message = decode_at_reader(parts[0])
        assert isinstance(message, Bulk)
        assert message.id == flow
        assert len(parts) <= 1 + PARTS_PER_MESSAGE_MAX
        assert sum(map(len, parts[1:])) == sum(item.bytes for item in message.items)
        self.sent.append((reader, message))
        self.kept.append(parts)

    def drop(self, reader: bytes, read_id: int, why: str) -> None:
        self.dropped.append((reader, read_id, why))


async def settled(turns: int = 50) -> None:
    """Run `turns` event loop iterations, so that the `ReadScheduler` sends all data that flow control allows."""
    for _ in range(turns):
        await asyncio.sleep(0)


async def sent_all(scheduler: ReadScheduler) -> None:
    """Wait until `scheduler` has no read requests left to serve."""
    await wait_until_async(lambda: not scheduler.readers, LONG_S, "all is sent")


def run(test: Callable[[ReadScheduler, Wire, Chunks, Counters], Awaitable[None]], chunks: Chunks | None = None) -> None:
    async def main() -> None:
        wire, source, counters = Wire(), chunks or Chunks(), Counters()
        with ThreadPoolExecutor(1) as threads:
            scheduler = ReadScheduler(source, wire.send, threads, counters, wire.drop)
            await test(scheduler, wire, source, counters)
            scheduler.close()
        wire.kept.clear()
        async with asyncio.timeout(LONG_S):
            await scheduler.loans.all_back()
        assert (source.out, scheduler.readers) == (0, [])

    asyncio.run(main())


def read(
    scheduler: ReadScheduler,
    reader: bytes,
    id_: int,
    numbers: Sequence[int],
    size: int,
    window: int = MIB,
    lease_s: float = LONG_S,
) -> str | None:
    return ask(scheduler, reader, id_, wants(numbers, size), window, lease_s)


def ask(
    scheduler: ReadScheduler,
    reader: bytes,
    id_: int,
    wanted: Sequence[Want],
    window: int = MIB,
    lease_s: float = LONG_S,
    node: bytes = b"",
) -> str | None:
    message, payload = decode_at_holder(encode_read(id_, window, lease_s, wanted))
    assert isinstance(message, ReadRequest)
    return scheduler.open(reader, message, payload, node)


def payload_of(wire: Wire) -> bytes:
    return b"".join(bytes(part) for parts in wire.kept for part in parts[1:])


def sent_bytes(wire: Wire, reader: bytes) -> int:
    return sum(item.bytes for name, message in wire.sent for item in message.items if name == reader)
