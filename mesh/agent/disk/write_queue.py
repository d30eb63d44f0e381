"""A queue of chunks that wait for a disk, which knows the room that they need. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from kvmesh.agent.store.chunk import Chunk
from kvmesh.protocol.arena import page_aligned


class WriteQueue:
    """The keys of chunks, the oldest first."""

    def __init__(self) -> None:
        self._extent_bytes: dict[bytes, int] = {}
        self._count_by_size: Counter[int] = Counter()

    def __len__(self) -> int:
        return len(self._extent_bytes)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._extent_bytes)

    def __contains__(self, key: object) -> bool:
        return key in self._extent_bytes

    def size_bytes(self, chunk_bytes_min: int = 0) -> int:
        """The room that the chunks of at least this size need."""
        smallest = page_aligned(chunk_bytes_min)
        return sum(size * count for size, count in self._count_by_size.items() if size >= smallest)

    def add(self, chunk: Chunk) -> None:
        """Append a chunk, unless it is queued."""
        self._add(chunk.key, page_aligned(chunk.size_bytes))

    def discard(self, key: bytes) -> bool:
        """Returns whether the chunk was queued."""
        size = self._extent_bytes.pop(key, None)
        if size is None:
            return False

        self._count_by_size[size] -= 1
        if not self._count_by_size[size]:
            del self._count_by_size[size]
        return True

    def move_to(self, other: WriteQueue) -> None:
        """Append all chunks to `other`."""
        for key, size in self._extent_bytes.items():
            other._add(key, size)
        self._extent_bytes.clear()
        self._count_by_size.clear()

    def _add(self, key: bytes, size: int) -> None:
        if key not in self._extent_bytes:
            self._extent_bytes[key] = size
            self._count_by_size[size] += 1
