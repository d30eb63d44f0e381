"""Performs the I/O of one fetch, as its read plan directs.

A `FetchDriver` gives events to its plan (`kvmesh.agent.fetch.plan`) and executes its actions: it reserves extents,
starts reads (`kvmesh.agent.fetch.read`), commits the chunks that arrive and completes their `Flight`s (the records of
in-flight chunks). All scheduling decisions are the plan's. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

from kvmesh.agent.fetch.events import (
    Action,
    ChunkAlreadyStored,
    CommitChunks,
    Event,
    FailChunks,
    FetchStarted,
    FinishFetch,
    Holder,
    Referred,
    ReservationFailed,
    SetTimer,
    StartRead,
    StopRead,
    TimerFired,
)
from kvmesh.agent.fetch.flights import Flight, FlightTable
from kvmesh.agent.fetch.plan import ReadPlan
from kvmesh.agent.fetch.read import HolderRead, ReadRegistry
from kvmesh.agent.fetch.relay import Referrals
from kvmesh.cost.estimates import FetchRequest
from kvmesh.keys.namespace import parent_of
from kvmesh.protocol.messages import ReserveRefusal
from kvmesh.protocol.reasons import Reason

QUIET_S: Final = 0.4
"""The source node of a handover gets a liveness probe after an interval of this length without a chunk. So an
unresponsive node is detected after at most two intervals plus the probe's timeout."""

log = logging.getLogger(__name__)


class NamedHolders(Protocol):
    """Identifies and probes the source nodes of prefill-to-decode handovers: see `Directory`.

    A handover's deadline is long, so a dead source must be detected by probing.
    """

    def named(self, key: bytes) -> str | None:
        """The node that hands this chunk over, if any."""

    async def responds(self, node: str) -> bool:
        """Whether the node still responds."""


