"""Reads: one read from one holder, and what all reads of a node share.

A `HolderRead` asks one holder for some chunks of a fetch. It owns their extents in the store. These stay reserved (or
quarantined, after the read was dropped) until the transport reports that nothing can write there any more; nobody waits
for that. Runs on the agent's loop; the transport moves the bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from kvmesh.discovery.limits import WIRE_WARNING_INTERVAL_S
from kvmesh.disk import OWN_DISK
from kvmesh.fetch.events import ChunkFailed, ChunksReceived, Event, FetchRequest, Holder, ReadFinished
from kvmesh.fetch.rates import PeerPath, Rates
from kvmesh.fetch.survey import HolderMap
from kvmesh.protocol.reasons import Reason
from kvmesh.store.arena import Arena
from kvmesh.store.store import Store
from kvmesh.transport.interface import CancelRead, Landing, OnLandings, OnReadEnded, Outcome, Want
from kvmesh.transport.limits import READ_GRACE_S

READS_CLOSE_S: Final = 5.0
"""How long a node that closes waits until its last reads have stopped writing."""

log = logging.getLogger(__name__)


class Reader(Protocol):
    """As much of a `Transport` as a fetch uses."""

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        """See `Transport.start`."""

    def backend(self, address: str) -> str:
        """See `Transport.backend`."""


class ReadRegistry:
    """What the reads of one node share, and the reads that may still write to its arena."""

    def __init__(
        self, store: Store, arena: Arena, transport: Reader, holders: HolderMap, clock: Callable[[], float]
    ) -> None:
        self.store = store
        self.arena = arena
        self.transport = transport
        self.holders = holders
        self.clock = clock
        self.rates = Rates()
        self.on_peer_read: Callable[[str, Sequence[bytes]], Callable[[bytes], None]] | None = None
        """See `PeerLabels.reading`."""
        self.counts: Counter[str] = Counter()
        self.landed_at: dict[str, float] = {}
        """By holder with open reads: when a chunk from it has last landed."""
        self._reads_by_holder: Counter[str] = Counter()
        self._open: set[HolderRead] = set()
        self._closed = False
        self._quiet = asyncio.Event()
        """Closed, and nothing writes to the arena any more."""
        self._warned: dict[str, float] = {}

    def stats(self) -> dict[str, Any]:
        """Counters since the start, and what is known of the paths to peers."""
        names = (*(outcome.value for outcome in Outcome), "bytes", "reads", "hedges", "reassigned", "refused_by_price")
        return {name: self.counts[name] for name in (*names, "relayed")} | {
            "quarantined_bytes": sum(read.owed_bytes for read in self._open if read.is_over),
            "paths": self.rates.document(self.clock()),
        }

    def opened(self, read: HolderRead) -> None:
        """A read is under way."""
        self._open.add(read)
        self._reads_by_holder[read.maker] += 1
        self.counts["reads"] += 1

    def closed(self, read: HolderRead) -> None:
        """Nothing can write to the extents of the read any more."""
        self._open.discard(read)
        if (others := self._reads_by_holder.pop(read.maker, 0) - 1) > 0:
            self._reads_by_holder[read.maker] = others
        else:
            self.landed_at.pop(read.maker, None)

        self.store.drop_owner(read)
        if self._closed and not self._open:
            self._quiet.set()

    async def close(self) -> None:
        """Wait until nothing writes to the arena any more. The transport ends the reads that are left after
        `READS_CLOSE_S` when it closes."""
        self._closed = True
        if self._open:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._quiet.wait(), READS_CLOSE_S)

    def warn(self, peer: str, key: bytes, outcome: Outcome) -> None:
        """Log that a chunk from a peer was not usable: at most once a minute for each peer."""
        now = self.clock()
        if now - self._warned.get(peer, -WIRE_WARNING_INTERVAL_S) >= WIRE_WARNING_INTERVAL_S:
            self._warned = {name: at for name, at in self._warned.items() if now - at < WIRE_WARNING_INTERVAL_S}
            self._warned[peer] = now
            log.warning("chunk %s from peer %s: %s; discarded", key.hex()[:16], peer, outcome.value)


class HolderRead:
    """One read of one holder, and the owner of its extents."""

    def __init__(
        self,
        reads: ReadRegistry,
        request: FetchRequest,
        number: int,
        holder: Holder,
        on_event: Callable[[Event], None],
        on_error: Callable[[], None],
    ) -> None:
        """`on_event` takes the events of the read, which has the number `number` in its plan. `on_error` ends the fetch
        after an error of our own."""
        self.maker = holder.name
        """Who has the chunks from before."""
        self.is_over = False
        """Nobody wants anything of this read any more."""
        self.checksums: dict[int, int] = {}
        """Of the chunks that have landed, by their indexes."""
        self.on_commit: Callable[[bytes], None] | None = None
        """Gets the key of each chunk that it has brought, or a part of which it has."""
        self._reads = reads
        self._request = request
        self._number = number
        self._holder = holder
        self._on_event = on_event
        self._on_error = on_error
        self._path = PeerPath.of(holder.name, reads.transport.backend(holder.address), holder.tier)
        self._indexes: list[int] = []
        """Of each want: the index of its chunk in the fetch."""
        self._wants: list[Want] = []
        self._owed = 0
        self._cancel: Callable[[], None] = _do_nothing

    @property
    def is_from_disk(self) -> bool:
        """Whether it reads from this node's own disks."""
        return self._holder.name == OWN_DISK

    @property
    def is_empty(self) -> bool:
        """Whether it has nothing to read."""
        return not self._wants

    @property
    def owed_bytes(self) -> int:
        """The size of the extents that the transport may still write to."""
        return self._owed * self._request.size_bytes

    def add(self, index: int, key: bytes, offset: int) -> None:
        """Read the chunk `key` into the extent at `offset`."""
        request = self._request
        into = self._reads.arena.view(offset, request.size_bytes)
        self._wants.append(Want(key, into, request.part, request.chunk_bytes))
        self._indexes.append(index)

    def begin(self) -> None:
        """Ask the holder."""
        reads = self._reads
        now = reads.clock()
        self._owed = len(self._wants)
        reads.rates.began(self._path, now)
        # The plan ends at the deadline by itself. The transport's limit comes later, so it does not look like a failure
        # of the holder.
        left_s = max(0.0, self._request.deadline - now) + READ_GRACE_S
        self._cancel = reads.transport.start(
            self._holder.address, self._wants, lease_s=left_s, landed=self._on_landings, ended=self._on_ended
        )
        reads.opened(self)
        if reads.on_peer_read is not None and not self.is_from_disk:
            self.on_commit = reads.on_peer_read(self.maker, [want.key for want in self._wants])

    def drop(self, *, late: bool) -> None:
        """Nobody wants anything of it any more. `late`: it did not deliver in time."""
        if not self.is_over:
            self._end(late=late)
            self._cancel()

    def abandon(self) -> None:
        """Its holder is silent: end it as if that had died."""
        if not self.is_over:
            self.drop(late=False)
            self._on_event(ReadFinished(self._number))

    def _end(self, *, late: bool) -> None:
        self.is_over = True
        late_bytes = self._request.size_bytes if late else 0
        self._reads.rates.ended(self._path, self._reads.clock(), late_bytes=late_bytes)

    def _on_landings(self, landings: list[Landing]) -> None:
        if self.is_over:
            return
        try:
            self._take(landings)
        except Exception:
            log.exception("internal error: a read failed")
            self._on_error()
            self.drop(late=False)

    def _on_ended(self) -> None:
        """From here on nothing writes to the extents."""
        self._cancel = _do_nothing  # the transport's function refers to this read
        if not self.is_over:
            self._end(late=False)
            self._on_event(ReadFinished(self._number))
        self._reads.closed(self)

    def _take(self, landings: Sequence[Landing]) -> None:
        """Report all chunks with a good checksum in one event. Most often these are all."""
        reads, indexes, size_bytes = self._reads, self._indexes, self._request.size_bytes
        good = {indexes[landing.index]: landing.checksum for landing in landings if landing.outcome is Outcome.LANDED}
        if good:
            self._owed -= len(good)
            self.checksums |= good
            now = reads.landed_at[self.maker] = reads.clock()
            self._on_event(ChunksReceived(self._number, list(good)))  # the waiters come before the bookkeeping
            reads.rates.answered(self._path, len(good) * size_bytes, now)
            reads.counts["landed"] += len(good)
            reads.counts["bytes"] += len(good) * size_bytes
        if len(good) < len(landings):
            for landing in landings:
                if landing.outcome is not Outcome.LANDED:
                    self._fail(landing)

    def _fail(self, landing: Landing) -> None:
        reads, key = self._reads, self._wants[landing.index].key
        self._owed -= 1
        reads.counts[landing.outcome.value] += 1
        # A chunk that arrived damaged took the time of its bytes. One that the holder itself found damaged was not
        # sent, and has no checksum.
        moved = landing.outcome is Outcome.CORRUPT and landing.checksum
        reads.rates.answered(self._path, self._request.size_bytes if moved else 0, reads.clock())
        why = Reason.EVICTED if landing.outcome is Outcome.NOT_HELD else Reason.DAMAGED
        if why is Reason.EVICTED:
            reads.holders.forget(self._holder.name, key)
        else:
            reads.holders.damaged(self._holder.name, key)
            reads.warn(self._holder.name, key, landing.outcome)
        self._on_event(ChunkFailed(self._number, self._indexes[landing.index], why))


def _do_nothing() -> None:
    pass
