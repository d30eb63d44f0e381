"""Copies chunks from a holder's arena: lease, copy, verify, release, batch by batch.

    wants ──▶ batches of 2, 8, 32, 64, 64… MiB, in order, a few in flight:
              LeaseRequest (call) ──▶ RemoteArena.start_transfer ──▶ checksums ──▶ landings
                                                └──▶ ReleaseRequest (call), in any case

A chunk is delivered only if its bytes match the checksum that came with the lease. If they do not, and the lease is
still valid, the outcome is CORRUPT and the holder is notified. If the lease may have expired, the bytes may belong to
another chunk, so no result is reported for it. A lease is renewed while its batch is being copied.

`read_one_sided` returns when no buffer can be written any more, however it ends: by success, failure or cancellation.
It does not choose the backend (backends.py). Runs on the event loop. The copy threads or the remote arena compute the
hashes.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Any, Final

from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.base.units import KIB, MIB
from kvmesh.transport.checksum import mask_checksum
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import HELD, OUTCOMES
from kvmesh.transport.hashed_buffer import HashedBuffer, hashed_buffer
from kvmesh.transport.interface import Landing, Outcome, Want
from kvmesh.transport.limits import (
    CALL_TIMEOUT_S,
    COPY_ON_LOOP_BYTES_MAX,
    LEASE_CHUNKS_MAX,
    LEASE_RUNS_MAX,
    LEASE_S_MAX,
)
from kvmesh.transport.onesided.contract import CopyRun, RemoteArena, Transfer
from kvmesh.transport.onesided.leases import HolderCall, LeaseReleaser
from kvmesh.transport.onesided.messages import (
    Acknowledgement,
    LeasedChunk,
    LeaseReply,
    ReleasedLease,
    RenewRequest,
    Request,
    decode_answer,
    encode_request,
    lease_request,
    unpack_items,
)
from kvmesh.transport.slices import run_count, runs
from kvmesh.transport.zmq.lanes import lane_count

LEASE_RENEW_S: Final = LEASE_S_MAX / 2
"""A reader that is still copying renews its lease this long after it requested it."""
LEASE_MARGIN_S: Final = 0.25
"""The reader stops relying on a lease this long before it ends by the reader's clock."""
BATCH_BYTES_MIN: Final = 2 * MIB
"""The size of a read's first batch. Chunks of a batch are leased, copied and released together, so they complete
together. The first batch is small because an engine is waiting for the first chunks."""
BATCH_BYTES_MAX: Final = 64 * MIB
"""The size of the later batches: a few milliseconds of copying, which amortizes the lease RPCs. A single chunk may be
larger."""
BATCHES_AT_ONCE: Final = 4
"""The pipeline depth of one read, in batches: while some are being copied, the next ones are being leased."""
BATCHES_PER_LINK: Final = 32
"""The most batches in flight across all reads from one holder. Without this limit, a few concurrent loads, each with a
read per shard, would exceed the holder's `LEASES_PER_READER_MAX`."""
BATCH_GROWTH: Final = 4
"""Each batch has this many times the bytes of the one before. Batches grow fast because a small batch is copied
before the RPC that leases the next one returns. With a factor of 2, 256 MiB took 3 to 17 % longer."""
RUN_BYTES_MIN: Final = 4 * KIB
"""If a slice consists of runs smaller than this, the holder gathers and sends it instead, because each run of a
one-sided copy costs the reader a few microseconds."""


type Indexed = tuple[int, Want]


@dataclass(frozen=True, slots=True)
class ReadContext:
    """The resources shared by all one-sided reads of a transport."""

    threads: Executor
    counters: Counters
    releaser: LeaseReleaser


@dataclass(slots=True, eq=False)
class ArenaLink:
    """An open link to one peer's arena, by one backend."""

    backend: str
    remote_arena: RemoteArena
    instance: bytes
    """The instance id of the peer's transport."""
    reader: bytes
    """The random id under which this node holds leases at the holder."""
    arena_bytes: int
    call: HolderCall
    context: ReadContext
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    """Yields the number of each new lease."""
    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(BATCHES_PER_LINK))
    users: int = 0
    """The number of reads in progress."""
    broken: bool = False
    """Whether the link is unusable, because the remote arena has failed or the holder has violated the protocol."""


@dataclass(slots=True, eq=False)
class _Batch:
    """Chunks that are leased together."""

    number: int
    wants: list[Indexed]
    items: list[LeasedChunk] = field(default_factory=list)
    hashed_buffers: list[HashedBuffer] = field(default_factory=list)
    """One buffer for each entry of `wants`. It stays unused if the holder did not lease that chunk."""
    asked_s: float = 0.0
    """When the lease or its renewal was requested, by our clock. Measuring from the request ensures that we consider
    the lease expired before the holder does."""
    valid_until_s: float = 0.0


