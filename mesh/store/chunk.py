"""The plain data of a store: its chunks, the leases and reservations of their owners, and its counters."""

from __future__ import annotations

import enum
from dataclasses import dataclass

import msgspec


class ReserveRefusal(enum.IntEnum):
    """Why a reservation got no extent. Negative, so that one field of a message can have an offset or one of these."""

    EXISTS = -1
    """The chunk is held already."""
    BUSY = -2
    """Another client is writing this chunk."""
    FULL = -3
    """There is no room: the rest of the arena is leased, pinned or reserved."""


class Chunk(msgspec.Struct, eq=False, gc=False):
    """One chunk, reserved or held. There may be millions, so the garbage collector does not track them."""

    key: bytes
    space_id: bytes
    offset: int
    size_bytes: int
    checksum: int = 0
    """Set when the chunk is committed."""
    parent: bytes = b""
    """The previous key in the chain; empty if it is unknown."""
    whole: bytes = b""
    """For a slice: the key of its whole chunk. Only this node can use a slice, so it is not in the journal."""
    pinned: bool = False
    """A pin of the `RetentionTable` protects this copy. A copy that was read back from a disk needs no pin."""
    is_kept: bool = False
    """A retention hint protects this copy, within the store's share."""
    copies: int = 0
    """How many copies of this chunk, as to a disk or a cache node, are in progress."""
    made_s: float = 0.0
    """When the chunk was stored on this node, in seconds since 1970."""
    maker: str = ""
    """The source of the chunk: an engine's process, or a node."""
    fetched_from: str = ""
    """The tier of a fetched chunk ("peer" or "disk"). Cleared once the first request that loads it is counted."""
    used_s: float = 0.0
    """When the chunk was last used, on the clock of its store's order."""
    is_duplicate: bool = False
    """The chunk is evicted early, since a peer has it (`duplicates`)."""
    reads: int = 0
    leases: int = 0
    doomed: bool = False
    """The chunk was deleted, has expired or is corrupt."""
    corrupt: bool = False
    """The chunk's bytes do not match its checksum."""
    place: int = 0
    """Identifies a position of a prompt. The chunks of all shards and kinds of layers there share it, and are useful
    only together. 0: unknown."""
    followers: int = 0
    """How many held chunks have this one as their parent."""
    is_transient: bool = False
    """The chunk only passes through memory to or from a disk, which has its whole chain. So it may be evicted before
    its continuation."""
    record: int = 0
    """On a disk: the number of its record."""

    @property
    def is_evictable(self) -> bool:
        """Neither leased, pinned nor kept."""
        return not (self.leases or self.pinned or self.is_kept)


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
            _, count = self.counted.get(chunk.offset, (None, 0))
            self.counted[chunk.offset] = (chunk, count + 1)
        self.together = []


@dataclass(frozen=True, slots=True)
class StoreStats:
    """The state of a store. The last five fields count since its start."""

    capacity_bytes: int
    used_bytes: int
    """The size of the extents of held and reserved chunks, rounded up to pages."""
    chunks: int
    chunk_bytes: int
    leased_chunks: int
    leases: int
    """Two readers of one chunk count as two."""
    pinned_chunks: int
    pinned_bytes: int
    reserved_chunks: int
    quarantined_bytes: int
    """The size of the extents that are not reused because a chunk was corrupted there."""
    kept_chunks: int
    """Chunks that a retention hint protects."""
    kept_bytes: int
    kept_for: dict[str, int]
    """`kept_bytes` by the label of the retention hint; hints without one count under ""."""
    keeps_given_up: int
    """Chunks that lost their retention early, for lack of room."""
    admitted: int
    evicted: int
    """Chunks evicted to make room. Deleted and expired chunks count as removed."""
    removed: int
    refused: int
    """Reservations that found no room."""
    corrupt: int
    """Chunks that were removed because their bytes did not match their checksum any more."""
