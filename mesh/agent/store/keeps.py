"""The share of one store that retention hints may protect from eviction.

Beyond that share, the least recently used chunks lose their retention. So if all clients retain everything, eviction is
plain LRU again. The duration of each hint is in `retention`. No I/O.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final

from kvmesh.agent.store.chunk import Chunk
from kvmesh.protocol.arena import page_aligned

GIVEN_UP_SHARE: Final = 1 / 8
GIVEN_UP_MAX: Final = 1024
"""If nothing else can be evicted, the fraction `GIVEN_UP_SHARE` of the retained chunks loses its retention in one
batch, of at most `GIVEN_UP_MAX` chunks."""


class KeptChunks:
    """The chunks of one store whose `is_kept` is set."""

    def __init__(self, room_bytes: int, on_give_up: Callable[[Chunk], None]) -> None:
        """`room_bytes`: the limit on their total size. `on_give_up` gets each chunk that loses its retention early."""
        self.room_bytes = room_bytes
        self.chunks: OrderedDict[Chunk, str] = OrderedDict()
        """Maps each retained chunk to the label of its retention hint. The least recently used comes first."""
        self.kept_bytes = 0
        self.bytes_by_label: Counter[str] = Counter()
        self.given_up = 0
        """Chunks that lost their retention early, for lack of room."""
        self._on_give_up = on_give_up

    def add(self, chunk: Chunk, label: str) -> None:
        """Protect a held chunk, as the most recent one."""
        self.end(chunk)
        chunk.is_kept = True
        self.chunks[chunk] = label
        self._count(label, page_aligned(chunk.size_bytes))

        while self.kept_bytes > self.room_bytes:
            self._give_up()

    def end(self, chunk: Chunk) -> None:
        """Stop protecting a chunk, because its retention has ended or it has left the store."""
        if chunk.is_kept:
            chunk.is_kept = False
            self._count(self.chunks.pop(chunk), -page_aligned(chunk.size_bytes))

    def give_up_some(self) -> list[Chunk]:
        """Unprotect a batch of the coldest chunks, when nothing else can be evicted. Returns them, coldest first."""
        count = min(math.ceil(GIVEN_UP_SHARE * len(self.chunks)), GIVEN_UP_MAX)
        return [self._give_up() for _ in range(count)]

    def _give_up(self) -> Chunk:
        chunk = next(iter(self.chunks))
        self.end(chunk)
        self.given_up += 1
        self._on_give_up(chunk)
        return chunk

    def _count(self, label: str, size_bytes: int) -> None:
        self.kept_bytes += size_bytes
        self.bytes_by_label[label] += size_bytes
        if not self.bytes_by_label[label]:
            del self.bytes_by_label[label]