class FetchDriver:
    """Fetches the chunks of one chain as their plan says."""

    def __init__(
        self,
        reads: ReadRegistry,
        table: FlightTable,
        flights: Mapping[bytes, Flight],
        holders: Sequence[Holder],
        request: FetchRequest,
        on_end: Callable[[FetchDriver], None],
        referrals: Referrals | None = None,
        named: NamedHolders | None = None,
    ) -> None:
        """`flights`: the chunks to fetch, in chain order, by whole-chunk key (the key that holders know).
        `on_end`: called once, when every chunk has arrived or failed."""
        self._reads = reads
        self._table = table
        self._flights = list(flights.values())
        self._keys = list(flights)
        self._holders = list(holders)
        self._request = request
        self._on_end = on_end

        self._plan = ReadPlan(len(flights), request.size_bytes, holders, request.deadline)
        self._open: dict[int, HolderRead] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._events: deque[Event] = deque()
        self._is_handling = False
        self._will_check = False

        self._referrals = referrals
        self._asking: asyncio.Task[None] | None = None
        self._named = named
        self._watching: asyncio.Task[None] | None = None

        self._commits = 0
        self._committed_at = reads.clock()
        self._stall_timer: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Register the chunks as in flight, and start the first reads."""
        for flight in self._flights:
            flight.on_left = self._check_soon
            flight.progress_at = self.progress_at
            self._table.begin(flight)
        if self._flights[0].is_prefetch:
            self._watch_prefetch()

        if self._referrals is not None:
            self._seek_relay(self._referrals)
        if self._named is not None:
            node = self._named.named(self._keys[0])
            if node is not None:
                self._watching = asyncio.get_running_loop().create_task(self._watch(self._named, node))
        self._handle(FetchStarted())

    def progress_at(self) -> float:
        """When a holder of this fetch has last sent a chunk. That may have been for another fetch: the shards of a load
        share one connection, in which a read can queue for long."""
        landed_at = self._reads.landed_at
        return max([self._committed_at, *(landed_at.get(read.maker, 0.0) for read in self._open.values())])

    def _seek_relay(self, referrals: Referrals) -> None:
        """Query a holder for a relay, if one could help. Peers may then use this fetch as their relay, too."""
        holder = referrals.whom_to_ask(self._holders, len(self._keys), self._request)
        if holder is None:
            return

        loop = asyncio.get_running_loop()
        for flight in self._flights:
            flight.offer = loop.create_future()
        self._plan.await_referral()
        self._asking = loop.create_task(self._ask(referrals, holder))

    def _watch_prefetch(self) -> None:
        """End a prefetch that has stalled. Gets that wait for its chunks have their own timeouts."""
        left_s = self.progress_at() + self._request.stall_s - self._reads.clock()
        if left_s <= 0:
            for flight in self._flights:
                flight.is_prefetch = flight.is_prefetch and flight.is_done
            self._stop_unwanted()
        elif left_s < math.inf:
            self._stall_timer = asyncio.get_running_loop().call_later(left_s, self._watch_prefetch)

    async def _watch(self, named: NamedHolders, node: str) -> None:
        """Abandon a holder that neither delivers nor responds. One that is only slow has until the deadline."""
        while True:
            commits = self._commits
            await asyncio.sleep(QUIET_S)
            if commits == self._commits and not await named.responds(node) and commits == self._commits:
                break

        for read in [read for read in self._open.values() if read.maker == node]:
            read.abandon()

    async def _ask(self, referrals: Referrals, holder: Holder) -> None:
        referral, relay = await referrals.ask(holder, self._keys[: holder.spans[0].stop])
        self._asking = None
        for flight in self._flights[max(referral.held, 0) :]:
            flight.end_offer()  # with stale maps, two nodes could otherwise wait for each other

        index = self._holders.index(holder)
        if relay is None or any(peer.name == relay.name and peer.spans[0].stop >= relay.end for peer in self._holders):
            self._handle(Referred(index))
            return

        self._holders.append(relay)
        self._reads.counts["relayed"] += 1
        self._handle(Referred(index, relay.end, referral.depth))

    def brings(self, keys: Collection[bytes]) -> bool:
        """Whether one of these chunks, or a slice of it, has yet to arrive."""
        return any(key in keys and not flight.is_done for key, flight in zip(self._keys, self._flights, strict=True))

    def stop(self, reason: Reason = Reason.HOLDER_GONE) -> None:
        """Fail all chunks still in flight with the miss reason `reason`, and cancel the reads."""
        for flight in self._flights:
            self._table.end(flight, reason)
        for read in self._open.values():
            read.drop(late=False)

        self._finish()
        if not self._is_handling:
            self._table.notify()

    def _handle(self, event: Event) -> None:
        """Give the event to the plan, and execute its actions. Events raised re-entrantly by an action are queued until
        the earlier actions are done."""
        self._events.append(event)
        if self._is_handling:
            return

        self._is_handling = True
        try:
            while self._events:
                for action in self._plan.handle(self._events.popleft(), self._reads.clock()):
                    self._do(action)
        except Exception:
            # All waiters get a miss at once, and all reads are closed: a failed fetch must leak nothing.
            log.exception("internal error: a fetch failed")
            self._events.clear()
            self.stop()
        finally:
            self._is_handling = False
        self._table.notify()

    def _check_soon(self) -> None:
        """Called when an in-flight chunk loses its last waiter. A get stops waiting for all its chunks at once, so
        defer the check for cancelling the fetch to the next event loop iteration."""
        if not self._will_check:
            self._will_check = True
            asyncio.get_running_loop().call_soon(self._stop_unwanted)

    def _stop_unwanted(self) -> None:
        self._will_check = False
        pending = [flight for flight in self._flights if not flight.is_done]
        if pending and not any(flight.waiters or flight.is_prefetch for flight in pending):
            self.stop()

    def _do(self, action: Action) -> None:
        match action:
            case CommitChunks():
                self._commit(action)
            case FinishFetch():
                self._table.notify()  # no more chunks will arrive: wake the waiters before cleaning up
                self._finish()
            case StartRead():
                self._start(action)
            case StopRead():
                read = self._open.pop(action.read, None)
                if read is not None:
                    read.drop(late=action.late)
            case FailChunks():
                for index in action.chunks:
                    self._table.end(self._flights[index], action.reason)
            case SetTimer():
                self._set_timer(action.at)

    def _commit(self, action: CommitChunks) -> None:
        read = self._open[action.read]
        store = self._reads.store
        self._commits += 1
        self._committed_at = self._reads.clock()

        source = "disk" if read.is_from_disk else "peer"
        for index in action.chunks:
            flight = self._flights[index]
            flight.is_from_disk = read.is_from_disk
            chunk = store.commit(read, flight.key, read.checksums[index], time.time(), read.maker)
            if chunk is not None:
                chunk.fetched_from = source
                if read.on_commit is not None:
                    read.on_commit(self._keys[index])
            self._table.land(flight, chunk or store.get(flight.key))

    def _start(self, action: StartRead) -> None:
        store = self._reads.store
        now = self._reads.clock()
        read = HolderRead(
            self._reads, self._request, action.read, self._holders[action.holder], self._handle, self.stop
        )
        store.add_owner(read)

        no_room: list[int] = []
        for index in action.chunks:
            # Once a reservation fails, skip the rest: chunks after a gap are worth less, and trying wastes time.
            offset = ReserveRefusal.FULL if no_room else self._reserve(read, index, now)
            if offset >= 0:
                read.add(index, self._keys[index], offset)
            elif offset == ReserveRefusal.EXISTS:  # a client put it meanwhile
                flight = self._flights[index]
                self._table.land(flight, store.get(flight.key))
                self._handle(ChunkAlreadyStored(action.read, index))
            else:
                no_room.append(index)
        if no_room:
            self._handle(ReservationFailed(action.read, tuple(no_room)))

        self._reads.counts["hedges"] += action.hedge
        if read.is_empty:
            store.drop_owner(read)
        else:
            self._open[action.read] = read
            read.begin()

    def _reserve(self, read: HolderRead, index: int, now: float) -> int:
        """Reserve an extent for a chunk. A slice has no parent: it is not in the chain of whole chunks."""
        request = self._request
        parent = whole = b""
        if request.part is None:
            parent = parent_of(self._keys[index])
        else:
            whole = self._keys[index]

        return self._reads.store.reserve_copy(
            read,
            self._flights[index].key,
            request.space_id,
            request.size_bytes,
            parent=parent,
            is_transient=request.is_transient,
            evicts_kept=request.evicts_kept,
            whole=whole,
            now=now,
        )

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0.0, at - self._reads.clock())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._handle, TimerFired())

    def _finish(self) -> None:
        for task in filter(None, (self._asking, self._watching)):
            task.cancel()
        for timer in filter(None, (self._timer, self._stall_timer)):
            timer.cancel()

        self._reads.counts["reassigned"] += self._plan.reassigned
        # A get updates the eviction order of the chunks that it waited for. No get does that for prefetched chunks, so
        # do it here.
        self._reads.store.touch_piece([flight.key for flight in self._flights if flight.is_prefetch])
        self._open.clear()  # break the reference cycles between the reads and this driver
        self._on_end(self)
