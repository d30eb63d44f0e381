"""Groups the chunks of a drain into batches, each a piece of one chain, and describes a batch for an offer. No I/O."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from kvmesh.agent.migration.offers import continues
from kvmesh.agent.migration.sender.drain_plan import Strand
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.protocol.queries.migration import SECONDS_MAX, OfferedChunk


@dataclass(slots=True, eq=False)
class Batch:
    """Consecutive chunks of one chain."""

    chunks: list[Chunk]
    holder: str
    """A peer that already has these chunks, according to the cluster index; empty if none has."""
    used_s: float
    """The last use of the chunk that they lead up to. Infinite if that is pinned or retained, and minus infinity
    if the batch `is_early`."""
    before: Batch | None
    """The batch that has the parent of the first chunk."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_early(self) -> bool:
        """Whether it goes ahead of its turn, since memory must evict it."""
        return self.used_s == -math.inf

    @property
    def has_terms(self) -> bool:
        """Whether it carries pins and retention. In their ordinary turn, peers have declined those before."""
        return math.isinf(self.used_s)

    def is_continuation(self, chunk: Chunk) -> bool:
        """Whether one of its chunks belongs to its parent's conversation, and does not branch off a shared prefix."""
        if chunk is not self.chunks[0]:
            return not self.holder
        return self.before is not None and not self.before.holder and self.before.chunks[-1].key == chunk.parent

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
        self._batch_of: dict[bytes, Batch] = {}
        self._holders_of = holders_of

    def interleaved(self, strands: Iterable[Strand], *, is_urgent: bool) -> list[Batch]:
        """The batches of one conversation, by their position in its prompt."""
        positions: dict[Batch, int] = {}
        for strand in strands:
            position = strand.start
            for batch in self.add(strand.chunks, math.inf if is_urgent else strand.end_used_s):
                positions[batch] = position
                position += len(batch.chunks)
        return sorted(positions, key=positions.__getitem__)

    def add(self, chunks: Iterable[Chunk], used_s: float) -> list[Batch]:
        """Make batches of these chunks, which are given parents first."""
        batches: dict[Batch, None] = {}
        for chunk in chunks:
            batch = self._batch_of.get(chunk.parent)
            holders = self._holders_of(chunk.key)
            holder = batch.holder if batch is not None and batch.holder in holders else min(holders, default="")

            if batch is None or batch not in batches or batch.holder != holder or not continues(batch.chunks, chunk):
                batch = Batch([], holder, used_s, before=batch)
                batches[batch] = None

            batch.chunks.append(chunk)
            self._batch_of[chunk.key] = batch
        return list(batches)
