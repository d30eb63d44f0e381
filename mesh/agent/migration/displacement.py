"""Counts the chunks that the cluster loses because peers evict them for a drain.

Each peer reports the chunks that have left it (`Displacement`). The draining node decides which of them were last
copies (`DisplacedChunks`), since it hears of each peer's evictions before the cluster index does.

No I/O. Runs on the agent's event loop.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final

from kvmesh.agent.store.chunk import Chunk
from kvmesh.base.bounded import BoundedDict
from kvmesh.protocol.queries.migration import AdoptQuery, EvictedChunk

REPORTED_MAX: Final = 16_384
"""The most chunks in one response: as many 4 KiB pages as a full offer has."""


class Displacement:
    """The chunks that this node evicts for the drains of its peers.

    Engines keep storing chunks during a drain, so an eviction counts only if it makes room for one of the drain's.

    `is_held(key)`: whether this node has the chunk in any tier.
    """

    def __init__(self, is_held: Callable[[bytes], object]) -> None:
        self._is_held = is_held
        self._open_offers: list[set[bytes]] = []
        """For each open offer, the keys of the chunks that need room because of it."""
        self._evicted: BoundedDict[bytes, Chunk] = BoundedDict(REPORTED_MAX)
        """The chunks that have left memory or a disk for the open offers."""

    @contextlib.contextmanager
    def offer(self, query: AdoptQuery) -> Iterator[set[bytes]]:
        """Record the evictions for an offer. Yields its keys; add those of other chunks that it has written."""
        keys = {chunk.key for chunk in query.chunks}
        self._open_offers.append(keys)
        try:
            yield keys
        finally:
            self._open_offers = [other for other in self._open_offers if other is not keys]
            if not self._open_offers:
                self._evicted.clear()

    def evicting(self, victim: Chunk, key: bytes) -> None:
        """`victim` is leaving memory or a disk, to make room for the chunk `key`."""
        if self._open_offers and any(key in keys for keys in self._open_offers):
            self._evicted.put(victim.key, victim)

    def take(self) -> list[EvictedChunk]:
        """The chunks to report at the end of an offer. Each is reported once. A slice is never a last copy."""
        gone = [chunk for chunk in self._evicted.values() if not (chunk.whole or self._is_held(chunk.key))]
        self._evicted.clear()
        return [EvictedChunk(bytes(chunk.key), chunk.size_bytes) for chunk in gone]


class DisplacedChunks:
    """The last copies that peers have evicted for this node's drain.

    `moving`: the keys of the drain's own chunks, whose loss its ledger counts.
    `holders(key)`: the peers that have a chunk according to the cluster index.
    """

    def __init__(self, moving: Container[bytes], holders: Callable[[bytes], Iterable[str]]) -> None:
        self._moving = moving
        self._holders = holders
        self._lost: set[bytes] = set()
        self._lost_bytes = 0
        self._evicted_by: dict[bytes, set[str]] = {}
        """For the chunks that still had another holder: the peers that have evicted them."""

    def add(self, peer: str, chunks: Iterable[EvictedChunk]) -> None:
        """Record that these chunks have left `peer`."""
        for chunk in chunks:
            if chunk.key in self._moving or chunk.key in self._lost:
                continue

            evicted_by = self._evicted_by.pop(chunk.key, set()) | {peer}
            if evicted_by.issuperset(self._holders(chunk.key)):
                self._lost.add(chunk.key)
                self._lost_bytes += chunk.size_bytes
            else:
                self._evicted_by[chunk.key] = evicted_by

    def summary(self) -> dict[str, int]:
        """The number and the size of the lost chunks."""
        return {"chunks": len(self._lost), "bytes": self._lost_bytes}
