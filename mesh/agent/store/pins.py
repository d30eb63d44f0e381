"""The pinned chunks of one store, with running totals. No I/O."""

from __future__ import annotations

from kvmesh.agent.store.chunk import Chunk
from kvmesh.protocol.arena import page_aligned


class PinnedChunks:
    """The chunks of one store whose `pinned` is set."""

    def __init__(self) -> None:
        self.chunks: dict[Chunk, None] = {}
        self.chunk_bytes = 0
        self.extent_bytes = 0

    def set(self, chunk: Chunk, *, is_pinned: bool) -> None:
        """Pin or unpin a held chunk."""
        if is_pinned == chunk.pinned:
            return

        chunk.pinned = is_pinned
        if is_pinned:
            self.chunks[chunk] = None
        else:
            del self.chunks[chunk]

        sign = 1 if is_pinned else -1
        self.chunk_bytes += sign * chunk.size_bytes
        self.extent_bytes += sign * page_aligned(chunk.size_bytes)
