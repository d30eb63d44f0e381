"""Serves one get request: leases the locally held chunks at once, fetches the others, and reports progress.

A get reports chunks to the client in prompt order. It stops at the first miss, and releases its leases on later chunks.
The first progress message is sent at once and the last one at the end; others are sent only if the client is waiting
for the next chunk. A request for a slice of each chunk can also be served from a whole chunk. A get with a stall
timeout also sends a heartbeat at that interval, so that its client can tell a slow peer from a hung agent.

`PendingGet` is a get that waits for peers. If all chunks are local, `lease_local` is enough. Runs on the agent's event
loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.fetch.flights import Flight
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.client_leases import ClientLease
from kvmesh.agent.store.store import Store
from kvmesh.agent.usage.counters import GetRecord
from kvmesh.cost.estimates import FetchRequest
from kvmesh.keys.namespace import Namespace, part_key
from kvmesh.node.views.misses import Miss, MissReasons
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import pack_checksums
from kvmesh.protocol.reasons import Reason
from kvmesh.transport.interface import Slice

PROGRESS_GATHER_S_MIN: Final = 0.005
PROGRESS_GATHER_S_MAX: Final = 0.05
PROGRESS_GATHER_SHARE: Final = 1 / 8
"""The interval between progress messages, as a fraction of the get's elapsed time. Messages are batched because each
one wakes two processes, and takes CPU time from the transfer."""


log = logging.getLogger(__name__)


def lease_local(store: Store, lease: ClientLease, keys: Sequence[bytes], part: Slice | None) -> list[Chunk]:
    """Lease the chunks of `keys` that are held here."""
    now = time.monotonic()
    if part is None:
        return store.lease_all(lease, keys, now)
    leased = (store.lease(lease, key, now) or store.lease(lease, part_key(key, part), now) for key in keys)
    chunks = [chunk for chunk in leased if chunk is not None]
    store.touch_piece([chunk.key for chunk in chunks], is_hit=True)
    return chunks


def by_key(chunks: Sequence[Chunk], keys: Sequence[bytes], part: Slice | None) -> dict[bytes, Chunk]:
    """Index `chunks` by the requested keys, which differ from the stored keys for slices of chunks."""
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
    """Build the progress message that tells the client that `chunks` are leased to it."""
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
    """One get that is waiting for chunks from peers.

    It is driven by callbacks, not by a task, so it resumes in the same event-loop iteration in which a chunk arrives.
    """

    id: int
    store: Store
    fetcher: Fetcher
    miss_reasons: MissReasons
    send: Callable[[protocol.Message], None]
    on_end: Callable[[PendingGet], None]
    """Called once, after the final report or when the get is cancelled."""
    lease: ClientLease
    keys: Sequence[bytes]
    held: dict[bytes, Chunk]
    """The local chunks that were leased at the start and have not been appended to `chunks` yet."""
    request: FetchRequest
    began_s: float
    misses: list[Miss] = msgspec.field(default_factory=list)
    """The miss reasons of the chunks not found; set when the get finishes."""
    fetched: int = 0
    chunks: list[Chunk] = msgspec.field(default_factory=list)
    """The prefix that has arrived."""
    _reported: int = 0
    """How many of `chunks` were reported to the client."""
    _flights: dict[bytes, Flight] = msgspec.field(default_factory=dict)
    _was_refused: bool = False
    """The cost model has refused a fetch once."""
    _report_at_s: float = 0.0
    _stalls_at_s: float = 0.0
    """The monotonic time of the next stall check."""
    _is_watched: bool = False
    _awaited: Flight | None = None
    _timer: asyncio.TimerHandle | None = None
    _is_over: bool = False

    @property
    def found(self) -> int:
        """The length of the prefix that has arrived, in chunks."""
        return len(self.chunks)

    def begin(self) -> None:
        """Start fetching, and report the prefix as it arrives."""
        self._stalls_at_s = self.began_s + self.request.stall_s
        self._resume()

    def cancel(self) -> None:
        """End the get, because its client is gone."""
        if not self._is_over:
            self._end()

    def stop(self, known: int) -> None:
        """End the get early. The client keeps the first `known` chunks."""
        if not self._is_over:
            for chunk in self.chunks[known:]:
                self.store.release(self.lease, chunk)
            del self.chunks[known:]
            self._end()

    def watch(self) -> None:
        """Report chunks as they arrive: the client waits for the next chunk, not for the end."""
        self._is_watched = True
        self._report_at_s = 0.0
        self._resume()

    def _resume(self) -> None:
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
        """Append the chunks that have arrived to `chunks`.

        Returns the miss reason of the next chunk; None if that chunk is still being fetched, or the get is complete.
        """
        wanted = len(self.keys)
        while (found := len(self.chunks)) < wanted:
            key = self.keys[found]
            if key in self.held:
                self.chunks.append(self.held.pop(key))
                continue

            flight = self._flights.get(key) or self._fetch_rest(key)
            if flight is None:
                return Reason.HOLDER_GONE if self.fetcher.is_closed else Reason.ABSENT
            if not flight.is_done:
                # Several gets may share an in-flight fetch, so this get's deadline must not cancel the fetch.
                if time.monotonic() >= self.request.deadline or self._has_stalled(flight):
                    return Reason.DEADLINE
                self._await(flight)
                return None

            if flight.reason is not None:
                if self._prepare_retry(flight.reason):
                    continue
                return flight.reason

            chunk = flight.chunk
            if chunk is None or self.store.leased(self.lease, chunk.offset) is not chunk:
                return Reason.EVICTED  # either the lease or the chunk has expired
            self.chunks.append(chunk)
            del self._flights[key]
            if not flight.is_from_disk:
                self.fetched += 1
        return None

    def _fetch_rest(self, next_key: bytes) -> Flight | None:
        """Start fetching all chunks that are neither held nor in flight. Returns the fetch of `next_key`, if any."""
        missing = [key for key in self.keys[self.found :] if key not in self.held and key not in self._flights]
        self._flights.update(self.fetcher.fetch(self.lease, missing, self.request))
        return self._flights.get(next_key)

    def _prepare_retry(self, reason: Reason) -> bool:
        """Return whether a fetch that failed for `reason` should be retried. If so, forget the failed fetches.

        A shared fetch may have been aborted, with all its remaining chunks, by another get's deadline or cost model.
        Those chunks are retried together, with this get's limits. A refusal by the cost model is retried only once,
        since the second refusal may be due to this get's own prefill throughput.
        """
        is_refusal = reason is Reason.SLOWER_THAN_COMPUTING
        may_be_due_to_another = reason is Reason.DEADLINE or (is_refusal and not self._was_refused)
        if not may_be_due_to_another or time.monotonic() >= self.request.deadline:
            return False

        if is_refusal:
            self._was_refused = True
        self._flights = {
            key: flight for key, flight in self._flights.items() if not flight.is_done or flight.chunk is not None
        }
        return True

    def _has_stalled(self, flight: Flight) -> bool:
        """Whether the awaited chunk's holders have sent nothing within the stall timeout.

        If a check is due and they are still sending, this sends the client a heartbeat.
        """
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
        """Arrange to resume when the fetch `flight` ends, or sooner for a progress report, stall check or deadline."""
        if flight is not self._awaited:
            self._awaited = flight
            flight.watchers.append(self._resume)

        wake_s = self._stalls_at_s
        if flight.request is not self.request:  # only a fetch that this get started enforces this get's deadline
            wake_s = min(self.request.deadline, wake_s)
        if self._reported < self.found:
            now = time.monotonic()
            if now >= self._report_at_s:
                self._report()
                gather_s = max(PROGRESS_GATHER_S_MIN, (now - self.began_s) * PROGRESS_GATHER_SHARE)
                gather_s = min(PROGRESS_GATHER_S_MAX, gather_s)
                self._report_at_s = now + gather_s if self._is_watched else math.inf
            else:
                wake_s = min(wake_s, self._report_at_s)

        if self._timer is not None and self._timer.when() != wake_s:
            self._stop_timer()
        if self._timer is None and wake_s < math.inf:
            self._timer = asyncio.get_running_loop().call_at(wake_s, self._wake)

    def _wake(self) -> None:
        self._timer = None
        self._resume()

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

        # Refresh the eviction order: if it stayed in arrival order, the start of the prefix would be evicted first.
        self.store.touch_piece([chunk.key for chunk in self.chunks], is_hit=True)

    def _end(self) -> None:
        self._is_over = True
        self._stop_timer()
        if self._awaited is not None and not self._awaited.is_done:
            self._awaited.watchers.remove(self._resume)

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
