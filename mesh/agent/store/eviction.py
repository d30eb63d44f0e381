"""The eviction order of a store, which eviction, spills, drains and offloading to disks all use. Victims come from:

1. chunks that were demoted, as by ``keep_s: 0``, or that only pass through memory to or from a disk;
2. duplicates that a peer has fetched (`duplicates`), in memory;
3. under quotas: idle chunks, then those of tenants over their quota (`quotas`);
4. all others, by the policy (`order`).

Pinned and retained chunks are in none of these lists, so no search for victims passes over them, however many there
are. A chunk is evicted only after its children (`victim_search`).

Using a chunk also uses all its ancestors. A long prompt is saved and loaded in hundreds of pieces, and walking the
ancestors for each piece would be quadratic. So `piece_used` defers that walk.

Independent of memory and lease owners. Runs on the agent's event loop, and in `kvmesh replay`.
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final

from kvmesh.agent.store import order
from kvmesh.agent.store.chains import Chains, lineage
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.duplicates import Duplicates
from kvmesh.agent.store.quotas import TenantOrders, TenantShares
from kvmesh.agent.store.victim_search import VictimSearch

IDLE_S: Final = 3600.0
"""A chunk that was not used for this long is unlikely to be used again."""
DEFERRED_S_MAX: Final = 5.0
"""How long `piece_used` may defer updating the last-use time of a piece's ancestors. The update lets them overtake
all chunks that were used meanwhile, so this must be a small share of the time in which memory turns over."""


class Eviction:
    """Ranks the held chunks of one store for eviction.

    `clock`: the time source for `Chunk.used_s`.
    `holders`: see `Duplicates`. None for a disk.
    """

    def __init__(self, clock: Callable[[], float] = lambda: 0.0, holders: Callable[[bytes], int] | None = None) -> None:
        self.chains = Chains()
        self.chunks = self.chains.chunks
        self.followers = self.chains.followers
        self.quotas: TenantOrders | None = None
        self.duplicates = Duplicates(self.chains, holders, clock)
        self.superseded: set[Chunk] = set()
        """Checkpoints that a later turn has passed without needing them. They age, and are copied nowhere. A use makes
        them ordinary chunks."""

        self._clock = clock
        self._policy = order.new_order()
        self._by_age = self._policy if type(self._policy) is order.LruOrder else order.LruOrder()
        """The rule for idle chunks needs their order by last use, whatever the policy is."""
        self._orders = list(dict.fromkeys([self._policy, self._by_age]))

        self._protected: dict[Chunk, None] = {}
        """Pinned and retained chunks, which are left out of all eviction orders."""
        self._demoted: OrderedDict[Chunk, None] = OrderedDict()
        self._held_back: dict[Chunk, None] = {}
        """Chunks that are due for eviction, but still have child chunks."""
        self._overdue: OrderedDict[Chunk, None] = OrderedDict()
        """Chunks that became due for eviction while a child, pin or retention hint was still protecting them."""
        self._deferred: dict[bytes, float] = {}
        """The keys of chunks whose ancestors have yet to be marked as used, each with the time since when that is
        pending. The most recently used comes last."""

    def set_quotas(self, shares: TenantShares | None, capacity_bytes: int) -> None:
        """Give an empty store its quotas, if there are any."""
        assert not self.chunks
        if shares is not None:
            self.quotas = TenantOrders(shares, capacity_bytes)

    # --- changes ---------------------------------------------------------------------------------------------------
    def rank_ahead(self, chunks: Iterable[Chunk]) -> None:
        """Enter chunks into the eviction order, the coldest first, before they are added with `add`.

        Nothing may be evicted until all of them have been added.
        """
        for chunk in chunks:
            for ranking in self._orders:
                ranking.add(chunk)

    def add(self, chunk: Chunk, *, is_ranked: bool = False) -> None:
        """Add a newly admitted chunk. It counts as just used, unless its `used_s` is already set.

        `is_ranked`: `rank_ahead` has already entered the chunk into the eviction order.
        """
        chunk.used_s = chunk.used_s or self._clock()
        self.chains.add(chunk)

        if not is_ranked:
            for ranking in self._orders:
                ranking.add(chunk)
        if self.quotas is not None:
            self.quotas.assign(chunk)
            self.quotas.owners[chunk].order.add(chunk)

    def remove(self, chunk: Chunk) -> None:
        """Forget a chunk that has left the store."""
        if chunk in self._protected:
            del self._protected[chunk]
        else:
            self._unrank(chunk)

        if self.quotas is not None:
            self.quotas.release(chunk)
        self.chains.remove(chunk)
        self.duplicates.remove(chunk)
        self.superseded.discard(chunk)
        self._release_held_back(chunk.parent)

    def set_parent(self, chunk: Chunk, parent: bytes) -> None:
        """Give a held chunk another parent."""
        former = chunk.parent
        self.chains.set_parent(chunk, parent)
        self._release_held_back(former)

    def supersede(self, keys: Iterable[bytes]) -> None:
        """Add the held chunks of `keys` to `superseded`."""
        for chunk in filter(None, map(self.chunks.get, keys)):
            chunk.place = 0  # otherwise the saves of its conversation would spare it
            self.superseded.add(chunk)

    def update_protection(self, chunk: Chunk) -> None:
        """Move a held chunk out of or back into the eviction order, after its pin or retention may have changed."""
        is_protected = chunk.pinned or chunk.is_kept
        if is_protected == (chunk in self._protected):
            return
        if is_protected:
            self._unrank(chunk)
            self._protected[chunk] = None
            return

        del self._protected[chunk]
        oldest = next(self._by_age.victims(), None)
        if oldest is not None and chunk.used_s < oldest.used_s:
            self._overdue[chunk] = None
        self._rank(chunk)
        self._report_use([chunk], is_hit=False)

    def update_tenants(self, chunks: Iterable[Chunk]) -> None:
        """Reassign held chunks whose tenant was unknown when they were admitted. Pass the coldest chunk first."""
        if self.quotas is not None:
            for chunk in chunks:
                self.quotas.reassign(chunk, is_ranked=chunk not in self._protected)

    def demote(self, keys: Sequence[bytes]) -> None:
        """Evict these held chunks before all others, in the given order."""
        self.settle()
        for key in reversed(keys):
            chunk = self.chunks[key]
            chunk.used_s = -math.inf
            if chunk not in self._protected:
                self._demoted[chunk] = None
                self._demoted.move_to_end(chunk, last=False)

    def evict_first(self, chunks: Iterable[Chunk]) -> None:
        """Evict these held chunks before all others, and before their children, since a disk has them."""
        for chunk in chunks:
            if chunk not in self._protected:
                chunk.is_transient = True
                self._demoted[chunk] = None
                self._demoted.move_to_end(chunk, last=False)

    def set_last_use(self, chunk: Chunk, used_s: float) -> None:
        """Rank a held chunk as if it was last used at `used_s`."""
        chunk.used_s = used_s
        if chunk not in self._protected:
            self._unrank(chunk)
            self._rank(chunk)

    # --- uses ------------------------------------------------------------------------------------------------------
    def used(self, keys: Iterable[bytes], *, is_hit: bool = False) -> None:
        """Mark these chunks and their ancestors as used, skipping unknown keys. `is_hit`: see `EvictionOrder.used`."""
        chunks = self.chains.with_prefixes(keys)
        self._use(chunks, is_hit=is_hit)
        self._take_deferred(chunks)

    def used_at(self, key: bytes, used_s: float) -> None:
        """Record an earlier use of the chunk `key` and its ancestors, in another tier or on another node.

        Ancestors may lag by `DEFERRED_S_MAX`, so that not every piece of a long prompt walks its whole prefix.
        """

        def is_older(chunk: Chunk) -> bool:
            return chunk.used_s < (used_s if chunk.key == key else used_s - DEFERRED_S_MAX)

        older = list(itertools.takewhile(is_older, lineage(self.chunks, key, set())))
        for chunk in reversed(older):
            self.set_last_use(chunk, used_s)

    def arrived(self, keys: Iterable[bytes], used_s: float) -> None:
        """As `used`, for a spill, which must stay until it is on disk. Its last use elsewhere was at `used_s`."""
        chunks = self.chains.with_prefixes(keys)
        for chunk in chunks:
            chunk.used_s = max(chunk.used_s, used_s)

        self._clear_marks(chunks)
        self.duplicates.used(chunks)
        self._report_use(chunks, is_hit=False)

    def piece_used(self, keys: Sequence[bytes], *, is_hit: bool = False) -> None:
        """As `used`, for a piece of a chain, in a time that does not depend on the length of its prefix."""
        chunks, is_cut = self.chains.with_near_prefixes(keys, set(keys))
        self._use(chunks, is_hit=is_hit)

        since_s = self._take_deferred(chunks)
        if is_cut:
            parents = {chunk.parent for chunk in chunks}
            self._deferred.update((chunk.key, since_s) for chunk in chunks if chunk.key not in parents)

    def read(self, chain: Sequence[Chunk]) -> None:
        """As `piece_used`, for the chunks of one get in prompt order. This is on the path of every local hit."""
        self._use([chunk for chunk in reversed(chain) if not chunk.doomed], is_hit=True)
        if chain and chain[0].parent in self.chunks:
            self.piece_used([chain[0].parent])

    def settle(self, age_s: float = 0.0) -> None:
        """Apply the ancestor updates that `piece_used` has deferred, if the oldest is at least `age_s` seconds old."""
        if not self._deferred or self._clock() - min(self._deferred.values()) < age_s:
            return

        chunks = self.chains.with_prefixes(reversed(self._deferred))
        self._deferred = {}
        for chunk in chunks:
            parent = self.chunks.get(chunk.parent)
            if parent is not None:
                parent.used_s = max(parent.used_s, chunk.used_s)

        self._clear_marks(chunks)
        self._report_use(chunks, is_hit=False)  # skips `duplicates`: a later peer read must stay valid

    # --- the order -------------------------------------------------------------------------------------------------
    def hottest(self) -> list[Chunk]:
        """All chunks, the most valuable first, regardless of duplicates and quotas."""
        self.settle()
        protected = sorted(self._protected, key=attrgetter("used_s"))
        ranking = itertools.chain(self._demoted, self._overdue, self._policy.victims(), protected)
        return list(reversed(dict.fromkeys(ranking)))

    def idle_s(self, chunk: Chunk) -> float:
        """The time since a chunk's last use."""
        return self._clock() - chunk.used_s

    def is_idle(self, chunk: Chunk) -> bool:
        """Whether a chunk is unlikely to be used again."""
        return self.idle_s(chunk) >= IDLE_S

    def is_demoted(self, chunk: Chunk) -> bool:
        """Whether a chunk goes before all others, whatever its age."""
        return chunk in self._demoted

    def victims(self, prefix_end: bytes = b"", *, looked_at_max: int | None = None) -> Iterator[Chunk]:
        """Yield the next eviction victims in order, excluding the chunk `prefix_end` and its ancestors.

        `looked_at_max`: an upper bound on the chunks examined, whether they are yielded or skipped.
        """
        ranking = itertools.islice(self._ranking(), looked_at_max)
        return VictimSearch(self.chunks, self._held_back, prefix_end, ()).victims(ranking)

    def victim(self, prefix_end: bytes, places: Container[int] = ()) -> Chunk | None:
        """The next victim, as in `victims`, but also excluding chunks at the prompt positions `places` (`Chunk.place`).

        Skipped chunks are moved back in the eviction order, so that later searches are short.
        """
        ranking = self._ranking()
        first = next(ranking, None)
        if first is None:
            return None

        is_needed = first.followers or first.key == prefix_end or (first.place and first.place in places)
        if first.is_evictable and not is_needed:  # the usual case needs no search
            first.is_duplicate = self.duplicates.is_duplicate(first)
            return first

        search = VictimSearch(self.chunks, self._held_back, prefix_end, places)
        victim = next(search.victims(itertools.chain([first], ranking)), None)
        if victim is None:
            return None

        victim.is_duplicate = self.duplicates.is_duplicate(victim)
        if search.waiting:
            self._hold_back(list(search.waiting))
        if search.spared:
            self.used(search.spared[::-1])
        return victim

    # --- internals -------------------------------------------------------------------------------------------------
    def _ranking(self) -> Iterator[Chunk]:
        """All chunks that are not protected, in the order at the top of this module; some more than once."""
        yield from self._demoted
        yield from self.duplicates.victims()
        if self.quotas is not None:
            yield from self._idle()  # otherwise a tenant that has left would keep its share for ever
            yield from self.quotas.victims()

        yield from self._overdue
        yield from self._policy.victims()

    def _idle(self) -> Iterator[Chunk]:
        yield from itertools.takewhile(self.is_idle, self._overdue)
        yield from itertools.takewhile(self.is_idle, self._by_age.victims())

    def _hold_back(self, chunks: Sequence[Chunk]) -> None:
        """Exclude these chunks from victim searches until their child chunks are evicted."""
        self._report_use(chunks, is_hit=False)
        self._end_priority(chunks)
        self._held_back.update(dict.fromkeys(chunks))

    def _release_held_back(self, key: bytes) -> None:
        """Make a chunk the next victim if it has only waited for a child that it has just lost."""
        parent = self.chunks.get(key) if self._held_back else None
        if parent is not None and parent in self._held_back and not parent.followers:
            del self._held_back[parent]
            self._overdue[parent] = None
            self._overdue.move_to_end(parent, last=False)

    def _rank(self, chunk: Chunk) -> None:
        for ranking in self._orders:
            ranking.add(chunk)
        if self.quotas is not None:
            self.quotas.owners[chunk].order.add(chunk)

    def _unrank(self, chunk: Chunk) -> None:
        for ranking in self._orders:
            ranking.remove(chunk)
        if self.quotas is not None:
            self.quotas.owners[chunk].order.remove(chunk)

        self._demoted.pop(chunk, None)
        self._held_back.pop(chunk, None)
        self._overdue.pop(chunk, None)

    def _take_deferred(self, chunks: Sequence[Chunk]) -> float:
        """Forget the deferred uses of these chunks. Returns the time of the oldest, or else the current time."""
        now = self._clock()
        if not self._deferred:
            return now
        return min((self._deferred.pop(chunk.key, now) for chunk in chunks), default=now)

    def _use(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        now = self._clock()
        for chunk in chunks:
            chunk.used_s = now

        self._clear_marks(chunks)
        self.duplicates.used(chunks)
        self._report_use(chunks, is_hit=is_hit)

    def _clear_marks(self, chunks: Sequence[Chunk]) -> None:
        """Make used chunks ordinary ones."""
        self._end_priority(chunks)
        if self.superseded:
            self.superseded.difference_update(chunks)

    def _end_priority(self, chunks: Sequence[Chunk]) -> None:
        """Remove chunks from the demoted, held-back and overdue lists, so that only the policy ranks them."""
        for early in filter(None, (self._demoted, self._held_back, self._overdue)):
            for chunk in chunks:
                early.pop(chunk, None)

    def _report_use(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        if self._protected:
            chunks = [chunk for chunk in chunks if chunk not in self._protected]

        for ranking in self._orders:
            ranking.used(chunks, is_hit=is_hit)
        if self.quotas is not None:
            self.quotas.used(chunks, is_hit=is_hit)
