"""The share of one store that retention hints may protect from eviction.

Beyond that share, the least recently used chunks lose their retention. So if all clients retain everything, eviction is
plain LRU again. The duration of each hint is in `retention`. No I/O.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from kvmesh.store.chunk import Chunk
from kvmesh.store.extents import page_aligned

GIVEN_UP_SHARE: Final = 8
"""If nothing else can be evicted, this fraction (1/n) of the retained chunks loses its retention at once."""


class KeptChunks:
    """The chunks of one store whose `is_kept` is set."""

    def __init__(self, room_bytes: int) -> None:
        """`room_bytes`: the limit on the total size of retained chunks."""
        self.room_bytes = room_bytes
        self.chunks: OrderedDict[bytes, Chunk] = OrderedDict()  # least recently used first
        self.kept_bytes = 0
        self.given_up = 0
        """Chunks that lost their retention early, for lack of room."""

    def add(self, chunk: Chunk) -> None:
        """Protect a held chunk, as the most recent one."""
        self.end(chunk)
        chunk.is_kept = True
        self.chunks[chunk.key] = chunk
        self.kept_bytes += page_aligned(chunk.size_bytes)
        while self.kept_bytes > self.room_bytes:
            self._give_up()

    def end(self, chunk: Chunk) -> None:
        """A chunk is not kept any more, or is gone."""
        if chunk.is_kept:
            chunk.is_kept = False
            del self.chunks[chunk.key]
            self.kept_bytes -= page_aligned(chunk.size_bytes)

    def give_up_some(self) -> list[Chunk]:
        """End some retention because nothing else can be evicted. Returns those chunks, the coldest first."""
        return [self._give_up() for _ in range(-(-len(self.chunks) // GIVEN_UP_SHARE))]

    def _give_up(self) -> Chunk:
        chunk = next(iter(self.chunks.values()))
        self.end(chunk)
        self.given_up += 1
        return chunk
