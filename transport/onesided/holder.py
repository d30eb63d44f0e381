"""The holder's end of one-sided reads: it handles the RPCs for backend offers and leases, and expires leases.

The lease table (leases.py) makes the decisions. This module decodes messages, runs the expiry timer, and computes the
checksums of parts. It first verifies the whole chunk against the checksum from its put: otherwise bytes that were
corrupted in the arena could get a valid checksum. Hashing runs in threads; the rest runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from concurrent.futures import Executor

import xxhash

from kvmesh.base.errors import ProtocolError
from kvmesh.transport.checksum import checksum, mask_checksum
from kvmesh.transport.codec import encode
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import CORRUPT_AT_HOLDER, HELD, NOT_HELD
from kvmesh.transport.interface import ChunkSource, Loan, Slice
from kvmesh.transport.limits import LEASE_RUNS_MAX
from kvmesh.transport.loans import bring, suspect
from kvmesh.transport.onesided.contract import OneSidedBackend
from kvmesh.transport.onesided.leases import Lease, LeaseTable, WantedEntry
from kvmesh.transport.onesided.messages import (
    Acknowledgement,
    LeasedChunk,
    LeaseReply,
    LeaseRequest,
    OfferRequest,
    Offers,
    ReleaseRequest,
    RenewRequest,
    batch_of,
    decode_request,
    pack_items,
)
from kvmesh.transport.slices import run_count, runs


class LeaseServer:
    """Grants, renews and ends the leases of this node's chunks to peers."""

    def __init__(self, source: ChunkSource | None, instance: bytes, threads: Executor, counters: Counters) -> None:
        self._loop = asyncio.get_running_loop()
        self._source = source
        self._instance = instance
        self._threads = threads
        self._counters = counters
        self._backends: Mapping[str, OneSidedBackend] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self.table = LeaseTable(source)

    def offer(self, backends: Mapping[str, OneSidedBackend]) -> None:
        """Offer these backends to peers. Later changes to the mapping take effect as well."""
        self._backends = backends

    async def handle(self, request: bytes) -> bytes:
        """Answer one call. Raises `ProtocolError` if it is refused."""
        try:
            message = decode_request(request)
        except ProtocolError:
            self._counters.malformed += 1
            raise
        if self._closed:
            raise ProtocolError("this node is closing")

        self._counters.expired += self.table.expire(self._loop.time())
        match message:
            case OfferRequest():
                return encode(self._offers())
            case LeaseRequest():
                return encode(await self._lend(message))
            case RenewRequest():
                known = self.table.renew(message.reader, message.lease, message.lease_s, self._loop.time())
                return encode(Acknowledgement(known))
            case ReleaseRequest():
                return encode(self._release(message))

    def reader_gone(self, reader: bytes) -> None:
        """End all leases of `reader`, which has disconnected."""
        self.table.drop(reader)

    def close(self) -> None:
        """Stop granting leases, and release every loan."""
        self._closed = True
        self.table.clear()
        if self._timer is not None:
            self._timer.cancel()

    # --- internals -------------------------------------------------------------------------------------------------
    def _offers(self) -> Offers:
        region = self._source.region if self._source is not None else None
        arena_bytes = 0 if region is None else region.size_bytes
        offers = {name: backend.offer() for name, backend in self._backends.items()}
        return Offers(self._instance, arena_bytes, {name: offer for name, offer in offers.items() if offer})

    async def _lend(self, message: LeaseRequest) -> LeaseReply:
        try:
            number, lease_s, listed = batch_of(message)
        except ProtocolError:
            self._counters.malformed += 1
            raise
        if message.instance != self._instance:
            raise ProtocolError("the request is for another process: this node has restarted since it sent its offers")

        wanted = [listed[index] for index in range(listed.count)]
        if sum(run_count(part) for _, _, part in wanted) > LEASE_RUNS_MAX:
            self._counters.malformed += 1
            raise ProtocolError(f"cannot lease parts of more than {LEASE_RUNS_MAX} runs in total")

        await self._load([key for key, _, _ in wanted])
        lease = self.table.lease(message.reader, number, wanted, lease_s, self._loop.time())
        if isinstance(lease, str):
            self._counters.refused += 1
            raise ProtocolError(lease)
        self._arm(lease.ends_s)

        items = list(lease.items)
        if any(part is not None for _, _, part in wanted):
            try:
                items = await self._loop.run_in_executor(self._threads, _with_parts, list(lease.loans), items, wanted)
            except asyncio.CancelledError:
                self.table.release(message.reader, number)
                raise
            if not lease.live:  # the chunks may have been overwritten while they were hashed
                raise ProtocolError("the lease ended before the parts were verified")
            self._suspect(lease, [index for index, item in enumerate(items) if item.state == CORRUPT_AT_HOLDER])

        self._count(items, wanted)
        return LeaseReply(pack_items(_with_masked_checksums(items, wanted)))

    async def _load(self, keys: list[bytes]) -> None:
        """Wait until the source has these chunks in the arena. Raises `ProtocolError` if they do not fit together."""
        loading = bring(self._source, keys)
        if loading is None:
            return

        await asyncio.shield(loading)
        if self._closed:
            raise ProtocolError("this node is closing")
        if bring(self._source, keys) is not None:  # the reader falls back to streaming, which needs little space
            raise ProtocolError("this node has no room in its memory to lease all these chunks at once")

    def _release(self, message: ReleaseRequest) -> Acknowledgement:
        known = True
        for released in message.leases:
            lease = self.table.find(message.reader, released.lease)
            if lease is not None:
                self._suspect(lease, [index for index in released.corrupt if index < len(lease.keys)])
            known &= self.table.release(message.reader, released.lease)
        return Acknowledgement(known)

    def _suspect(self, lease: Lease, indices: list[int]) -> None:
        for key in {lease.keys[index] for index in indices if lease.items[index].state == HELD}:
            suspect(self._source, key)

    def _count(self, items: list[LeasedChunk], wanted: list[WantedEntry]) -> None:
        corrupt_keys = {key for item, (key, _, _) in zip(items, wanted, strict=True) if item.state == CORRUPT_AT_HOLDER}
        self._counters.corrupt += len(corrupt_keys)

        for item, (_, whole_bytes, part) in zip(items, wanted, strict=True):
            if item.state == HELD:
                self._counters.chunks_served += 1
                self._counters.bytes_served += whole_bytes if part is None else part.bytes
            elif item.state == NOT_HELD:
                self._counters.not_held += 1

    # --- time ------------------------------------------------------------------------------------------------------
    def _arm(self, ends_s: float) -> None:
        if self._timer is not None:
            if self._timer.when() <= ends_s:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(ends_s, self._expire)

    def _expire(self) -> None:
        self._timer = None
        self._counters.expired += self.table.expire(self._loop.time())
        ends_s = self.table.next_end_s
        if ends_s is not None:
            self._arm(ends_s)


