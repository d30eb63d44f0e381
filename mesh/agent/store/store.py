"""The store: which chunks this node has, where in the arena, and which of them may be evicted.

The states of a chunk: *reserved* (an owner may write the extent; nobody else sees it) → *held* (it never changes, and
may be leased any number of times) → *evicted*. The rules:

| a chunk that is | may be evicted | may be read |
|---|---|---|
| reserved | no: its extent is freed when its owner abandons it or goes away | no |
| held | yes, in the order of `eviction` | yes |
| leased | no | yes |
| pinned | no, until unpinned or deleted | yes |
| kept for a time | after all others (`keeps`) | yes |
| doomed: deleted or expired while leased | at its last release | only by owners that have a lease |
| quarantined: its bytes are wrong | never: its extent is not used for a while | no |

A new chunk never evicts its own prefix. If a prompt is longer than the arena, its prefix stays and the rest is refused.
Pins, expiry and retention hints are in the node's `RetentionTable`.

An *owner* has leases and reservations: one connection of a client, one get, one read from a peer. When an owner goes,
all of them end at once.

Sans-IO: the time comes in as `now` (monotonic seconds), and two callbacks report admissions and evictions. It never
touches the bytes. Runs on the agent's event loop.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Final

from kvmesh.agent.store.arena_eraser import ArenaEraser
from kvmesh.agent.store.chunk import Chunk, OwnerState, Reservation, StoreStats
from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.extents import ExtentAllocator
from kvmesh.agent.store.keeps import KeptChunks
from kvmesh.agent.store.pins import PinnedChunks
from kvmesh.agent.store.places import UNKNOWN_POSITION, Position, PrefixPlaces
from kvmesh.agent.store.retention import RetentionTable, later
from kvmesh.agent.store.room import RoomMaker, RoomRequest
from kvmesh.base.bounded import BoundedDict
from kvmesh.protocol.arena import page_aligned
from kvmesh.protocol.messages import ReserveRefusal

QUARANTINE_SHARE: Final = 16
"""The extents of corrupt chunks are not reused, up to this fraction (1/n) of the arena: memory that has flipped a bit
may do so again."""
KEEP_SHARE_DEFAULT: Final = 0.5
"""The default of ``--keep-share``. At 1.0, a few clients that always retain cost others more hits than they gain."""
REFUSED_REMEMBERED_MAX: Final = 16_384
"""How many refused chunk keys are remembered. An engine saves a prompt in pieces, and the chunks that follow a refused
one must be refused too."""
PINS_CHECKED_MAX: Final = 4096
"""Before evicting, a disk checks that the new chunk fits between its pinned chunks. Above this many pinned chunks, the
check is skipped."""
NO_OFFSET: Final = -1

Owner = Hashable


class Store:
    """The chunks of one node. `on_admit(chunk)` and `on_evict(chunk)` are called for each change, in order."""

    def __init__(
        self,
        capacity_bytes: int,
        *,
        on_admit: Callable[[Chunk], None],
        on_evict: Callable[[Chunk], None],
        keep_share: float = KEEP_SHARE_DEFAULT,
        retention: RetentionTable | None = None,
        order: Eviction | None = None,
        copy: Callable[[int, int, int], None] | None = None,
        eraser: ArenaEraser | None = None,
        before_eviction: Callable[[Chunk, bytes], None] = lambda _victim, _key: None,
    ) -> None:
        """Create an empty store.

        `keep_share`: the fraction of the capacity that retention hints may protect.
        `retention`: the node's table, if this store is only part of a tier, like the index of one disk. By default the
            store creates a new table, and registers itself as its tier.
        `copy(source, target, size)`: moves bytes between offsets. Without it, chunks never change their offset.
        `eraser`: overwrites freed extents, for `erase_free`.
        """
        self.retention = retention or RetentionTable()
        if retention is None:
            self.retention.tiers.append(self)

        self.order = order or Eviction()
        self.kept = KeptChunks(int(keep_share * capacity_bytes), self.order.update_protection)
        self.pins = PinnedChunks()
        self.extents = ExtentAllocator(capacity_bytes, eraser)
        self._room = RoomMaker(self.extents, self.order, self.kept, self._evict, self._move if copy else None)
        self.by_offset = self._room.by_offset
        """The held chunks, by offset."""
        self.capacity_bytes = self.extents.capacity_bytes
        self.is_draining = False
        """A draining store refuses the puts of clients."""
        self.space_bytes: dict[bytes, int] = {}
        """The bytes of the held chunks, by namespace."""
        self.is_withheld: Callable[[Chunk], bool] | None = None
        """Set during a purge. Nobody gets a lease of the chunks for which it is true."""
        self.before_eviction = before_eviction
        """Called with a victim, while it still has its retention, and with the key of the chunk that needs its room."""

        self._copy = copy
        self._eraser = eraser
        self._chunks = self.order.chunks
        self._places = PrefixPlaces(self._chunks)
        self._slices: dict[bytes, set[bytes]] = {}  # the keys of held slices, by the key of their whole chunk

        self._reserved: dict[tuple[bytes, Owner], Reservation] = {}
        self._writers: dict[bytes, Reservation] = {}  # the reservations of puts: one for each key
        self._refused: BoundedDict[bytes, None] = BoundedDict(REFUSED_REMEMBERED_MAX)
        """The keys of chunks that were refused for lack of room, the newest last. Their children are refused too."""
        self._quarantined: deque[Chunk] = deque()

        self._owners: dict[Owner, OwnerState] = {}
        self._on_admit = on_admit
        self._on_evict = on_evict
        self._leased: set[Chunk] = set()
        self._doomed_chunks = 0
        """The number of chunks in `_leased` that were removed from the store, but still have readers."""
        self._counts: Counter[str] = Counter()

    # --- owners ----------------------------------------------------------------------------------------------------
    def add_owner(self, owner: Owner) -> None:
        """Register `owner`, so that it may reserve and lease."""
        assert owner not in self._owners
        self._owners[owner] = OwnerState()

    def drop_owner(self, owner: Owner) -> None:
        """End all leases and reservations of `owner`. An unknown owner is ignored."""
        state = self._owners.get(owner)
        if state is None:
            return

        for key in list(state.reserved):
            self.abandon(owner, key)
        del self._owners[owner]

        self.order.read(state.together)
        leased = self._leased
        for chunk in state.together:
            if chunk.doomed:
                self._return_leases(chunk, 1)
                continue
            chunk.leases -= 1  # `_return_leases`, inlined to save a function call per chunk
            if not chunk.leases:
                leased.remove(chunk)

        for chunk, count in state.counted.values():
            self._return_leases(chunk, count)

    # --- writing ---------------------------------------------------------------------------------------------------
    def reserve(
        self,
        owner: Owner,
        key: bytes,
        space_id: bytes,
        size_bytes: int,
        *,
        parent: bytes = b"",
        position: Position = UNKNOWN_POSITION,
        pinned: bool = False,
        expires_s: float | None = None,
        now: float = 0.0,
    ) -> int:
        """For a put: the offset of an extent that only `owner` writes, or a `ReserveRefusal`. Evicts what it must::

            held                 reserved    new
            [ A ]-[ B ]-[ C ]----[ D ]-------[ E ]      the chain of `key`; `parent` is D
            [ a ]-[ b ]-[ c ]-[ d ]-[ e ]-[ f ]         the same prompt in another shard or layer type

        No chunk up to E is evicted for it: neither its ancestors, nor a to e, which `position` identifies. `pinned` and
        `expires_s` also apply if the chunk is held already, or if another owner is writing it.
        """
        self._before_reserving(key, key, parent, position, now)
        if self.retention.holds(key):
            self.retention.prolong([key], pinned=pinned, expires_s=expires_s)
        if key in self._chunks:
            return ReserveRefusal.EXISTS

        if writing := self._writers.get(key):
            writing.pinned |= pinned
            writing.expires_s = later(writing.expires_s, expires_s)
            return ReserveRefusal.BUSY
        if (key, owner) in self._reserved:
            return ReserveRefusal.BUSY
        if self.is_draining:
            return self._refuse(key, is_transient=False)

        chunk = Chunk(key, space_id, NO_OFFSET, size_bytes, parent=parent, place=position.place)
        reservation = Reservation(chunk, False, self._held_prefix_end(owner, parent), pinned, expires_s)
        offset = self._allocate(owner, reservation, position, evicts_kept=True)
        if offset >= 0:
            self._writers[key] = reservation
        return offset

    def reserve_copy(
        self,
        owner: Owner,
        key: bytes,
        space_id: bytes,
        size_bytes: int,
        *,
        parent: bytes = b"",
        position: Position = UNKNOWN_POSITION,
        whole: bytes = b"",
        is_transient: bool = False,
        evicts_kept: bool = True,
        now: float = 0.0,
    ) -> int:
        """As `reserve`, for a copy from a peer or another tier. That may fail, so it must not block other writers: they
        may write the same chunk meanwhile, and the first commit wins. It sets no pin or expiry.

        `whole`, `is_transient`: see `Chunk`. `evicts_kept`: if false, it is refused rather than evict a retained chunk.
        """
        self._before_reserving(key, whole or key, parent, position, now)
        if key in self._chunks:
            return ReserveRefusal.EXISTS
        if (key, owner) in self._reserved:
            return ReserveRefusal.BUSY

        chunk = Chunk(
            key, space_id, NO_OFFSET, size_bytes, parent=parent, whole=whole, place=position.place,
            is_transient=is_transient,
        )  # fmt: skip
        prefix_end = b"" if is_transient else self._held_prefix_end(owner, parent)
        return self._allocate(owner, Reservation(chunk, True, prefix_end), position, evicts_kept=evicts_kept)

    def commit(
        self, owner: Owner, key: bytes, checksum: int, made_s: float = 0.0, maker: str = "", used_s: float = 0.0
    ) -> Chunk | None:
        """Admit the reserved chunk `key`, whose bytes are written. None if `owner` has no such reservation, if
        another owner was first, or if the chunk was deleted meanwhile: then the extent is freed.

        `used_s`: the chunk's last use in another tier. By default it counts as just used.
        """
        reservation = self._take_reservation(owner, key)
        if reservation is None:
            return None

        chunk = reservation.chunk
        if not (reservation.is_speculative or reservation.is_void):
            self.retention.begin(key, pinned=reservation.pinned, expires_s=reservation.expires_s)
        if reservation.is_void or key in self._chunks:
            self.extents.free(chunk.offset, chunk.size_bytes)
            return None

        if self._eraser is not None:
            self._eraser.filled(chunk.offset, chunk.size_bytes)

        chunk.checksum = checksum
        chunk.made_s = made_s
        chunk.maker = maker
        chunk.used_s = used_s
        self._add(chunk)
        if key in self.retention.pinned or key in self.retention.kept:
            self.retain([key], pins=not reservation.is_speculative)

        self._counts["admitted"] += 1
        self._on_admit(chunk)
        return chunk

    def abandon(self, owner: Owner, key: bytes) -> None:
        """Cancel a reservation. Call it only when nothing can write to its extent any more."""
        reservation = self._take_reservation(owner, key)
        if reservation is not None:
            self.extents.free(reservation.chunk.offset, reservation.chunk.size_bytes)

    # --- reading ---------------------------------------------------------------------------------------------------
    def get(self, key: bytes) -> Chunk | None:
        """The held chunk `key`. Does not lease it, or count as a use."""
        return self._chunks.get(key)

    def prefix_length(self, chain: Sequence[bytes]) -> int:
        """The length in chunks of the held prefix of `chain`."""
        return next((count for count, key in enumerate(chain) if key not in self._chunks), len(chain))

    def lease(self, owner: Owner, key: bytes, now: float) -> Chunk | None:
        """Lease the chunk `key` for `owner`, which may lease it several times. None if the chunk is not held, or if
        the owner is unknown."""
        if self.retention.expiring:
            self.retention.expire([key], now)
        chunk = self._chunks.get(key)
        if chunk is None or owner not in self._owners or (self.is_withheld is not None and self.is_withheld(chunk)):
            return None

        leases = self._settle_leases(owner)
        _, count = leases.get(chunk.offset, (chunk, 0))
        leases[chunk.offset] = (chunk, count + 1)

        chunk.leases += 1
        chunk.reads += 1
        self._leased.add(chunk)
        return chunk

    def lease_all(self, owner: Owner, chain: Sequence[bytes], now: float) -> list[Chunk]:
        """Lease the chunks of `chain` that are held, in its order. They count as used (see `touch`) only when these
        leases end or are looked up. Until then they cannot be evicted anyway, and the caller does not wait for the
        bookkeeping."""
        state = self._owners.get(owner)
        if state is None:
            return []
        if self.retention.expiring:
            self.retention.expire(chain, now)

        leased = [chunk for chunk in map(self._chunks.get, chain) if chunk is not None]
        if self.is_withheld is not None:
            leased = list(itertools.filterfalse(self.is_withheld, leased))
        for chunk in leased:
            chunk.leases += 1
            chunk.reads += 1

        self._leased.update(leased)
        state.together += leased
        return leased

    def touch(self, keys: Iterable[bytes], *, is_hit: bool = False) -> None:
        """Mark the chunks `keys` as recently used. `is_hit`: the use is a cache hit of a request."""
        self.order.used(keys, is_hit=is_hit)

    def touch_piece(self, keys: Sequence[bytes], *, is_hit: bool = False) -> None:
        """As `touch`, for one of the many pieces in which a long prompt is saved or loaded."""
        self.order.piece_used(keys, is_hit=is_hit)

    def release(self, owner: Owner, chunk: Chunk) -> bool:
        """Release one lease on `chunk`. Returns False if `owner` has none."""
        leases = self._settle_leases(owner)
        leased_chunk, count = leases.get(chunk.offset, (None, 0))
        if leased_chunk is not chunk:
            return False

        if count == 1:
            del leases[chunk.offset]
        else:
            leases[chunk.offset] = (chunk, count - 1)
        self._return_leases(chunk, 1)
        return True

    def leased(self, owner: Owner, offset: int) -> Chunk | None:
        """The chunk at `offset`, if `owner` has a lease of it."""
        chunk, _ = self._settle_leases(owner).get(offset, (None, 0))
        return chunk

    def room_bytes(self) -> int:
        """How much room reservations could get now: all that is not leased, pinned, reserved or quarantined."""
        in_use_bytes = sum(page_aligned(chunk.size_bytes) for chunk in self._in_use() if not chunk.pinned)
        return self.capacity_bytes - self.pins.extent_bytes - in_use_bytes

    def fixed_extents(self) -> list[tuple[int, int]]:
        """See `Occupancy.fixed_extents`."""
        fixed = self._in_use()
        if self._copy is None and len(self.pins.chunks) <= PINS_CHECKED_MAX:
            fixed += self.pins.chunks
        return [(chunk.offset, chunk.size_bytes) for chunk in fixed]

    def lease_count(self, owner: Owner) -> int:
        """How many chunks `owner` has leases of."""
        return len(self._settle_leases(owner))

    # --- restoring and copying -------------------------------------------------------------------------------------
    def prepare_restore(self, chunks: Sequence[Chunk]) -> None:
        """Enter the chunks of a previous run into the eviction order, the coldest first. The store must be unused.

        Any thread may call this. It is separate from `restore` because hash tables that are filled in lockstep also
        resize at the same moment, which would stall the event loop.
        """
        for chunk in chunks:
            self.by_offset[chunk.offset] = chunk
        self.order.rank_ahead(chunks)

    def restore(self, chunks: Iterable[Chunk]) -> None:
        """Add chunks that `prepare_restore` has ranked, and whose extents are allocated. `on_admit` is not called."""
        for chunk in chunks:
            self._add(chunk, is_ranked=True)

    def hottest(self) -> list[Chunk]:
        """All chunks, the most valuable first."""
        return self.order.hottest()

    def arriving(self) -> Iterator[Chunk]:
        """The chunks that are being written, and will be admitted."""
        return (reservation.chunk for reservation in self._reserved.values() if not reservation.is_void)

    def copies_of(self, key: bytes) -> list[Chunk]:
        """The held slices of the chunk `key`, and that chunk if it is held."""
        keys = [*self._slices.get(key, ()), key]
        return [chunk for chunk in map(self._chunks.get, keys) if chunk is not None]

    def is_written(self, key: bytes) -> bool:
        """Whether a client has reserved this chunk."""
        return key in self._writers

    def begin_copy(self, key: bytes) -> Chunk | None:
        """Protect a chunk from eviction while it is copied elsewhere, without changing its LRU position. `end_copy`
        must follow. None if the chunk is not held."""
        chunk = self._chunks.get(key)
        if chunk is None:
            return None

        chunk.copies += 1
        chunk.leases += 1
        self._leased.add(chunk)
        return chunk

    def end_copy(self, chunk: Chunk) -> None:
        """End the protection of `begin_copy`, whether or not the copy succeeded."""
        chunk.copies -= 1
        self._return_leases(chunk, 1)

    # --- as a tier of the retention table ----------------------------------------------------------------------------
    def holds(self, key: bytes) -> bool:
        """See `Tier.holds`."""
        return key in self._chunks or key in self._slices

    def retain(self, keys: Sequence[bytes], *, pins: bool = False) -> None:
        """See `Tier.retain`."""
        for chunk in filter(None, map(self._chunks.get, reversed(keys))):  # last chunks lose retention first
            keep = self.retention.kept.get(chunk.key)
            if keep is not None:
                self.kept.add(chunk, keep.label)
            else:
                self.kept.end(chunk)

            self.pins.set(chunk, is_pinned=(pins or chunk.pinned) and chunk.key in self.retention.pinned)
            self.order.update_protection(chunk)

    def relabel(self, keys: Sequence[bytes]) -> None:
        """See `Tier.relabel`. Memory has no copy of the labels."""

    def delete(self, keys: Collection[bytes]) -> set[bytes]:
        """See `Tier.delete`. The bytes of a leased chunk stay until its last release."""
        for reservation in self._reserved.values():
            if not reservation.is_void and (reservation.chunk.whole or reservation.chunk.key) in keys:
                reservation.is_void = True
                self._writers.pop(reservation.chunk.key, None)

        held_keys = set(filter(self.holds, keys))
        for key in held_keys:
            for chunk in self.copies_of(key):
                self._remove(chunk)
        return held_keys

    def evict(self, victims: Iterable[Chunk], key: bytes) -> None:
        """Evict chunks that `order` has just named as its next victims, ahead of the write of the chunk `key`."""
        for victim in victims:
            self._evict(victim, key)
            self.extents.free(victim.offset, victim.size_bytes)

    def quarantine(self, chunk: Chunk) -> bool:
        """Remove a corrupt chunk, and do not reuse its extent for a while. False if the chunk is not held any more."""
        if self._chunks.get(chunk.key) is not chunk:
            return False
        chunk.corrupt = True
        self._counts["corrupt"] += 1
        self._remove(chunk)
        return True

    def erase_free(self) -> None:
        """Begin to zero all bytes that belong to no chunk. The extent of a deleted chunk that is still leased follows
        at its last release, and that of a reservation if it is not committed."""
        if self._eraser is not None:
            doomed = [chunk for chunk in self._leased if chunk.doomed]
            reserved = [reservation.chunk for reservation in self._reserved.values()]
            self._eraser.erase(chunk.offset for chunk in (*doomed, *reserved))

    @property
    def is_erasing(self) -> bool:
        """Whether `erase_free` is still zeroing extents that were free. It waits for no lease or reservation."""
        return self._eraser is not None and self._eraser.is_erasing

    def stats(self) -> StoreStats:
        """A copy of the counters."""
        return StoreStats(
            capacity_bytes=self.extents.capacity_bytes,
            used_bytes=self.extents.capacity_bytes - self.extents.free_bytes,
            chunks=len(self._chunks),
            chunk_bytes=sum(self.space_bytes.values()),
            leased_chunks=len(self._leased),
            leases=sum(chunk.leases for chunk in self._leased),
            pinned_chunks=len(self.pins.chunks),
            pinned_bytes=self.pins.chunk_bytes,
            reserved_chunks=len(self._reserved),
            quarantined_bytes=self._quarantined_bytes(),
            kept_chunks=len(self.kept.chunks),
            kept_bytes=self.kept.kept_bytes,
            kept_for=dict(self.kept.bytes_by_label),
            keeps_given_up=self.kept.given_up,
            **{name: self._counts[name] for name in ("admitted", "evicted", "removed", "refused", "corrupt")},
        )

    # --- internals -------------------------------------------------------------------------------------------------
    def _settle_leases(self, owner: Owner) -> dict[int, tuple[Chunk, int]]:
        """Do the bookkeeping that `lease_all` has put off, which marks those chunks as used.

        Returns the owner's leases: by offset, the chunk and its number of leases. An unknown owner has none.
        """
        state = self._owners.get(owner)
        if state is None:
            return {}

        if state.together:
            self.touch_piece([chunk.key for chunk in state.together], is_hit=True)
            state.count()
        return state.counted

    def _before_reserving(self, key: bytes, whole: bytes, parent: bytes, position: Position, now: float) -> None:
        """Note the chunk's position, and delete a copy of it that has expired."""
        if position.place:
            self._places.extend(parent, key, position.place)
        if self.retention.expiring:
            self.retention.expire([whole], now)

    def _allocate(self, owner: Owner, reservation: Reservation, position: Position, *, evicts_kept: bool) -> int:
        """Give the reservation's chunk an extent, and enter it. Returns the offset, or a `ReserveRefusal`."""
        chunk = reservation.chunk
        if owner not in self._owners:
            return self._refuse(chunk.key, is_transient=chunk.is_transient)

        offset = self.extents.allocate(chunk.size_bytes)
        if offset is None:
            offset = self._make_room(chunk, reservation.prefix_end, position, evicts_kept=evicts_kept)
        if offset is None:
            return self._refuse(chunk.key, is_transient=chunk.is_transient)

        chunk.offset = offset
        self._reserved[chunk.key, owner] = reservation
        self._owners[owner].reserved.add(chunk.key)
        self._refused.pop(chunk.key, None)
        return offset

    def _take_reservation(self, owner: Owner, key: bytes) -> Reservation | None:
        reservation = self._reserved.pop((key, owner), None)
        if reservation is not None:
            self._owners[owner].reserved.discard(key)
            if not (reservation.is_speculative or reservation.is_void):
                del self._writers[key]
        return reservation

    def _held_prefix_end(self, owner: Owner, parent: bytes) -> bytes:
        """The key `parent`, or if `owner` has only reserved that chunk, its nearest ancestor that is not reserved."""
        reservation = self._reserved.get((parent, owner))
        return parent if reservation is None else reservation.prefix_end

    def _refuse(self, key: bytes, *, is_transient: bool) -> ReserveRefusal:
        self._counts["refused"] += 1
        if not is_transient:
            self._refused.put(key, None)
        return ReserveRefusal.FULL

    def _in_use(self) -> list[Chunk]:
        """The chunks whose extents are leased, reserved or quarantined."""
        reserved = [reservation.chunk for reservation in self._reserved.values()]
        return [*self._leased, *reserved, *self._quarantined]

    def _quarantined_bytes(self) -> int:
        return sum(page_aligned(chunk.size_bytes) for chunk in self._quarantined)

    def _make_room(self, chunk: Chunk, prefix_end: bytes, position: Position, *, evicts_kept: bool) -> int | None:
        """Evict chunks for a new one. Returns the offset of its extent, or None if it must be refused."""
        if prefix_end in self._refused:
            return None

        leased_chunks = len(self._leased) - self._doomed_chunks
        if leased_chunks >= len(self._chunks) and self.extents.free_bytes < chunk.size_bytes:
            return None  # all chunks are leased, so skip the search for a victim

        spared = self._places.up_to(chunk.key, prefix_end, position.prefix_places) if position.place else ()
        request = RoomRequest(chunk.key, page_aligned(chunk.size_bytes), prefix_end, spared, evicts_kept)
        return self._room.allocate(request, self)

    def _add(self, chunk: Chunk, *, is_ranked: bool = False) -> None:
        self.order.add(chunk, is_ranked=is_ranked)
        self._room.by_offset[chunk.offset] = chunk
        self.space_bytes[chunk.space_id] = self.space_bytes.get(chunk.space_id, 0) + chunk.size_bytes
        if chunk.whole:
            self._slices.setdefault(chunk.whole, set()).add(chunk.key)

    def _move(self, chunk: Chunk, offset: int) -> None:
        assert self._copy is not None
        self._copy(chunk.offset, offset, chunk.size_bytes)
        if self._eraser is not None:
            self._eraser.filled(offset, chunk.size_bytes)

        self._room.by_offset[offset] = self._room.by_offset.pop(chunk.offset)
        chunk.offset = offset

    def _evict(self, chunk: Chunk, key: bytes) -> None:
        self._counts["evicted"] += 1
        self.before_eviction(chunk, key)
        self._forget(chunk)

    def _remove(self, chunk: Chunk) -> None:
        self._counts["removed"] += 1
        chunk.doomed = True
        self.pins.set(chunk, is_pinned=False)
        self._forget(chunk)

        if chunk.leases:
            self._doomed_chunks += 1
        else:
            self._clear(chunk)

    def _clear(self, chunk: Chunk) -> None:
        """Free the extent of a removed chunk, or quarantine it if the chunk was corrupt."""
        if not chunk.corrupt:
            self.extents.free(chunk.offset, chunk.size_bytes)
            return

        if self._eraser is not None:
            self._eraser.vacated(chunk.offset, chunk.size_bytes)

        self._quarantined.append(chunk)
        while self._quarantined_bytes() * QUARANTINE_SHARE > self.capacity_bytes:
            oldest = self._quarantined.popleft()
            self.extents.free(oldest.offset, oldest.size_bytes)

    def _forget(self, chunk: Chunk) -> None:
        self.order.remove(chunk)
        self.kept.end(chunk)
        del self._room.by_offset[chunk.offset]

        self.space_bytes[chunk.space_id] -= chunk.size_bytes
        if not self.space_bytes[chunk.space_id]:
            del self.space_bytes[chunk.space_id]

        if chunk.whole:
            self._slices[chunk.whole].remove(chunk.key)
            if not self._slices[chunk.whole]:
                del self._slices[chunk.whole]

        self.retention.dropped(chunk.whole or chunk.key)
        self._on_evict(chunk)

    def _return_leases(self, chunk: Chunk, count: int) -> None:
        chunk.leases -= count
        assert chunk.leases >= 0
        if chunk.leases:
            return

        self._leased.remove(chunk)
        if chunk.doomed:
            self._doomed_chunks -= 1
            self._clear(chunk)
