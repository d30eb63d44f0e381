"""Single flight: one table of the chunks that are on their way to this node, and of the waiters for each.

A get that wants a chunk which is already on its way joins the flight instead of asking a peer again. When the chunk
lands, each waiter gets a lease before anything else can evict it. A flight may bring a part of a chunk: then its key,
and that of what lands, is the key of the part. Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence

from kvmesh.fetch.events import FetchRequest
from kvmesh.protocol.reasons import Reason
from kvmesh.store.chunk import Chunk
from kvmesh.store.store import Owner, Store

log = logging.getLogger(__name__)


class Flight:
    """One chunk on its way, and the owners who get a lease of it when it lands."""

    __slots__ = (
        "chunk", "is_done", "is_from_disk", "is_prefetch", "key", "offer", "on_left", "progress_at", "reason",
        "request", "waiters", "watchers",
    )  # fmt: skip

    def __init__(self, key: bytes, request: FetchRequest) -> None:
        self.key = key
        """The key under which the chunk is stored."""
        self.request = request
        """The request that began the flight, which ends by its deadline at the latest."""

        self.chunk: Chunk | None = None
        self.is_done = False
        self.is_from_disk = False
        """The chunk came from this node's own disk, not from a peer."""
        self.reason: Reason | None = None
        """Why the chunk did not come; None if it has landed, or may still land."""

        self.waiters: list[Owner] = []
        self.watchers: list[Callable[[], None]] = []
        """Called once at the end of the flight, after all flights that ended with it."""
        self.is_prefetch = False
        """The flight continues even if nobody waits for it."""
        self.on_left: Callable[[], None] | None = None
        """Called when the last waiter leaves before the end."""
        self.progress_at: Callable[[], float] | None = None
        """See `FetchDriver.progress_at`. None once the flight has ended."""
        self.offer: asyncio.Future[None] | None = None
        """Peers that use this node as their relay (`kvmesh.fetch.relay`) wait for the chunk until this future is
        done."""

    def end_offer(self) -> None:
        """Wake the peers that wait for the chunk."""
        if self.offer is not None:
            self.offer.set_result(None)
            self.offer = None


class FlightTable:
    """All flights of one node."""

    def __init__(self, store: Store, clock: Callable[[], float]) -> None:
        self._store = store
        self._clock = clock
        self._by_key: dict[bytes, Flight] = {}
        self._to_notify: deque[Callable[[], None]] = deque()
        self._is_notifying = False

    def __len__(self) -> int:
        return len(self._by_key)

    def __contains__(self, key: bytes) -> bool:
        return key in self._by_key

    def get(self, key: bytes) -> Flight | None:
        """The flight whose chunk will be stored under `key`."""
        return self._by_key.get(key)

    def namespaces(self) -> set[bytes]:
        """The ids of the namespaces of all flights."""
        return {flight.request.space_id for flight in self._by_key.values()}

    def offers(self, keys: Sequence[bytes]) -> list[asyncio.Future[None]]:
        """The futures that a peer must wait for before it reads these chunks."""
        if not self._by_key:
            return []
        flights = map(self._by_key.get, keys)
        return [flight.offer for flight in flights if flight is not None and flight.offer is not None]

    def begin(self, flight: Flight) -> None:
        """Register a new flight."""
        self._by_key[flight.key] = flight

    def land(self, flight: Flight, chunk: Chunk | None) -> None:
        """End a flight whose chunk is in the store, and lease the chunk for each waiter."""
        flight.chunk = chunk
        now = self._clock()
        for waiter in flight.waiters:
            self._store.lease(waiter, flight.key, now)
        self.end(flight)

    def end(self, flight: Flight, reason: Reason | None = None) -> None:
        """End a flight. `reason`: why its chunk is a miss."""
        if not flight.is_done:
            del self._by_key[flight.key]
            flight.is_done = True
            flight.reason = reason
            flight.end_offer()
            flight.on_left = flight.progress_at = None  # breaks a cycle, so the flight is freed at once
            if flight.watchers:
                self._to_notify += flight.watchers
                flight.watchers = []

    def leave(self, owner: Owner, flight: Flight) -> None:
        """Remove `owner` from the waiters of a flight. If the flight gave it a lease, the lease is returned."""
        if not flight.is_done:
            flight.waiters.remove(owner)
            if not flight.waiters and flight.on_left is not None:
                flight.on_left()
        elif flight.chunk is not None:
            self._store.release(owner, flight.chunk)

    def notify(self) -> None:
        """Call the watchers of the flights that have ended."""
        if self._is_notifying:
            return  # called by a watcher: the loop below continues when that one returns

        self._is_notifying = True
        try:
            while self._to_notify:
                watcher = self._to_notify.popleft()
                try:
                    watcher()
                except Exception:
                    # An error of one waiter must not harm the others, or the reads from peers.
                    log.exception("internal error: a callback for a fetched chunk failed")
        finally:
            self._is_notifying = False
