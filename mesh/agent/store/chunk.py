"""The plain data of a store: its chunks, the leases and reservations of their owners, and its counters."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec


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
    """A pin in the `RetentionTable` protects this copy from eviction. Not needed for a copy read back from disk."""
    is_kept: bool = False
    """A retention hint protects this copy from eviction, subject to the store's limit on retained bytes."""
    copies: int = 0
    """The number of copy operations in progress on this chunk, for example to a disk or a cache node."""
    made_s: float = 0.0
    """When the chunk was stored on this node, in seconds since 1970."""
    maker: str = ""
    """The source of the chunk: an engine's process, or a node."""
    fetched_from: str = ""
    """The tier of a fetched chunk ("peer" or "disk"). Cleared once the first request that loads it is counted."""
    used_s: float = 0.0
    """When the chunk was last used, on the clock of its store's `Eviction`."""
    is_duplicate: bool = False
    """The chunk is evicted early, since a peer has it (`duplicates`)."""
    reads: int = 0
    leases: int = 0
    doomed: bool = False
    """The chunk was deleted, has expired or is corrupt."""
    corrupt: bool = False
    """The chunk's bytes do not match its checksum."""
    place: int = 0
    """An id for this chunk's position in its prompt; 0 if unknown. The chunks of all shards and layer types at that
    position have the same id, and are useful only together."""
    followers: int = 0
    """How many held chunks have this one as their parent."""
    first_child: bytes = b""
    next_sibling: bytes = b""
    previous_sibling: bytes = b""
    """The keys that link those children into a list; see `Chains`. References would form cycles that nothing frees."""
    is_transient: bool = False
    """The chunk only passes through memory to or from a disk, which has its whole chain. So it may be evicted before
    its children."""
    record: int = 0
    """For a chunk on a disk: the number of its metadata record."""
    may_end_prompt: bool = False
    """A prompt has ended with the chunk; or it came by a drain or a spill, which do not say where prompts end."""

    @property
    def is_evictable(self) -> bool:
        """Neither leased, pinned nor kept."""
        return not (self.leases or self.pinned or self.is_kept)


@dataclass(slots=True)
class Reservation:
    """An extent that an owner may write."""

    chunk: Chunk
    is_speculative: bool
    """It was made by `Store.reserve_copy`, so others may write the same chunk."""
    prefix_end: bytes
    """The key of the chunk's nearest ancestor that was held at the time of the reservation. That ancestor must not be
    evicted to make room for its own descendants."""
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
        """Chunks that were leased in one batch, listed once per lease. A batch is usually also released as a whole, so
        it is moved into `counted` lazily, when a single lease is looked up."""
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
    """The state of a store. The last five fields are cumulative counters."""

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
