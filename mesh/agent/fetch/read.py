"""Reads: one read from one holder, and the state that all reads of a node share.

A `HolderRead` asks one holder for some chunks of a fetch. It owns their extents in the store. These stay reserved (or
quarantined, after the read was dropped) until the transport reports that nothing can write there any more; nobody waits
for that. Runs on the agent's event loop; the transport moves the bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from kvmesh.agent.fetch.events import ChunkFailed, ChunksReceived, Event, Holder, ReadFinished
from kvmesh.agent.fetch.rates import PeerPath, Rates
from kvmesh.agent.fetch.survey import HolderMap
from kvmesh.agent.store.store import Store
from kvmesh.base.throttle import Throttle
from kvmesh.cost.estimates import FetchRequest
from kvmesh.discovery.limits import WIRE_WARNING_INTERVAL_S
from kvmesh.protocol.arena import Arena
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.agent_stats import OWN_DISK, ReadStats
from kvmesh.transport.interface import Landing, Outcome, Reader, Want
from kvmesh.transport.limits import READ_GRACE_S

READS_CLOSE_S: Final = 5.0
"""How long shutdown waits for the remaining reads to stop writing to the arena."""

log = logging.getLogger(__name__)

type OnPeerRead = Callable[[str, Sequence[bytes]], Callable[[bytes], None]]
"""See `PeerLabels.reading`."""


class ReadRegistry:
    """The shared state of one node's reads, and the reads that may still write to its arena."""

    def __init__(
        self,
        store: Store,
        arena: Arena,
        transport: Reader,
        holders: HolderMap,
        clock: Callable[[], float],
        on_peer_read: OnPeerRead | None,
    ) -> None:
        self.store = store
        self.arena = arena
        self.transport = transport
        self.holders = holders
        self.clock = clock
        self.on_peer_read = on_peer_read

        self.rates = Rates()
        self.counts: Counter[str] = Counter()
        self.landed_at: dict[str, float] = {}
        """Holder name -> the arrival time of its latest chunk. Only holders with open reads have an entry."""

        self._reads_by_holder: Counter[str] = Counter()
        self._open: set[HolderRead] = set()
        self._closed = False
        self._quiet = asyncio.Event()
        """Set after `close`, once nothing writes to the arena any more."""
        self._warnings = Throttle(WIRE_WARNING_INTERVAL_S)

    def stats(self) -> ReadStats:
        """Counters since the start, and what is known of the paths to peers."""
        return {
            "landed": self.counts["landed"],
            "not_held": self.counts["not_held"],
            "wrong_size": self.counts["wrong_size"],
            "corrupt": self.counts["corrupt"],
            "bytes": self.counts["bytes"],
            "reads": self.counts["reads"],
            "hedges": self.counts["hedges"],
            "reassigned": self.counts["reassigned"],
            "refused_by_price": self.counts["refused_by_price"],
            "relayed": self.counts["relayed"],
            "quarantined_bytes": sum(read.owed_bytes for read in self._open if read.is_over),
            "paths": self.rates.document(self.clock()),
        }

    def watch_open(self) -> Callable[[], bool]:
        """A function that tells whether the reads from peers that are open now will store no further chunk."""
        reads = weakref.WeakSet(read for read in self._open if not read.is_from_disk)  # they have views of the arena
        return lambda: all(read.is_over for read in reads)

    def opened(self, read: HolderRead) -> None:
        """Register a read that has started."""
        self._open.add(read)
        self._reads_by_holder[read.maker] += 1
        self.counts["reads"] += 1

    def closed(self, read: HolderRead) -> None:
        """Unregister a read, and free its extents. Call only once nothing can write to them any more."""
        self._open.discard(read)
        others = self._reads_by_holder.pop(read.maker, 0) - 1
        if others > 0:
            self._reads_by_holder[read.maker] = others
        else:
            self.landed_at.pop(read.maker, None)

        self.store.drop_owner(read)
        if self._closed and not self._open:
            self._quiet.set()

    async def close(self) -> None:
        """Wait until nothing writes to the arena any more. Times out after `READS_CLOSE_S`; reads still open then
        are aborted when the transport closes."""
        self._closed = True
        if self._open:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._quiet.wait(), READS_CLOSE_S)

    def warn(self, peer: str, key: bytes, outcome: Outcome) -> None:
        """Log that a chunk from a peer was not usable: at most once a minute for each peer."""
        if self._warnings.is_due(peer, self.clock()):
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
        """`number`: this read's id in its plan.
        `on_event`: receives the read's events.
        `on_error`: aborts the fetch after an internal error."""
        self.maker = holder.name
        """The holder's name, which becomes the `Chunk.maker` of its chunks."""
        self.is_over = False
        """The read has ended or was cancelled, so chunks that still arrive are ignored."""
        self.checksums: dict[int, int] = {}
        """The checksums of the chunks that have arrived, by their indexes."""
        self.on_commit: Callable[[bytes], None] | None = None
        """Called with the key of each chunk that the read has delivered, whole or as a slice."""

        self._reads = reads
        self._request = request
        self._number = number
        self._holder = holder
        self._on_event = on_event
        self._on_error = on_error
        self._path = PeerPath.of(holder.name, reads.transport.backend(holder.address), holder.tier)
        self._indexes: list[int] = []
        """For each entry of `_wants` (the requested chunks), the chunk's index in the fetch."""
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
        """Send the request to the holder."""
        reads = self._reads
        now = reads.clock()
        self._owed = len(self._wants)
        reads.rates.began(self._path, now, self._holder.rtt_s)

        # The plan enforces the deadline itself. The transport's timeout is set later than that, so that a missed
        # deadline is not mistaken for a failure of the holder.
        left_s = max(0.0, self._request.deadline - now) + READ_GRACE_S
        self._cancel = reads.transport.start(
            self._holder.address, self._wants, lease_s=left_s, landed=self._on_landings, ended=self._on_ended
        )

        reads.opened(self)
        if reads.on_peer_read is not None and not self.is_from_disk:
            self.on_commit = reads.on_peer_read(self.maker, [want.key for want in self._wants])

    def drop(self, *, late: bool) -> None:
        """Cancel the read. `late`: it did not deliver in time."""
        if not self.is_over:
            self._end(late=late)
            self._cancel()

    def abandon(self) -> None:
        """Abort the read of an unresponsive holder, and report it to the plan as if the holder had died."""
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
        """Called by the transport once nothing writes to the extents any more."""
        self._cancel = _do_nothing  # break the reference cycle through the transport's cancel function
        if not self.is_over:
            self._end(late=False)
            self._on_event(ReadFinished(self._number))
        self._reads.closed(self)

    def _take(self, landings: Sequence[Landing]) -> None:
        """Report the chunks with a valid checksum (usually all of them) in one event, then each failed chunk."""
        reads = self._reads
        indexes = self._indexes
        size_bytes = self._request.size_bytes

        good = {indexes[landing.index]: landing.checksum for landing in landings if landing.outcome is Outcome.LANDED}
        if good:
            self._owed -= len(good)
            self.checksums |= good
            now = reads.landed_at[self.maker] = reads.clock()
            self._on_event(ChunksReceived(self._number, list(good)))  # wake waiters first, then update stats
            reads.rates.answered(self._path, len(good) * size_bytes, now)
            reads.counts["landed"] += len(good)
            reads.counts["bytes"] += len(good) * size_bytes
            if self._path.peer != OWN_DISK:
                reads.counts["peer_bytes"] += len(good) * size_bytes

        if len(good) < len(landings):
            for landing in landings:
                if landing.outcome is not Outcome.LANDED:
                    self._fail(landing)

    def _fail(self, landing: Landing) -> None:
        reads = self._reads
        key = self._wants[landing.index].key
        self._owed -= 1
        reads.counts[landing.outcome.value] += 1

        # A chunk that arrived corrupt was still transferred, so it counts in the bandwidth measurement. A chunk that
        # the holder itself found corrupt was not sent, and has no checksum.
        was_sent = landing.outcome is Outcome.CORRUPT and landing.checksum
        sent_bytes = self._request.size_bytes if was_sent else 0
        reads.rates.answered(self._path, sent_bytes, reads.clock())

        if landing.outcome is Outcome.NOT_HELD:
            why = Reason.EVICTED
            reads.holders.forget(self._holder.name, key)
        else:
            why = Reason.DAMAGED
            reads.holders.damaged(self._holder.name, key)
            reads.warn(self._holder.name, key, landing.outcome)
        self._on_event(ChunkFailed(self._number, self._indexes[landing.index], why))


def _do_nothing() -> None:
    pass
