"""The leases and reservations of one owner in a store."""

from __future__ import annotations

from dataclasses import dataclass

from kvmesh.store.chunk import Chunk


@dataclass(slots=True)
class Reservation:
    """An extent that an owner may write."""

    chunk: Chunk
    is_speculative: bool
    prefix_end: bytes
    """The last chunk of its prefix that was held at the time of the reservation. That chunk must not be evicted to make
    room for its own continuation."""
    pinned: bool = False
    expires_s: float | None = None
    """The pin and expiry that the writers request. The commit enters them into the `RetentionTable`."""
    is_void: bool = False
    """The chunk was deleted meanwhile, and is not admitted."""


class OwnerState:
    """The keys that one owner has reserved, and the chunks that it has leased."""

    __slots__ = ("counted", "reserved", "together")

    def __init__(self) -> None:
        self.reserved: set[bytes] = set()
        self.together: list[Chunk] = []
        """Leases that were taken in one call. A chunk is listed once for each lease. Most of these leases also end
        together, so they are counted by chunk only when one of them is looked up."""
        self.counted: dict[int, tuple[Chunk, int]] = {}
        """All other leases: offset → chunk and number of leases."""

    def count(self) -> None:
        """Move the leases of `together` into `counted`."""
        for chunk in self.together:
            self.counted[chunk.offset] = (chunk, self.counted.get(chunk.offset, (chunk, 0))[1] + 1)
        self.together = []
