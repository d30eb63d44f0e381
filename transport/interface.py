"""The interface between the mesh and its data plane.

A *transport* is one node's end of the data plane. It serves *calls* (RPCs: one small request, one response) and *reads*
(bulk transfers of chunks from this node's arena), and sends both to other nodes. `kvmesh.transport.memory` and
`kvmesh.transport.zmq.transport` behave alike. One contract test runs against both, and against the transport that an
agent opens (tests/transport/test_contract.py).

The terms of a read:

    reader, holder    the node that fetches chunks, and the peer that has them
    want              one requested chunk, or part of one, with its destination buffer
    landing           the result of one want; a chunk has *landed* when it is received and verified
    loan              a reference that keeps a chunk unchanged in the holder's arena while it is transferred
    credit            flow control: the bytes that the holder may send before the reader grants more

The rules of a read:

1. Each wanted chunk has exactly one landing, in any order, unless the read ends first (deadline, close, lost peer). A
   chunk without a landing is a miss. A read never raises for what a peer does.
2. `Outcome.LANDED` means: all bytes are in `Want.into`, and their checksum equals the one computed at put. Before it
   serves a part, the holder verifies the whole chunk against that checksum.
3. `Want.into` may be written until `Reading.close()` has returned, whatever the outcome. Until then the buffer is
   quarantined: the caller must not use it for anything else.
4. A holder sends no more than the reader's credit allows. So a slow reader keeps chunks on loan for longer, but does
   not make the holder buffer data.

This module knows nothing of sockets, of the arena, or of which node has which chunk.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec

from kvmesh.transport.counters import Counters


@dataclass(frozen=True, slots=True)
class Region:
    """A node's arena, described for backends that copy from it without the holder's help."""

    fd: int
    """The memfd. Its owner keeps it open until the transport is closed."""
    address: int
    """The arena's address in this process, where it is mapped writable."""
    size_bytes: int


class Loan(Protocol):
    """A chunk lent to the transport. Its bytes do not change until `release`."""

    @property
    def buffer(self) -> memoryview:
        """The chunk's bytes, in the arena."""

    @property
    def offset(self) -> int:
        """The chunk's offset in the arena."""

    @property
    def checksum(self) -> int:
        """XXH3-64 of the bytes, computed when the chunk was stored."""

    def release(self) -> None:
        """End the loan, so that the chunk can be evicted again. Thread-safe, non-blocking and idempotent."""


class ChunkSource(Protocol):
    """The chunks that peers may read."""

    @property
    def region(self) -> Region | None:
        """The arena that contains every lent chunk; None if no other process can map it."""

    def lend(self, key: bytes) -> Loan | None:
        """Lend the chunk `key`, which protects it from eviction until the loan is released. Returns None if this node
        does not have it. Called on the event loop."""

    def suspect(self, key: bytes) -> None:
        """Report that the chunk `key` may be corrupt, as the transport or a reader has found. The source verifies its
        copy later, and drops it if it is corrupt. Called on the event loop; returns at once."""


class BringingSource(ChunkSource, Protocol):
    """A source that also has chunks outside the arena, such as on disk, and can load them into it."""

    def bring(self, keys: Sequence[bytes]) -> asyncio.Future[Any] | None:
        """Start loading chunks into the arena, so that `lend` finds them. The future is done when each is loaded or has
        failed to load. It never raises, and must not be cancelled. Returns None if nothing has to be loaded. Called on
        the event loop."""


type CallHandler = Callable[[bytes], Awaitable[bytes]]
"""Handles one call and returns the response. It may wait (a long poll). If it raises, the caller gets an error."""


class Outcome(enum.Enum):
    """How the read of one chunk ended."""

    LANDED = "landed"
    NOT_HELD = "not_held"
    """The holder does not have the chunk (any more)."""
    WRONG_SIZE = "wrong_size"
    """The holder's chunk and the buffer differ in size. Nothing was written."""
    CORRUPT = "corrupt"
    """The bytes do not match the holder's checksum."""