def one_sided_wants(wants: Iterable[Indexed]) -> list[Indexed]:
    """Select the entries of `wants` that the reader should copy one-sidedly.

    A slice with too many or too small runs is left for the holder to gather and send. So are all other requests for the
    same chunk, because the holder must then verify that chunk anyway.
    """
    wanted = list(wants)
    gathered_keys = set()
    for _, want in wanted:
        if want.part is None:
            continue
        count = run_count(want.part)
        if count > 1 and (count > LEASE_RUNS_MAX or want.part.run_bytes < RUN_BYTES_MIN):
            gathered_keys.add(want.key)

    return [(index, want) for index, want in wanted if want.key not in gathered_keys]


async def read_one_sided(
    link: ArenaLink, wants: Sequence[Indexed], ends_s: float, on_landed: Callable[[list[Landing]], None]
) -> None:
    """Read all `wants` over `link`, with the deadline `ends_s` in event loop time. Raises `UnreachableError` or
    `ProtocolError` if the holder or the path to it fails. Chunks not reported to `on_landed` by then have not been
    received."""
    if not wants:
        return
    link.users += 1
    try:
        await _read_batches(link, list(_batches(wants)), ends_s, on_landed)
    finally:
        link.users -= 1


async def _read_batches(
    link: ArenaLink, batches: list[list[Indexed]], ends_s: float, on_landed: Callable[[list[Landing]], None]
) -> None:
    remaining = iter(batches)
    if len(batches) == 1:
        await _read_each(link, remaining, ends_s, on_landed)
        return

    tasks = [asyncio.ensure_future(_read_each(link, remaining, ends_s, on_landed)) for _ in batches[:BATCHES_AT_ONCE]]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        for task in tasks:
            task.cancel()
        await await_to_completion(asyncio.gather(*tasks, return_exceptions=True))

    for task in tasks:
        if not task.cancelled():
            task.result()


async def await_to_completion(waiting: Awaitable[Any]) -> None:
    """Await `waiting` to its end even if this task is cancelled. The cancellation is raised afterwards."""
    task = asyncio.ensure_future(waiting)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error

    task.result()
    if cancelled is not None:
        raise cancelled


def _batches(wants: Iterable[Indexed]) -> Iterator[list[Indexed]]:
    """Split `wants` into batches of growing size. Parts of one chunk share a batch, so it is leased and verified
    once."""
    batch: list[Indexed] = []
    batch_bytes = batch_runs = 0
    batch_bytes_max = BATCH_BYTES_MIN
    for index, want in wants:
        count = run_count(want.part)
        if batch and (
            (batch_bytes + want.into.nbytes > batch_bytes_max and want.key != batch[-1][1].key)
            or batch_runs + count > LEASE_RUNS_MAX
            or len(batch) == LEASE_CHUNKS_MAX
        ):
            yield batch
            batch = []
            batch_bytes = batch_runs = 0
            batch_bytes_max = min(BATCH_GROWTH * batch_bytes_max, BATCH_BYTES_MAX)

        batch.append((index, want))
        batch_bytes += want.into.nbytes
        batch_runs += count
    if batch:
        yield batch


async def _read_each(
    link: ArenaLink, batches: Iterator[list[Indexed]], ends_s: float, on_landed: Callable[[list[Landing]], None]
) -> None:
    for wants in batches:
        async with link.turns:
            await _read_batch(link, _Batch(next(link.numbers), wants), ends_s, on_landed)


async def _read_batch(
    link: ArenaLink, batch: _Batch, ends_s: float, on_landed: Callable[[list[Landing]], None]
) -> None:
    corrupt: list[int] = []
    try:
        await _lease(link, batch, ends_s)
        await _copy(link, batch)
        on_landed(_landings(link, batch, corrupt))
    finally:
        for buffer in batch.hashed_buffers:
            buffer.close()  # otherwise an exception that refers to this frame keeps their buffers
        # Release even if no response came: the holder may have granted the lease anyway.
        link.context.releaser.add(link.call, link.reader, ReleasedLease(batch.number, corrupt))


async def _lease(link: ArenaLink, batch: _Batch, ends_s: float) -> None:
    loop = asyncio.get_running_loop()
    wants = [want for _, want in batch.wants]
    left_s = max(ends_s - loop.time(), LEASE_MARGIN_S)
    lease_s = min(left_s + 2 * LEASE_MARGIN_S, LEASE_S_MAX)
    batch.asked_s = loop.time()
    batch.valid_until_s = batch.asked_s + lease_s - LEASE_MARGIN_S

    request = lease_request(link.instance, link.reader, batch.number, lease_s, wants)
    reply = await _ask(link, LeaseReply, request, min(left_s, CALL_TIMEOUT_S))
    try:
        batch.items = unpack_items(reply.items, wants, link.arena_bytes)
    except ProtocolError:
        link.context.counters.malformed += 1
        link.broken = True
        raise


