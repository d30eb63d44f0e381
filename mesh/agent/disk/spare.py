"""The chunks of one disk that only its free space has brought there, and that nobody has used since. No I/O.

They give way to the chunks that the admission policy selects, so that prompts that came once displace none that came
twice. In all other respects, and after a restart, they rank by their age like any chunk.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store


class SpareChunks:
    """Their keys, in the order of their writes."""

    def __init__(self) -> None:
        self._keys: dict[bytes, None] = {}

    def __contains__(self, key: bytes) -> bool:
        return key in self._keys

    def add(self, keys: Iterable[bytes]) -> None:
        """Record chunks that have just been written."""
        self._keys.update(dict.fromkeys(keys))

    def discard(self, keys: Iterable[bytes]) -> None:
        """Record that chunks have been used, or are gone."""
        for key in keys if self._keys else ():
            self._keys.pop(key, None)

    def make_room(self, index: Store, chunk: Chunk) -> None:
        """Evict spare chunks until `chunk` fits, the last written first: a prompt then keeps its beginning."""
        self.discard([chunk.parent])
        while self._keys and not index.extents.usable_bytes(chunk.size_bytes):
            victim = index.order.chunks[self._keys.popitem()[0]]
            if victim.is_evictable and not victim.followers:
                index.evict([victim], chunk.key)