def _with_masked_checksums(items: list[LeasedChunk], wanted: list[WantedEntry]) -> list[LeasedChunk]:
    """The items with their checksums in wire form."""
    masked = list(items)
    for index, (item, (key, _, part)) in enumerate(zip(items, wanted, strict=True)):
        if item.state == HELD:
            masked[index] = item._replace(checksum=mask_checksum(item.checksum, key, part))
    return masked


def _with_parts(loans: list[Loan | None], items: list[LeasedChunk], wanted: list[WantedEntry]) -> list[LeasedChunk]:
    """The items, with the checksums of the wanted parts. Runs in a thread."""
    verified_loan: Loan | None = None
    is_intact = False
    results = []
    for loan, item, (_, _, part) in zip(loans, items, wanted, strict=True):
        if loan is None or part is None:
            results.append(item)
            continue

        if loan is not verified_loan:  # adjacent parts of one chunk share a loan
            verified_loan = loan
            is_intact = checksum(loan.buffer) == loan.checksum
        if is_intact:
            results.append(item._replace(checksum=_checksum_of(loan.buffer, part)))
        else:
            results.append(LeasedChunk(CORRUPT_AT_HOLDER, 0, 0))
    return results


def _checksum_of(chunk: memoryview, part: Slice) -> int:
    digest = xxhash.xxh3_64()
    for offset, run_bytes in runs(part):
        digest.update(chunk[offset : offset + run_bytes])
    return digest.intdigest()
