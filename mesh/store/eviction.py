"""The one answer to "what is evicted next", for eviction itself, spills, drains and offloading to disks.

1. chunks that were demoted, as by ``keep_s: 0``;
2. second copies of sessions (`kvmesh.node.spill`), after any chunks that have been idle for `IDLE_S`;
3. duplicates that a peer has fetched (`duplicates`), in memory;
4. chunks of tenants over their quota (`quotas`);
5. all others, by the policy (`order`).

Knows no memory or owners. Runs on the agent's loop, and in `kvmesh replay`.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter

from kvmesh.store import order
from kvmesh.store.chunk import Chunk
from kvmesh.store.duplicates import DuplicatesFirst
from kvmesh.store.quotas import IDLE_S, QuotaOrder, TenantShares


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
        met: set[bytes] = set()
        self._use([chunk for line in reversed([[*lineage(self.chunks, key, met)] for key in keys]) for chunk in line])

    def read(self, chain: Sequence[Chunk]) -> None:
        """As `used`, for the chunks of one get in prompt order. This is on the path of every local hit."""
        self._use([chunk for chunk in reversed(chain) if not chunk.doomed])
        if chain and chain[0].parent in self.chunks:
            self.used([chain[0].parent])

    def demote(self, keys: Sequence[bytes]) -> None:
        """Evict these held chunks before all others, in the given order."""
        for chunk in map(self.chunks.__getitem__, reversed(keys)):
            self._demoted[chunk], chunk.used_s = None, -math.inf
            self._demoted.move_to_end(chunk, last=False)

    def sort(self) -> None:
        """Replay the last use of each chunk to the policy, after `Chunk.used_s` was set from outside."""
        self.duplicates.inner.used(sorted(self._policy.victims(), key=attrgetter("used_s")))

    def hottest(self) -> list[Chunk]:
        """All chunks, the most valuable first, regardless of duplicates and quotas."""
        return [*dict.fromkeys((*self._demoted, *self.second_copies, *self._policy.victims()))][::-1]

    def is_idle(self, chunk: Chunk) -> bool:
        """Whether a chunk is unlikely to be used again."""
        return self._clock() - chunk.used_s >= IDLE_S

    def victims(
        self, prefix_end: bytes = b"", places: Container[int] = (), spared: list[bytes] | None = None
    ) -> Iterator[Chunk]:
        """The coming victims. Chunks that are leased, pinned or kept stay, as do `prefix_end`, those at `places`
        (`Chunk.place`), and the prefixes of all these. `spared` gets the keys that were passed over."""
        idle = itertools.takewhile(self.is_idle, self._policy.victims()) if self.second_copies else ()
        spared, needed, listed = [] if spared is None else spared, set[bytes](), set[Chunk]()

        def spare(key: bytes) -> None:
            spared.append(key)
            list(lineage(self.chunks, key, needed))

        for chunk in itertools.chain(self._demoted, idle, self.second_copies, self.duplicates.victims()):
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

    def _use(self, chunks: Sequence[Chunk]) -> None:
        now = self._clock()
        for chunk in chunks:
            chunk.used_s = now
        for early in filter(None, (self._demoted, self.second_copies)):
            for chunk in chunks:
                early.pop(chunk, None)
        self.duplicates.used(chunks)


def lineage(chunks: Mapping[bytes, Chunk], key: bytes, met: set[bytes]) -> Iterator[Chunk]:
    """The chunk `key` and its prefix, backwards, up to a chunk that is missing or in `met`. Adds their keys to `met`,
    since client-chosen keys may form a cycle."""
    while key not in met and (chunk := chunks.get(key)) is not None:
        met.add(key)
        yield chunk
        key = chunk.parent