async def _copy(link: ArenaLink, batch: _Batch) -> None:
    """Copy what was leased, and hash it."""
    copy_runs: list[CopyRun] = []
    for (_, want), item in zip(batch.wants, batch.items, strict=True):
        buffer = hashed_buffer(want.into)
        batch.hashed_buffers.append(buffer)
        if item.state == HELD:
            copy_runs += _runs_of(want, item.offset, buffer)
    if not copy_runs:
        return

    try:
        transfer = link.remote_arena.start_transfer(copy_runs)
    except UnreachableError:
        link.broken = True
        raise

    try:
        await _wait_for_transfer(link, batch, transfer)
    except BaseException:
        await await_to_completion(transfer.stop())
        raise

    if not link.remote_arena.hashes:
        await _hash(link.context.threads, copy_runs)


def _runs_of(want: Want, offset: int, whole: HashedBuffer) -> Iterator[CopyRun]:
    if want.part is None:
        yield CopyRun(offset, want.into, whole)
        return

    buffer = want.into.cast("B")
    at = 0
    for run_offset, run_bytes in runs(want.part):
        yield CopyRun(offset + run_offset, buffer[at : at + run_bytes], whole)
        at += run_bytes


async def _wait_for_transfer(link: ArenaLink, batch: _Batch, transfer: Transfer) -> None:
    """Wait for the transfer, and renew the lease meanwhile."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            # A lease shorter than `LEASE_S_MAX` already outlasts the read's deadline, so it needs no earlier renewal.
            async with asyncio.timeout_at(batch.asked_s + LEASE_RENEW_S):
                await transfer.wait()
            return
        except UnreachableError:
            link.broken = True
            raise
        except TimeoutError:
            batch.asked_s = loop.time()
            request = RenewRequest(link.reader, batch.number, LEASE_S_MAX)
            answer = await _ask(link, Acknowledgement, request, CALL_TIMEOUT_S)
            if not answer.known:
                raise UnreachableError("the lease expired during the transfer") from None
            batch.valid_until_s = batch.asked_s + LEASE_S_MAX - LEASE_MARGIN_S


async def _hash(threads: Executor, copy_runs: Sequence[CopyRun]) -> None:
    """Hash runs that are already copied. Unless they are small, their chunks are spread over the copy threads."""
    if sum(run.into.nbytes for run in copy_runs) <= COPY_ON_LOOP_BYTES_MAX:
        _hash_runs(copy_runs)
        return

    by_chunk: dict[int, list[CopyRun]] = {}
    for run in copy_runs:
        by_chunk.setdefault(id(run.hashed_buffer), []).append(run)
    chunks = list(by_chunk.values())

    loop = asyncio.get_running_loop()
    lanes = lane_count()
    hashing = []
    for lane in range(min(lanes, len(chunks))):
        share = [run for chunk_runs in chunks[lane::lanes] for run in chunk_runs]
        hashing.append(loop.run_in_executor(threads, _hash_runs, share))
    await await_to_completion(asyncio.gather(*hashing))


def _hash_runs(copy_runs: Sequence[CopyRun]) -> None:
    """Feed copied runs to their hashed buffers. Any thread may run this."""
    for run in copy_runs:
        assert run.hashed_buffer is not None
        run.hashed_buffer.written(run.into.nbytes)


def _landings(link: ArenaLink, batch: _Batch, corrupt: list[int]) -> list[Landing]:
    """Verify the batch's checksums and return the per-chunk results. Appends to `corrupt` the positions of the chunks
    that the holder must verify."""
    is_lease_valid = asyncio.get_running_loop().time() < batch.valid_until_s
    landings: list[Landing] = []
    counters = link.context.counters

    for position, ((index, want), item) in enumerate(zip(batch.wants, batch.items, strict=True)):
        outcome = OUTCOMES[item.state]
        checksum = item.checksum
        if outcome is Outcome.LANDED:
            checksum = mask_checksum(checksum, want.key, want.part)
            if batch.hashed_buffers[position].digest() != checksum:
                if not is_lease_valid:
                    continue
                corrupt.append(position)
                outcome = Outcome.CORRUPT
            else:
                counters.chunks_read += 1
                counters.bytes_read += want.into.nbytes
                if link.backend == "shm":
                    counters.bytes_read_shm += want.into.nbytes
                else:
                    counters.bytes_read_nixl += want.into.nbytes

        if outcome is Outcome.NOT_HELD:
            counters.not_held += 1
        elif outcome is Outcome.CORRUPT:
            counters.corrupt += 1
        landings.append(Landing(index, outcome, checksum))
    return landings


async def _ask(link: ArenaLink, kind: type[Any], request: Request, timeout_s: float) -> Any:
    return decode_answer(kind, await link.call(encode_request(request), timeout_s))
