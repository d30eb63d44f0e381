"""The data types of a fetch: its request, the holders, and the events and actions of its plan.

Reads and chunks are numbers here; the number of a chunk is its index in the chain. `kvmesh.agent.fetch.plan` explains
what events and actions do.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from kvmesh.protocol.reasons import Reason


class Holder(msgspec.Struct, eq=False):
    """A node that holds chunks of a chain."""

    spans: list[range]
    """The chunks that it holds, by their indexes in the chain."""
    bytes_per_s: float | None = None
    rtt_s: float = 0.0
    name: str = ""
    address: str = ""
    tier: str = "ram"
    on_disk: list[range] = []
    """The parts of `spans` that it has on disk only."""

    @property
    def end(self) -> int:
        """The end of the holder's last span."""
        return self.spans[-1].stop

    def has(self, index: int) -> bool:
        """Whether it holds the chunk at this index of the chain."""
        return any(index in span for span in self.spans)


# --- events ----------------------------------------------------------------------------------------------------------
class FetchStarted(msgspec.Struct, frozen=True):
    """The first event, once."""


class ChunksReceived(msgspec.Struct, frozen=True):
    """A read delivered chunks."""

    read: int
    chunks: Sequence[int]


class ChunkFailed(msgspec.Struct, frozen=True):
    """A read will not deliver a chunk: the holder does not have it, or it is corrupt."""

    read: int
    chunk: int
    reason: Reason = Reason.EVICTED


class ChunkAlreadyStored(msgspec.Struct, frozen=True):
    """A chunk that a read was to deliver is in the store already."""

    read: int
    chunk: int


class ReservationFailed(msgspec.Struct, frozen=True):
    """No arena memory could be reserved for these chunks, so the read does not request them."""

    read: int
    chunks: tuple[int, ...]


class ReadFinished(msgspec.Struct, frozen=True):
    """A read will deliver nothing more, even if chunks are missing."""

    read: int


class TimerFired(msgspec.Struct, frozen=True):
    """The timer of `SetTimer` has expired."""


class Referred(msgspec.Struct, frozen=True):
    """A holder has answered the query for a relay (`kvmesh.agent.fetch.relay`): read the first `chunks` chunks from
    that relay, which is appended to the holder list. `chunks` is 0 if there is no relay."""

    holder: int
    chunks: int = 0
    depth: int = 0


type ReadEvent = ChunkFailed | ChunkAlreadyStored | ReservationFailed | ReadFinished
type Event = FetchStarted | ChunksReceived | ReadEvent | Referred | TimerFired


# --- actions ---------------------------------------------------------------------------------------------------------
class StartRead(msgspec.Struct, frozen=True):
    """Read `chunks` in order, each into its own arena extent. `holder` is an index into the plan's holder list."""

    read: int
    holder: int
    chunks: tuple[int, ...]
    hedge: bool = False


class CommitChunks(msgspec.Struct, frozen=True):
    """Commit these chunks to the store, using the data that `read` delivered."""

    read: int
    chunks: Sequence[int]


class StopRead(msgspec.Struct, frozen=True):
    """Cancel a read. `late`: it did not deliver in time."""

    read: int
    late: bool


class FailChunks(msgspec.Struct, frozen=True):
    """Report these chunks as misses."""

    chunks: tuple[int, ...]
    reason: Reason


class SetTimer(msgspec.Struct, frozen=True):
    """Send a `TimerFired` at this time. This replaces the previous timer."""

    at: float


class FinishFetch(msgspec.Struct, frozen=True):
    """The last action: every chunk has arrived or failed."""


type Action = StartRead | CommitChunks | StopRead | FailChunks | SetTimer | FinishFetch
