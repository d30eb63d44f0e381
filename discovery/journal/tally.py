"""The running totals of one node's chunks: overall, and by namespace.

No query here scans the namespaces. This module reads no clock, does no I/O, and is not thread-safe.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import add
from typing import Final, NamedTuple, Self

from kvmesh.base.ranking import Ranking
from kvmesh.discovery.packing import TIERS

type Counts = tuple[int, ...]
"""A flat tuple of (chunks, bytes) overall, followed by (chunks, bytes) for each tier. It is a plain tuple so that the
garbage collector does not track it."""
NO_COUNTS: Final[Counts] = (0, 0) * (1 + len(TIERS))


class Record(NamedTuple):
    """The metadata of a chunk on one node: its namespace, its size, and the tiers that hold it."""

    namespace_id: bytes
    size_bytes: int
    tiers: int
    """A mask of `kvmesh.discovery.packing.TIER_BITS`."""


@dataclass(slots=True)
class Totals:
    """The count and total size of a set of chunks. `tiers` maps each tier to its (chunks, bytes); a chunk that is on
    two tiers counts in both."""

    chunks: int = 0
    size_bytes: int = 0
    tiers: dict[str, tuple[int, int]] = field(default_factory=dict)

    @classmethod
    def of(cls, counts: Iterable[Counts]) -> Self:
        """The sum of `counts`."""
        chunks, size_bytes, *rest = map(sum, zip(NO_COUNTS, *counts, strict=True))
        pairs = zip(TIERS, rest[::2], rest[1::2], strict=True)
        return cls(chunks, size_bytes, {tier: (count, size) for tier, count, size in pairs if count})

    def add(self, record: Record, times: int) -> None:
        """Add `times` chunks, each with the size and tiers in `record`."""
        self.chunks += times
        self.size_bytes += times * record.size_bytes
        for bit, tier in enumerate(TIERS):
            if record.tiers >> bit & 1:
                chunks, size_bytes = self.tiers.get(tier, (0, 0))
                self.tiers[tier] = (chunks + times, size_bytes + times * record.size_bytes)


class Tally:
    """Running totals of one node's chunks: overall, and by namespace."""

    def __init__(self) -> None:
        self.total = NO_COUNTS
        self.by_namespace: dict[bytes, Counts] = {}
        self._ranking: Ranking[bytes] | None = None

    def count(self, record: Record, times: int) -> None:
        """Add `times` chunks with the namespace, size and tiers in `record`. A negative `times` subtracts them."""
        space_id, size_bytes, tiers = record
        pair = (times, times * size_bytes)
        on_gpu = pair if tiers & 1 else (0, 0)
        on_ram = pair if tiers & 2 else (0, 0)
        on_disk = pair if tiers & 4 else (0, 0)
        change = pair + on_gpu + on_ram + on_disk

        self.total = tuple(map(add, self.total, change))
        counts = tuple(map(add, self.by_namespace.get(space_id, NO_COUNTS), change))
        self.by_namespace[space_id] = counts
        if not counts[0]:
            del self.by_namespace[space_id]

        if self._ranking is not None:
            self._ranking.add(space_id, _weight(change))

    def rank_in(self, ranking: Ranking[bytes] | None) -> None:
        """Move this node's namespace sizes from the current ranking to `ranking`, and keep that one up to date. None
        only detaches them."""
        for space_id, counts in self.by_namespace.items():
            if self._ranking is not None:
                self._ranking.add(space_id, -_weight(counts))
            if ranking is not None:
                ranking.add(space_id, _weight(counts))
        self._ranking = ranking


def _weight(counts: Counts) -> int:
    """A namespace's size in the ranking: its bytes, plus one per chunk, since a peer may report empty chunks."""
    return counts[0] + counts[1]
