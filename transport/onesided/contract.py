"""One-sided reads: the reader copies the bytes from the holder's arena itself, without the holder's help.

This is the contract between reader.py, which leases and verifies chunks, and a backend that copies bytes (shared
memory, NIXL). A `OneSidedBackend` has an offer for peers, and opens a `RemoteArena` from a peer's offer. A
`RemoteArena` starts a `Transfer` of runs from that peer's arena. Every checksum is verified afterwards. So a transfer
may be wrong, late or incomplete: that costs a chunk, but never delivers a wrong byte.

These interfaces know nothing of leases or chunks. They are all called on the event loop; the backend decides which
thread or process does the copying.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from kvmesh.transport.hashed_buffer import HashedBuffer


@dataclass(frozen=True, slots=True)
class CopyRun:
    """One contiguous run to copy. A part of a chunk may have several, one after the other in a list."""

    remote_offset: int
    """The run's offset in the holder's arena. The caller has checked that the run lies in the arena."""
    into: memoryview
    """Writable, contiguous, and exactly as long as the run."""
    hashed_buffer: HashedBuffer | None = None
    """The hashing wrapper around the whole destination buffer of the requested chunk or slice, which its runs fill in
    list order. A `RemoteArena` whose `hashes` is true writes through this wrapper."""


class Transfer(Protocol):
    """A list of runs that are being copied."""

    async def wait(self) -> None:
        """Wait until all runs are copied. After that, `stop` need not be called. Raises `UnreachableError` if the peer
        or the path to it is lost. May be cancelled and called again: the transfer continues meanwhile."""

    async def stop(self) -> None:
        """Stop copying. When this returns, the transfer can no longer write to its buffers and keeps no view of them.
        Until then the buffers must not be reused. Must be called unless `wait` has returned. Never raises."""


class RemoteArena(Protocol):
    """One peer's arena, to copy from."""

    @property
    def hashes(self) -> bool:
        """Whether transfers write through `CopyRun.hashed_buffer`, so that the checksum is computed during the copy."""

    def start_transfer(self, runs: Sequence[CopyRun]) -> Transfer:
        """Start copying the runs, in list order if the backend preserves order. Does not block. Raises
        `UnreachableError` only if nothing was started."""

    async def close(self) -> None:
        """Stop all transfers, as `Transfer.stop`, and close the link to the peer."""


class OneSidedBackend(Protocol):
    """The local end of a one-sided backend (shared memory or NIXL)."""

    def offer(self) -> bytes:
        """The data that a peer needs to read from this node; empty if nothing can be read."""

    async def open_arena(self, peer_offer: bytes, peer_address: str, reader: bytes) -> RemoteArena:
        """Open the arena of the peer that made this offer. `reader` is the random name under which we hold leases
        there. Raises `UnreachableError` if this backend cannot reach the peer, `ProtocolError` if the offer is
        malformed. The wait is bounded."""

    async def close(self) -> None:
        """Stop serving. The remote arenas are closed already."""
