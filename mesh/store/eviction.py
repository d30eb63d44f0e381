"""The one answer to "what is evicted next", for eviction itself, spills, drains and offloading to disks.

1. chunks that were demoted, as by ``keep_s: 0``;
2. second copies of sessions (`kvmesh.node.spill`), after any chunks that have been idle for `IDLE_S`;
3. duplicates that a peer has fetched (`duplicates`), in memory;
4. chunks of tenants over their quota (`quotas`);
5. all others, by the policy (`order`).

A use of a chunk is a use of its prefix, which so is evicted after it. A long prompt is saved and loaded in hundreds of
pieces, and walking its prefix for each would be quadratic. So `piece_used` defers the walk, at most until a search for
victims meets a chunk that is colder than its continuation.

Knows no memory or owners. Runs on the agent's loop, and in `kvmesh replay`.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

from kvmesh.store import order
from kvmesh.store.chunk import Chunk
from kvmesh.store.duplicates import DuplicatesFirst
from kvmesh.store.quotas import IDLE_S, QuotaOrder, TenantShares

WALKED_MAX: Final = 32
"""How many chunks before a piece are marked as used at once."""
DEFERRED_S_MAX: Final = 30.0
"""How long the rest of its prefix may go on showing an earlier last use."""


class Eviction:
    """The held chunks of one store. `clock` is for `Chunk.used_s`. `holders`: see `DuplicatesFirst`."""

    def __init__(self, clock: Callable[[], float] = float, holders: Callable[[bytes], int] = lambda _key: 0) -> None:
        self.chunks: dict[bytes, Chunk] = {}
        self.followers: Counter[bytes] = Counter()
        """By key: how many held chunks have it as their parent."""
        self.quotas: QuotaOrder | None = None
        self.second_copies: OrderedDict[Chunk, None] = OrderedDict()
        """A use ends this state."""
        self._demoted: OrderedDict[Chunk, None] = OrderedDict()
        self._deferred: dict[bytes, float] = {}
        """The ends of chains whose prefixes have yet to be marked as used, and since when; the last used last."""
        self._clock, self._policy = clock, order.new_order()
        self.duplicates = DuplicatesFirst(self._policy, self.chunks, self.followers, holders, clock)

    def limit(self, shares: TenantShares | None, capacity_bytes: int) -> Eviction:
        """Set the quotas, if there are any, and assign the held chunks to their tenants anew. Returns this object."""
        if shares is not None:
            self.quotas = self.duplicates.inner = QuotaOrder(self._policy, shares, capacity_bytes, self._clock)
        return self

    def add(self, chunk: Chunk) -> None:
        """A chunk is admitted."""
        self.chunks[chunk.key], chunk.used_s = chunk, self._clock()
        self.followers[chunk.parent] += 1
        self.duplicates.add(chunk)

    def remove(self, chunk: Chunk) -> None:
        """A chunk is gone."""
        del self.chunks[chunk.key]
        if others := self.followers.pop(chunk.parent) - 1:
            self.followers[chunk.parent] = others
        self._demoted.pop(chunk, None)
        self.second_copies.pop(chunk, None)
        self.duplicates.remove(chunk)

    def used(self, keys: Iterable[bytes]) -> None:
        """These chunks were used, and so their prefixes. Some may not be held."""
        chunks = self._with_prefixes(keys)
        self._use(chunks)
        self._take_deferred(chunks)

    def piece_used(self, keys: Sequence[bytes]) -> None:
        """As `used`, for a piece of a chain, in a time that does not depend on the length of its prefix."""
        cut: list[Chunk] = []
        chunks = self._with_prefixes(keys, set(keys), cut)
        self._use(chunks)

        since_s = self._take_deferred(chunks)
        if cut:
            parents = {chunk.parent for chunk in chunks}
            self._deferred.update((chunk.key, since_s) for chunk in chunks if chunk.key not in parents)

    def read(self, chain: Sequence[Chunk]) -> None:
        """As `piece_used`, for the chunks of one get in prompt order. This is on the path of every local hit."""
        self._use([chunk for chunk in reversed(chain) if not chunk.doomed])
        if chain and chain[0].parent in self.chunks:
            self.piece_used([chain[0].parent])

    def settle(self, age_s: float = 0.0) -> None:
        """Mark the prefixes that `piece_used` has deferred as used, if the first of them has waited for `age_s`."""
        if not self._deferred or self._clock() - min(self._deferred.values()) < age_s:
            return

        ends, self._deferred = self._deferred, {}
        chunks = self._with_prefixes(reversed(ends))
        self._mark_used(chunks)
        self.duplicates.inner.used(chunks)  # a peer's read since then still counts

    def demote(self, keys: Sequence[bytes]) -> None:
        """Evict these held chunks before all others, in the given order."""
        self.settle()
        for chunk in map(self.chunks.__getitem__, reversed(keys)):
            self._demoted[chunk], chunk.used_s = None, -math.inf
            self._demoted.move_to_end(chunk, last=False)

    def sort(self) -> None:
        """Replay the last use of each chunk to the policy, after `Chunk.used_s` was set from outside."""
        self.settle()
        self.duplicates.inner.used(sorted(self._policy.victims(), key=attrgetter("used_s")))

    def hottest(self) -> list[Chunk]:
        """All chunks, the most valuable first, regardless of duplicates and quotas."""
        self.settle()
        return [*dict.fromkeys((*self._demoted, *self.second_copies, *self._policy.victims()))][::-1]

    def is_idle(self, chunk: Chunk) -> bool:
        """Whether a chunk is unlikely to be used again."""
        return self._clock() - chunk.used_s >= IDLE_S

    def victims(
        self, prefix_end: bytes = b"", places: Container[int] = (), spared: list[bytes] | None = None
    ) -> Iterator[Chunk]:
        """The coming victims. Chunks that are leased, pinned or kept stay, as do `prefix_end`, those at `places`
        (`Chunk.place`), and the prefixes of all these. `spared` gets the keys that were passed over."""
        spared, needed, listed = [] if spared is None else spared, set[bytes](), set[Chunk]()

        def spare(key: bytes) -> None:
            spared.append(key)
            list(lineage(self.chunks, key, needed))

        for chunk in self._coldest_first():
            if chunk.copies or chunk.key in needed or chunk in listed:  # being copied is no use
                continue
            if not chunk.is_evictable or (chunk.place and chunk.place in places):
                spare(chunk.key)
                continue
            if prefix_end not in needed and (chunk.key == prefix_end or self.followers[chunk.key]):
                spare(prefix_end)  # only such a chunk can be in that prefix
            if chunk.key not in needed:
                listed.add(chunk)
                yield chunk

    def victim(self, prefix_end: bytes, places: Container[int] = ()) -> Chunk | None:
        """The first of `victims`. Those that it passes over count as used, so that later searches are short."""
        spared: list[bytes] = []
        if (chunk := next(self.victims(prefix_end, places, spared), None)) is not None:
            chunk.is_duplicate = self.duplicates.is_duplicate(chunk)
            if spared:
                self.used(spared[::-1])
        return chunk

    def _coldest_first(self) -> Iterator[Chunk]:
        """All chunks in the order of their eviction, some more than once."""
        followers_met: Counter[bytes] = Counter()
        for chunk in self._in_order():
            if self._deferred and self.followers[chunk.key] > followers_met[chunk.key]:
                break
            followers_met[chunk.parent] += 1
            yield chunk
        else:
            return

        self.settle()
        yield from self._in_order()

    def _in_order(self) -> Iterator[Chunk]:
        idle = itertools.takewhile(self.is_idle, self._policy.victims()) if self.second_copies else ()
        return itertools.chain(self._demoted, idle, self.second_copies, self.duplicates.victims())

    def _take_deferred(self, chunks: Sequence[Chunk]) -> float:
        """Forget the deferred uses of these chunks. Returns the time of the oldest, or else the current time."""
        now = self._clock()
        times = [self._deferred.pop(chunk.key, now) for chunk in chunks] if self._deferred else []
        return min(times, default=now)

    def _with_prefixes(
        self, keys: Iterable[bytes], piece: Container[bytes] = (), cut: list[Chunk] | None = None
    ) -> list[Chunk]:
        """The held chunks of `keys` and their prefixes, each before its parent. If `cut` is given, a walk along a
        prefix ends after `WALKED_MAX` chunks that are not in `piece`, and `cut` gets its last chunk."""
        met: set[bytes] = set()
        found: list[Chunk] = []
        for key in keys:
            if key in met or (chunk := self.chunks.get(key)) is None:
                continue
            if chunk.parent in met:  # the usual case, for keys in prompt order
                met.add(key)
                found.append(chunk)
                continue

            line, walked = [], 0
            for before in lineage(self.chunks, key, met):
                line.append(before)
                walked += before.key not in piece
                if cut is not None and walked > WALKED_MAX:
                    cut.append(before)
                    break
            found += reversed(line)

        found.reverse()
        return found

    def _use(self, chunks: Sequence[Chunk]) -> None:
        self._mark_used(chunks)
        self.duplicates.used(chunks)

    def _mark_used(self, chunks: Sequence[Chunk]) -> None:
        now = self._clock()
        for chunk in chunks:
            chunk.used_s = now
        for early in filter(None, (self._demoted, self.second_copies)):
            for chunk in chunks:
                early.pop(chunk, None)


def lineage(chunks: Mapping[bytes, Chunk], key: bytes, met: set[bytes]) -> Iterator[Chunk]:
    """The chunk `key` and its prefix, backwards, up to a chunk that is missing or in `met`. Adds their keys to `met`,
    since client-chosen keys may form a cycle."""
    while key not in met and (chunk := chunks.get(key)) is not None:
        met.add(key)
        yield chunk
        key = chunk.parent
