"""One fetch: the driver of one read plan.

A `FetchDriver` gives events to its plan (`kvmesh.fetch.plan`) and does what the plan says: it reserves extents, starts
reads (`kvmesh.fetch.read`), commits what lands and ends flights. It decides nothing. Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

from kvmesh.fetch.events import (
    Action,
    ChunkAlreadyStored,
    CommitChunks,
    Event,
    FailChunks,
    FetchRequest,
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
from kvmesh.fetch.flights import Flight, FlightTable
from kvmesh.fetch.plan import ReadPlan
from kvmesh.fetch.read import HolderRead, ReadRegistry
from kvmesh.fetch.relay import Referrals
from kvmesh.keys.namespace import parent_of
from kvmesh.protocol.reasons import Reason
from kvmesh.store.chunk import ReserveRefusal

QUIET_S: Final = 0.4
"""A named holder is probed after an interval of this length without a chunk. Two of them and the probe's timeout are
what its silence costs at most."""

log = logging.getLogger(__name__)


class NamedHolders(Protocol):
    """The nodes that hand prompts over: see `Directory`. A handover's deadline is long, so they are watched."""

    def named(self, key: bytes) -> str | None:
        """The node that hands this chunk over, if any."""

    async def responds(self, node: str) -> bool:
        """Whether it still answers."""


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
        """`flights`: by the keys of the whole chunks, as holders know them, in the chain's order. `on_end` is called
        once, when no flight is left."""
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
        """Start."""
        for flight in self._flights:
            flight.on_left, flight.progress_at = self._check_soon, self.progress_at
            self._table.begin(flight)
        if self._flights[0].is_prefetch:
            self._watch_prefetch()

        referrals = self._referrals
        if referrals and (holder := referrals.whom_to_ask(self._holders, len(self._keys), self._request)):
            loop = asyncio.get_running_loop()
            for flight in self._flights:
                flight.offer = loop.create_future()
            self._plan.await_referral()
            self._asking = loop.create_task(self._ask(referrals, holder))
        if self._named is not None and (node := self._named.named(self._keys[0])) is not None:
            self._watching = asyncio.get_running_loop().create_task(self._watch(self._named, node))
        self._handle(FetchStarted())

    def progress_at(self) -> float:
        """When a holder that it reads from has last sent a chunk. That may have been for another fetch: the shards of a
        load share one connection, in which a read can queue for long."""
        landed_at = self._reads.landed_at
        return max([self._committed_at, *(landed_at.get(read.maker, 0.0) for read in self._open.values())])

    def _watch_prefetch(self) -> None:
        """End a prefetch that has stalled. Gets that wait for its chunks have their own limits."""
        left_s = self.progress_at() + self._request.stall_s - self._reads.clock()
        if left_s <= 0:
            for flight in self._flights:
                flight.is_prefetch = flight.is_prefetch and flight.is_done
            self._stop_unwanted()
        elif left_s < math.inf:
            self._stall_timer = asyncio.get_running_loop().call_later(left_s, self._watch_prefetch)

    async def _watch(self, named: NamedHolders, node: str) -> None:
        """Give up a holder that neither delivers nor answers. One that is only slow has until the deadline."""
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
        if relay is None or any(one.name == relay.name and one.spans[0].stop >= relay.end for one in self._holders):
            self._handle(Referred(index))
            return
        self._holders.append(relay)
        self._reads.counts["relayed"] += 1
        self._handle(Referred(index, relay.end, referral.depth))

    def brings(self, keys: Collection[bytes]) -> bool:
        """Whether one of these chunks, or a slice of it, is still to land."""
        return any(key in keys and not flight.is_done for key, flight in zip(self._keys, self._flights, strict=True))

    def stop(self, reason: Reason = Reason.HOLDER_GONE) -> None:
        """End everything."""
        for flight in self._flights:
            self._table.end(flight, reason)
        for read in self._open.values():
            read.drop(late=False)
        self._finish()
        if not self._is_handling:
            self._table.notify()

    def _handle(self, event: Event) -> None:
        """Give the event to the plan, and do what it says. An event that an action causes waits until the actions
        before it are done."""
        self._events.append(event)
        if self._is_handling:
            return
        self._is_handling = True
        try:
            while self._events:
                for action in self._plan.handle(self._events.popleft(), self._reads.clock()):
                    self._do(action)
        except Exception:
            # All waiters get a miss at once, and all reads are closed: nothing of a fetch may be left over.
            log.exception("internal error: a fetch failed")
            self._events.clear()
            self.stop()
        finally:
            self._is_handling = False
        self._table.notify()

    def _check_soon(self) -> None:
        """One of the flights has no waiter any more. A get leaves all its flights at once, so look only after that
        whether any is still wanted."""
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
                self._table.notify()  # nothing more will land: the waiters come before the bookkeeping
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
        read, store = self._open[action.read], self._reads.store
        self._commits, self._committed_at = self._commits + 1, self._reads.clock()
        for index in action.chunks:
            flight = self._flights[index]
            flight.is_from_disk = read.is_from_disk
            chunk = store.commit(read, flight.key, read.checksums[index], time.time(), read.maker)
            if chunk is not None:
                chunk.fetched_from = "disk" if read.is_from_disk else "peer"
                if read.on_commit is not None:
                    read.on_commit(self._keys[index])
            self._table.land(flight, chunk or store.get(flight.key))

    def _start(self, action: StartRead) -> None:
        store, now = self._reads.store, self._reads.clock()
        read = HolderRead(
            self._reads, self._request, action.read, self._holders[action.holder], self._handle, self.stop
        )
        store.add_owner(read)
        no_room: list[int] = []
        for index in action.chunks:
            # After a refusal the chunks behind are worth less, and to try each of them would only take time.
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
        """An extent for a chunk. A part of a chunk has no parent: it is not in the chain of whole chunks."""
        request = self._request
        return self._reads.store.reserve(
            read,
            self._flights[index].key,
            request.space_id,
            request.size_bytes,
            parent=parent_of(self._keys[index]) if request.part is None else b"",
            speculative=True,
            is_transient=request.is_transient,
            whole=b"" if request.part is None else self._keys[index],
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
        # A get touches the chunks that it waited for. Nobody does that for prefetched ones, and they, too, are to be
        # evicted in order.
        self._reads.store.touch_piece([flight.key for flight in self._flights if flight.is_prefetch])
        self._open.clear()  # each of these reads refers to this fetch
        self._on_end(self)
