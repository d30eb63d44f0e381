"""One get of a client: the held chunks of its chain are leased at once, the others are fetched and reported.

A get reports the chain from its front, and ends at the first chunk that it cannot have. It returns the leases of the
chunks behind that one. The first report comes at once, and the last one at the end. Between them there are reports only
if the client waits for the next chunk. If a part of each chunk is wanted, a whole chunk that is held serves as well. A
get with a stall time also reports at that interval, so that its client can tell a slow peer from a hung agent.

`PendingGet` is a get that waits for peers. A get whose chunks are all here needs none (`lease_local`). Runs on the
agent's loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from kvmesh.fetch.events import FetchRequest
from kvmesh.fetch.fetcher import Fetcher
from kvmesh.fetch.flights import Flight
from kvmesh.keys.namespace import Namespace, part_key
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import pack_checksums
from kvmesh.protocol.reasons import Reason
from kvmesh.queries.misses import Miss, MissReasons
from kvmesh.queries.usage import GetRecord
from kvmesh.store.chunk import Chunk
from kvmesh.store.client_leases import ClientLease
from kvmesh.store.store import Store
from kvmesh.transport.interface import Slice

PROGRESS_GATHER_S_MIN: Final = 0.005
PROGRESS_GATHER_S_MAX: Final = 0.05
PROGRESS_GATHER_SHARE: Final = 1 / 8
"""The time between two reports to a client, as a share of the time that its get has taken. Each report wakes two
processes, and takes processor time from the bytes that are still to land."""


log = logging.getLogger(__name__)


def lease_local(store: Store, lease: ClientLease, keys: Sequence[bytes], part: Slice | None) -> list[Chunk]:
    """Lease the chunks of `keys` that are held here."""
    now = time.monotonic()
    if part is None:
        return store.lease_all(lease, keys, now)
    found = (store.lease(lease, key, now) or store.lease(lease, part_key(key, part), now) for key in keys)
    chunks = [chunk for chunk in found if chunk is not None]
    store.touch_piece([chunk.key for chunk in chunks], is_hit=True)
    return chunks


def by_key(chunks: Sequence[Chunk], keys: Sequence[bytes], part: Slice | None) -> dict[bytes, Chunk]:
    """`chunks` by the keys of the request. A part of a chunk is stored under a key of its own."""
    if part is None:
        return {chunk.key: chunk for chunk in chunks}
    wholes = {part_key(key, part): key for key in keys}
    return {wholes.get(chunk.key, chunk.key): chunk for chunk in chunks}


def progress_message(
    id_: int,
    chunks: Sequence[Chunk],
    part: Slice | None,
    *,
    final: bool,
    fetched: int = 0,
    moved: int = 0,
    misses: Sequence[Miss] = (),
) -> protocol.GetProgress:
    """The message that `chunks` are leased."""
    return protocol.GetProgress(
        id_,
        [chunk.offset for chunk in chunks],
        pack_checksums([chunk.checksum for chunk in chunks]),
        final,
        fetched,
        moved,
        [(miss.reason, miss.chunks) for miss in misses],
        [] if part is None else [chunk.offset for chunk in chunks if not chunk.whole],
    )


class PendingGet(msgspec.Struct, eq=False):
    """One get that waits for peers. It goes on in the same turn of the loop in which a chunk lands: there is no task
    that would have to be woken first."""

    id: int
    store: Store
    fetcher: Fetcher
    miss_reasons: MissReasons
    send: Callable[[protocol.Message], None]
    on_end: Callable[[PendingGet], None]
    """Called once, when all is reported, or the get was cancelled."""
    lease: ClientLease
    keys: Sequence[bytes]
    held: dict[bytes, Chunk]
    """Leased at the start, and not found yet."""
    request: FetchRequest
    began_s: float
    misses: list[Miss] = msgspec.field(default_factory=list)
    """The reasons of all chunks that were not found, at the end."""
    fetched: int = 0
    chunks: list[Chunk] = msgspec.field(default_factory=list)
    """Those that are there, from the front."""
    _reported: int = 0
    """How many of them the client knows."""
    _flights: dict[bytes, Flight] = msgspec.field(default_factory=dict)
    _was_refused: bool = False
    """A fetch was refused by its price once."""
    _report_at_s: float = 0.0
    _stalls_at_s: float = 0.0
    """When to check the progress again."""
    _is_watched: bool = False
    _awaited: Flight | None = None
    _timer: asyncio.TimerHandle | None = None
    _is_over: bool = False

    @property
    def found(self) -> int:
        """How many chunks, from the front, are there."""
        return len(self.chunks)

    def begin(self) -> None:
        """Report the front of the chain as it lands."""
        self._stalls_at_s = self.began_s + self.request.stall_s
        self._go_on()

    def cancel(self) -> None:
        """Nobody waits any more: return all leases."""
        if not self._is_over:
            self._end()

    def stop(self, known: int) -> None:
        """The client wants nothing more, and keeps the first `known` chunks."""
        if not self._is_over:
            for chunk in self.chunks[known:]:
                self.store.release(self.lease, chunk)
            del self.chunks[known:]
            self._end()

    def watch(self) -> None:
        """The client waits for the next chunk, not for the end."""
        self._is_watched = True
        self._report_at_s = 0.0
        self._go_on()

    def _go_on(self) -> None:
        if self._is_over:
            return
        try:
            reason = self._advance()
            if reason is None and self.found < len(self.keys):
                return  # the next chunk is on its way
            self._report_end(reason)
        except Exception:
            # The client gets a miss at once, and may use the chunks that were reported before.
            log.exception("a get failed with an internal error")
            del self.chunks[self._reported :]
            self.misses = [Miss(Reason.HOLDER_GONE, len(self.keys) - self.found)]
            self.send(progress_message(self.id, [], self.request.part, final=True, misses=self.misses))
        self._end()

    def _advance(self) -> Reason | None:
        """Take the chunks that are there. Returns why the next one will not come; None if it is on its way, or if there
        is no next one."""
        flights = self._flights
        while self.found < len(self.keys):
            key = self.keys[self.found]
            if key in self.held:
                self.chunks.append(self.held.pop(key))
                continue
            flight = flights.get(key)
            if flight is None:
                missing = [k for k in self.keys[self.found :] if k not in self.held and k not in flights]
                flights.update(self.fetcher.fetch(self.lease, missing, self.request))
                flight = flights.get(key)
                if flight is None:
                    return Reason.HOLDER_GONE if self.fetcher.is_closed else Reason.ABSENT
            if not flight.is_done:
                # A flight belongs to all its waiters: the deadline of one must not end it for the others.
                if time.monotonic() >= self.request.deadline or self._has_stalled(flight):
                    return Reason.DEADLINE
                self._await(flight)
                return None
            reason, chunk = flight.reason, flight.chunk
            is_price = reason is Reason.SLOWER_THAN_COMPUTING
            may_be_others = reason is Reason.DEADLINE or (is_price and not self._was_refused)
            if may_be_others and time.monotonic() < self.request.deadline:
                # The fetch ended by the deadline or the price of another get, and all its remaining chunks ended with
                # it. Fetch them again together, with our own limits. After a refusal by price, do so only once: the
                # next one may be due to our own price.
                self._was_refused = self._was_refused or is_price
                flights = {k: f for k, f in flights.items() if not f.is_done or f.chunk is not None}
                self._flights = flights
                continue
            if reason is not None:
                return reason
            if chunk is None or self.store.leased(self.lease, chunk.offset) is not chunk:
                return Reason.EVICTED  # the lease has expired, or the chunk itself
            self.chunks.append(chunk)
            del flights[key]
            self.fetched += not flight.is_from_disk
        return None

    def _has_stalled(self, flight: Flight) -> bool:
        """Whether the awaited chunk's holders have sent nothing for too long. If not, the client gets a sign of
        life."""
        now = time.monotonic()
        if now < self._stalls_at_s or flight.progress_at is None:
            return False

        self._stalls_at_s = flight.progress_at() + self.request.stall_s
        if now >= self._stalls_at_s:
            return True
        self._report()
        return False

    def _report(self) -> None:
        self.send(progress_message(self.id, self.chunks[self._reported :], self.request.part, final=False))
        self._reported = self.found

    def _await(self, flight: Flight) -> None:
        """Go on when the flight has ended; before that, when a report or a check is due, and at the deadline."""
        if flight is not self._awaited:
            self._awaited = flight
            flight.watchers.append(self._go_on)
        # A fetch that was made for this get ends at its deadline by itself.
        wake_s = min(math.inf if flight.request is self.request else self.request.deadline, self._stalls_at_s)
        if self._reported < self.found:
            now = time.monotonic()
            if now >= self._report_at_s:
                self._report()
                gather_s = max(PROGRESS_GATHER_S_MIN, (now - self.began_s) * PROGRESS_GATHER_SHARE)
                self._report_at_s = now + min(PROGRESS_GATHER_S_MAX, gather_s) if self._is_watched else math.inf
            else:
                wake_s = min(wake_s, self._report_at_s)
        if self._timer is not None and self._timer.when() != wake_s:
            self._stop_timer()
        if self._timer is None and wake_s < math.inf:
            self._timer = asyncio.get_running_loop().call_at(wake_s, self._wake)

    def _wake(self) -> None:
        self._timer = None
        self._go_on()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _report_end(self, reason: Reason | None) -> None:
        if reason is Reason.SLOWER_THAN_COMPUTING:
            reason = self.fetcher.refusal(self.keys[self.found :], self.request)
        self.misses = self.miss_reasons.find(self.keys, self.found, reason, self.request.space_id)
        self.send(
            progress_message(
                self.id,
                self.chunks[self._reported :],
                self.request.part,
                final=True,
                fetched=self.fetched,
                moved=self.fetched * self.request.size_bytes,
                misses=self.misses,
            )
        )
        # In the order in which the chunks landed, the front would be evicted first.
        self.store.touch_piece([chunk.key for chunk in self.chunks], is_hit=True)

    def _end(self) -> None:
        self._is_over = True
        self._stop_timer()
        if self._awaited is not None and not self._awaited.is_done:
            self._awaited.watchers.remove(self._go_on)
        for flight in self._flights.values():
            self.fetcher.flights.leave(self.lease, flight)
        for chunk in self.held.values():
            self.store.release(self.lease, chunk)
        self.on_end(self)


def get_record(
    kind: str,
    engine: int,
    space: Namespace,
    began_s: float,
    *,
    chunks: int,
    found: int,
    misses: Sequence[Miss],
    fetched: int = 0,
    bytes_moved: int = 0,
) -> GetRecord:
    """The record of a get or lookup that has just ended."""
    return GetRecord(
        kind=kind,
        engine=engine,
        model=space.model,
        at=began_s,
        took_s=time.monotonic() - began_s,
        chunks=chunks,
        found=found,
        fetched=fetched,
        bytes_moved=bytes_moved,
        misses=misses,
        chunk_tokens=space.chunk_tokens,
    )
