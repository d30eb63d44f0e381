"""Groups the chunks of a drain into batches, each a piece of one chain, and describes a batch for an offer. No I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from kvmesh.migration.offers import continues
from kvmesh.protocol.queries import SECONDS_MAX, OfferedChunk
from kvmesh.store.chunk import Chunk
from kvmesh.tiers.held_chunks import HeldChunks


@dataclass(slots=True, eq=False)
class Batch:
    """Consecutive chunks of one chain."""

    chunks: list[Chunk]
    holder: str
    """A peer that already has these chunks, according to the cluster index; empty if none has."""
    used_s: float
    """The last use of the chunk that they lead up to. Infinite if that is pinned or retained."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def idle_s(self, held: HeldChunks, chunk: Chunk, now: float) -> float:
        """The idle time to report in an offer, by which peers rank the chunk."""
        return min(max(0.0, now - max(self.used_s, held.last_use(chunk.key))), SECONDS_MAX)

    def offered(self, held: HeldChunks, chunk: Chunk, now: float, *, with_terms: bool) -> OfferedChunk:
        """One of its chunks in an offer. `with_terms`: include the pin and the retention."""
        table = held.retention
        key = bytes(chunk.key)
        expires_s = table.expiring.get(key)
        keep = table.kept.get(key) if with_terms else None

        return OfferedChunk(
            key,
            idle_s=self.idle_s(held, chunk, now),
            pinned=with_terms and key in table.pinned,
            ttl_s=None if expires_s is None else min(max(0.0, expires_s - now), SECONDS_MAX),
            keep=None if keep is None else (max(0.0, keep.until_s - now), keep.until_used, keep.label),
        )


class Batcher:
    """Builds batches. `holders_of(key)`: the peers that take offers and have the chunk."""

    def __init__(self, holders_of: Callable[[bytes], Sequence[str]]) -> None:
        self.batch_of: dict[bytes, Batch] = {}
        self._holders_of = holders_of

    def add(self, chunks: Iterable[Chunk], used_s: float) -> list[Batch]:
        """Add chunks, parents first, to the batches that have not ended. Returns the new batches."""
        batches = []
        for chunk in chunks:
            batch = self.batch_of.get(chunk.parent)
            holders = self._holders_of(chunk.key)
            holder = batch.holder if batch is not None and batch.holder in holders else min(holders, default="")

            is_open = batch is not None and batch.holder == holder and not batch.ended.is_set()
            if batch is None or not is_open or not continues(batch.chunks, chunk):
                batch = Batch([], holder, used_s)
                batches.append(batch)

            batch.chunks.append(chunk)
            batch.used_s = used_s
            self.batch_of[chunk.key] = batch
        return batches

    def is_continuation(self, chunk: Chunk) -> bool:
        """Whether a chunk belongs to the conversation of its parent, and does not branch off a shared prefix."""
        before = self.batch_of.get(chunk.parent)
        if before is None or before.holder:
            return False
        return before is self.batch_of.get(chunk.key) or before.chunks[-1].key == chunk.parent
