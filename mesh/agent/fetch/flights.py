"""Request coalescing (single-flight): the table of chunks being fetched to this node, with the waiters for each.

A `Flight` is the in-flight fetch of one chunk. A get that needs a chunk already in flight waits for that fetch instead
of asking a peer again. When the chunk arrives, each waiter gets a lease before anything can evict it. If only a slice
of a chunk is fetched, the `Flight` and the stored data both use the slice's key. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Owner, Store
from kvmesh.cost.estimates import FetchRequest
from kvmesh.protocol.reasons import Reason

log = logging.getLogger(__name__)


class Flight:
    """The in-flight fetch of one chunk, with the waiters that get a lease on the chunk when it arrives."""

    __slots__ = (
        "chunk", "is_done", "is_from_disk", "is_prefetch", "key", "offer", "on_left", "progress_at", "reason",
        "request", "waiters", "watchers",
    )  # fmt: skip

    def __init__(self, key: bytes, request: FetchRequest) -> None:
        self.key = key
        """The key under which the chunk is stored."""
        self.request = request
        """The request that started this fetch. The fetch ends no later than that request's deadline."""

        self.chunk: Chunk | None = None
        self.is_done = False
        self.is_from_disk = False
        """The chunk came from this node's own disk, not from a peer."""
        self.reason: Reason | None = None
        """The miss reason if the fetch failed; None if the chunk has arrived or is still in flight."""

        self.waiters: list[Owner] = []
        self.watchers: list[Callable[[], None]] = []
        """Completion callbacks. Each runs once, after all chunks that finish in the same batch are marked done."""
        self.is_prefetch = False
        """If set, the fetch continues even when it has no waiters."""
        self.on_left: Callable[[], None] | None = None
        """Called when the last waiter gives up while the chunk is still in flight."""
        self.progress_at: Callable[[], float] | None = None
        """Returns when a holder last sent a chunk (`FetchDriver.progress_at`). None once this fetch has ended."""
        self.offer: asyncio.Future[None] | None = None
        """Peers that use this node as their relay (`kvmesh.agent.fetch.relay`) wait for the chunk until this future is
        done."""

    def end_offer(self) -> None:
        """Wake the peers that wait for the chunk."""
        if self.offer is not None:
            self.offer.set_result(None)
            self.offer = None


class FlightTable:
    """All in-flight chunk fetches of one node, by key."""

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
        """The in-flight fetch of the chunk that will be stored under `key`, if any."""
        return self._by_key.get(key)

    def namespaces(self) -> set[bytes]:
        """The ids of the namespaces that have chunks in flight."""
        return {flight.request.space_id for flight in self._by_key.values()}

    def offers(self, keys: Sequence[bytes]) -> list[asyncio.Future[None]]:
        """The futures that a peer must wait for before it reads these chunks."""
        if not self._by_key:
            return []
        flights = map(self._by_key.get, keys)
        return [flight.offer for flight in flights if flight is not None and flight.offer is not None]

    def begin(self, flight: Flight) -> None:
        """Register a chunk as in flight."""
        self._by_key[flight.key] = flight

    def land(self, flight: Flight, chunk: Chunk | None) -> None:
        """Complete a fetch whose chunk has been stored, and give each waiter a lease on the chunk."""
        flight.chunk = chunk
        now = self._clock()
        for waiter in flight.waiters:
            self._store.lease(waiter, flight.key, now)
        self.end(flight)

    def end(self, flight: Flight, reason: Reason | None = None) -> None:
        """Mark a chunk's fetch as done, and queue its callbacks for `notify`. `reason`: the miss reason, on failure."""
        if not flight.is_done:
            del self._by_key[flight.key]
            flight.is_done = True
            flight.reason = reason
            flight.end_offer()
            flight.on_left = flight.progress_at = None  # break the reference cycle, so no GC pass is needed
            if flight.watchers:
                self._to_notify += flight.watchers
                flight.watchers = []

    def leave(self, owner: Owner, flight: Flight) -> None:
        """Stop `owner` waiting for an in-flight chunk or, if the chunk has arrived, release `owner`'s lease on it."""
        if not flight.is_done:
            flight.waiters.remove(owner)
            if not flight.waiters and flight.on_left is not None:
                flight.on_left()
        elif flight.chunk is not None:
            self._store.release(owner, flight.chunk)

    def notify(self) -> None:
        """Run the completion callbacks (`Flight.watchers`) of the fetches that have ended."""
        if self._is_notifying:
            return  # re-entrant call from a callback: the outer call drains the queue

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
