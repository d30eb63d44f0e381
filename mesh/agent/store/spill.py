"""Chooses what a node offers to cache nodes, and to which one. An eviction cannot wait for the network, so chunks are
offered ahead of it.

The *window* is the chunks that will be evicted next: the coldest `WINDOW_SHARE` of memory, or as much as was admitted
in the last seconds if that is more, minus the free space. Each chunk in it that has no other copy is offered with its
whole prefix, since routers and fetches match from the first chunk. Pinned and retained chunks stay anyway, and finished
or superseded ones will not be reused. Chunks with a TTL are not offered: fetching them back would lose the TTL.

No I/O. Runs on the agent's event loop, and in `kvmesh replay`.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import dropwhile, takewhile
from typing import Final, NamedTuple

from kvmesh.agent.store.chains import lineage
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.protocol.arena import page_aligned

WINDOW_SHARE: Final = 1 / 16
LEAD_S: Final = 2.0
"""Chunks are offered about this many seconds before their eviction, at the recent admission rate."""
OVERLOAD: Final = 1.25
"""A cache node gets at most this multiple of its capacity-proportional share of the spills. Otherwise all prompts with
a common prefix would go to the same cache node."""
FADE_MEMORIES: Final = 32
"""The per-node counts of offered bytes decay: they are halved when they reach this multiple of the memory size. A
faster decay would store more prefixes on two cache nodes."""
SCANNED_MAX: Final = 8192
"""The maximum number of chunks per scan, which takes a few milliseconds. Later scans get further, since the chunks that
were already spilled are evicted first."""


class Spill(NamedTuple):
    """Offer `chunks`, a piece of one chain in prompt order, to the cache node `node`."""

    node: str
    chunks: list[Chunk]


class SpillPlanner:
    """Plans the spills of one node.

    `is_safe(key)`: whether another node has the chunk in memory, or a cache node has it in any tier.
    `has(node, key)`: whether `node` has the chunk.
    """

    def __init__(self, store: Store, is_safe: Callable[[bytes], bool], has: Callable[[str, bytes], bool]) -> None:
        self._store = store
        self._is_safe = is_safe
        self._has = has
        self._candidates: deque[bytes] = deque()
        self._given_bytes: Counter[str] = Counter()
        self._admitted_bytes = 0.0
        self._counted_at = -math.inf
        self._largest_bytes = 1
        """Only holes of this size count as free space: a full store has many smaller ones, which delay no eviction."""

    def admitted(self, size_bytes: int, now: float) -> None:
        """Count a chunk that was admitted to memory."""
        self._admitted_bytes = self._recent_bytes(now) + size_bytes
        self._counted_at = now
        self._largest_bytes = max(self._largest_bytes, size_bytes)

    def is_last_copy(self, chunk: Chunk) -> bool:
        """Whether a chunk should be spilled: it has no safe copy on another node, and is not exempt from spilling."""
        table = self._store.retention
        key = chunk.key
        is_exempt = chunk.whole or chunk.pinned or chunk.is_kept or key in table.finished or key in table.expiring
        return not is_exempt and chunk not in self._store.order.superseded and not self._is_safe(key)

    def scan(self, now: float) -> int:
        """Queue the soon-to-be-evicted chunks that have no other copy, for `next`. Returns how many it examined."""
        store = self._store
        quotas = store.order.quotas
        window_bytes = max(WINDOW_SHARE * store.capacity_bytes, self._recent_bytes(now))
        left_bytes = window_bytes - store.extents.usable_bytes(self._largest_bytes)

        self._candidates.clear()
        looked_at = 0
        has_met_excess = False
        for chunk in store.order.victims(looked_at_max=SCANNED_MAX):
            if left_bytes <= 0:
                break
            left_bytes -= page_aligned(chunk.size_bytes)
            looked_at += 1

            # A spilled chunk is evicted first, so a spill would end the protection of a tenant within its quota.
            is_excess = quotas is not None and quotas.owners[chunk].excess_bytes > 0
            has_met_excess |= is_excess
            if (is_excess or not has_met_excess or store.order.is_idle(chunk)) and self.is_last_copy(chunk):
                self._candidates.append(chunk.key)
        return looked_at

    def next(self, sizes: Mapping[str, int]) -> Spill | None:
        """The next spill from the last `scan`, omitting the prefix that the chosen cache node already has.

        `sizes`: the capacity of each cache node.
        """
        while self._candidates and sizes:
            chunk = self._store.get(self._candidates.popleft())
            if chunk is None or not self.is_last_copy(chunk):
                continue
            return self._plan(chunk, sizes)
        return None

    def _plan(self, last: Chunk, sizes: Mapping[str, int]) -> Spill:
        """Plan the spill of the chunk `last` and its ancestors."""
        expiring = self._store.retention.expiring
        ancestors = lineage(self._store.order.chunks, last.key, set())
        chain = list(takewhile(lambda chunk: chunk.key not in expiring, ancestors))[::-1]

        node = self._choose(chain, sizes)
        missing = list(dropwhile(lambda chunk: self._has(node, chunk.key), chain))
        self._give(node, sum(chunk.size_bytes for chunk in missing))
        return Spill(node, missing)

    def _recent_bytes(self, now: float) -> float:
        return self._admitted_bytes * math.exp((self._counted_at - now) / LEAD_S)

    def _choose(self, chunks: Sequence[Chunk], sizes: Mapping[str, int]) -> str:
        """The cache node that lacks the fewest of `chunks`, among those that are not overloaded."""
        given = self._given_bytes
        limit = OVERLOAD * sum(given[node] for node in sizes) / sum(sizes.values())
        eligible = [node for node, size in sizes.items() if given[node] <= limit * size]

        def cost(node: str) -> tuple[int, float]:
            missing_chunks = sum(not self._has(node, chunk.key) for chunk in chunks)
            return missing_chunks, given[node] / sizes[node]

        return min(eligible, key=cost)

    def _give(self, node: str, size_bytes: int) -> None:
        """Count an offer. Old offers decay, so that a new cache node does not get everything until it has caught up."""
        self._given_bytes[node] += size_bytes
        if sum(self._given_bytes.values()) > FADE_MEMORIES * self._store.capacity_bytes:
            self._given_bytes = Counter({name: given // 2 for name, given in self._given_bytes.items() if given})
