"""The state of a drain's chunks: which peer has each, and which pins and retentions were lost. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.protocol.queries.calls import ChunkState

LOST = ""
"""The sentinel used instead of a peer's name for whatever no peer has taken."""


@dataclass(slots=True)
class _Totals:
    chunks: int = 0
    bytes: int = 0
    pinned: int = 0
    kept: int = 0


class DrainLedger:
    """The chunks of `held` that a drain is to move."""

    def __init__(self, held: HeldChunks) -> None:
        self.chunks: dict[bytes, Chunk] = {}
        """The chunks to move, by key, ordered from most to least valuable."""
        self.placed: dict[bytes, str] = {}
        """By key: the peer that has the chunk."""
        self.pinned: dict[bytes, None] = {}
        self.kept: dict[bytes, None] = {}
        self.total_bytes = 0

        self._held = held
        self._lost_pins: set[bytes] = set()
        self._lost_keeps: set[bytes] = set()
        """Chunks that a peer has taken, but without their pin or their retention."""

    def add(self, chunks: Iterable[Chunk]) -> None:
        """Add chunks to move, the most valuable first. Slices and chunks that will not be reused are left out."""
        table = self._held.retention
        for chunk in chunks:
            key = chunk.key
            if chunk.whole or key in table.finished or key in self.chunks:
                continue

            self.chunks[key] = chunk
            self.total_bytes += chunk.size_bytes
            if key in table.pinned:
                self.pinned[key] = None
            if key in table.kept:
                self.kept[key] = None

    @property
    def has_unplaced_chunks(self) -> bool:
        """Whether a chunk is on no peer, and can still be moved."""
        return any(key not in self.placed and self._held.get(key) for key in self.chunks)

    def is_unplaced(self, key: bytes) -> bool:
        """Whether the chunk `key` is to move, and is on no peer."""
        return key in self.chunks and key not in self.placed

    def place(self, chunks: Iterable[Chunk], peer: str, *, with_terms: bool = True) -> None:
        """Record that `peer` holds these chunks. `with_terms`: whether the offer included their pins and retention."""
        for chunk in chunks:
            self.placed[chunk.key] = peer
            for wanted, lost in ((self.pinned, self._lost_pins), (self.kept, self._lost_keeps)):
                if with_terms:
                    lost.discard(chunk.key)
                elif chunk.key in wanted:
                    lost.add(chunk.key)

    def forget_peer(self, failed: str) -> bool:
        """Mark the chunks that were handed to this peer as not yet handed over. Returns whether there were any."""
        count = len(self.placed)
        self.placed = {key: peer for key, peer in self.placed.items() if peer != failed}
        return len(self.placed) < count

    def correct(self, states: Mapping[bytes, ChunkState]) -> None:
        """Apply what a peer reports of the chunks that it has taken."""
        for key, state in states.items():
            if state.tier is None:
                del self.placed[key]

            for lost, is_intact in ((self._lost_pins, state.pinned), (self._lost_keeps, state.kept)):
                if is_intact:
                    lost.discard(key)
                else:
                    lost.add(key)

    def summary(self) -> dict[str, Any]:
        """The totals of each peer, and of what was lost."""
        totals: defaultdict[str, _Totals] = defaultdict(_Totals)
        for key, chunk in self.chunks.items():
            peer = self.placed.get(key, LOST)
            # A chunk deleted during the drain does not count as lost; one evicted to make room for a disk read does.
            if peer == LOST and chunk.doomed and self._held.get(key) is None:
                continue

            totals[peer].chunks += 1
            totals[peer].bytes += chunk.size_bytes
            if key in self.pinned:
                totals[LOST if key in self._lost_pins else peer].pinned += 1
            if key in self.kept:
                totals[LOST if key in self._lost_keeps else peer].kept += 1

        nodes = [{"name": name, **asdict(totals[name])} for name in sorted(totals) if name != LOST]
        return {"nodes": nodes, "lost": asdict(totals[LOST])}