@dataclass(frozen=True, slots=True)
class Slice:
    """A regular part of a chunk: `count` runs of `run_bytes`. The first starts at `offset_bytes`, the next ones
    `stride_bytes` apart.

    A byte range is one run. Of ``[layers, 2, heads, tokens, head_dim]``, a range of layers is one run, and a range of
    heads has a run for each layer's K and V. A read delivers the runs back to back, without the gaps.
    """

    offset_bytes: int
    run_bytes: int
    stride_bytes: int = 0
    """From the start of a run to the start of the next, at least `run_bytes`. Unused for one run."""
    count: int = 1

    @property
    def bytes(self) -> int:
        """The size of all runs together."""
        return self.run_bytes * self.count

    @property
    def end(self) -> int:
        """The offset just past the last run, which is the minimum size of a chunk that contains this slice."""
        return self.offset_bytes + self.stride_bytes * (self.count - 1) + self.run_bytes


class Want(msgspec.Struct, frozen=True):
    """A request for one chunk, or a part of one, with its destination buffer. List the parts of one chunk
    consecutively, so that the holder verifies the chunk only once."""

    key: bytes
    into: memoryview
    """Writable and contiguous, with exactly the size of the chunk, or of the part."""
    part: Slice | None = None
    """The slice to read, or None for the whole chunk."""
    chunk_bytes: int = 0
    """The size of the whole chunk, if only a part is read."""

    @property
    def whole_bytes(self) -> int:
        """The size that the holder's chunk must have."""
        return self.chunk_bytes if self.part is not None else self.into.nbytes


class Landing(msgspec.Struct, frozen=True, gc=False):
    """The result of reading one requested chunk (`Want`). `index` is that chunk's position in the request."""

    index: int
    outcome: Outcome
    checksum: int
    """XXH3-64 of what was read, from the holder; 0 if there is none."""


type OnLandings = Callable[[list[Landing]], None]
type OnReadEnded = Callable[[], None]
type CancelRead = Callable[[], None]


class Reading(Protocol):
    """A read in progress: an asynchronous iterator over batches of per-chunk results (`Landing`)."""

    def __aiter__(self) -> AsyncIterator[list[Landing]]: ...

    async def __anext__(self) -> list[Landing]:
        """The next non-empty batch of results. Iteration ends after the last chunk, at the deadline, or when the peer
        is lost."""

    async def close(self) -> None:
        """Cancel the rest of the read. When this returns, no buffer of the read is written again."""


type TransportStats = Counters
"""The public name of `Counters`."""


class Reader(Protocol):
    """The methods of a `Transport` that a fetch uses."""

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        """See `Transport.start`."""

    def backend(self, address: str) -> str:
        """See `Transport.backend`."""


class Transport(Protocol):
    """One node's end of the data plane."""

    @property
    def address(self) -> str:
        """The address for peers, e.g. ``127.0.0.1:41235``."""

    async def call(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        """Send `request` to the transport at `address` and return its handler's response.

        Raises `UnreachableError` if there is none within `timeout_s`, `ProtocolError` if the peer refused the request.
        """

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        """Start to read chunks from the holder at `address`. No callback runs inside this call.

        `landed` is called with the per-chunk results, in one batch per event loop iteration.
        `ended` is called exactly once, when no buffer of the read can be written any more: after the last result, a
        lost peer, or a cancel.
        The returned function cancels the rest of the read.

        The holder keeps the read for at most `lease_s`. To end a read in time, cancel it `READ_GRACE_S` before that:
        the chunks received by then are still reported.
        """

    def read(self, address: str, wants: Sequence[Want], *, deadline_s: float) -> Reading:
        """Like `start`, but returns an iterator over the per-chunk results. The read ends after `deadline_s`."""

    def backend(self, address: str) -> str:
        """The backend that would read from `address`, as far as it is known now. Measured bandwidth is recorded per
        backend."""

    def came_by(self, address: str) -> str:
        """The backend that delivered the latest bytes from `address`. Until there are any, the same as `backend`."""

    def stats(self) -> Counters:
        """A copy of the counters."""

    async def close(self) -> None:
        """Cancel every read and call, release every loan, and free the address."""
