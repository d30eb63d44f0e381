"""The disk of a simulated node: which chunks it has, and when it is free to read. Admission follows the rule of
``--disk-write``; a chunk is written when memory evicts it, and writing takes no time."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence

from kvmesh.agent.disk.asked import AskedKeys, stored_length
from kvmesh.discovery.journal.map import ClusterMap


class SimulatedDisk:
    """An LRU cache of chunk keys."""

    def __init__(self, chunks: int, *, writes_all: bool, on_change: Callable[[bytes, bool], None]) -> None:
        """`on_change(key, is_there)` is called when a key is added or evicted."""
        self.read_until_s = 0.0
        self.written = 0
        self._capacity_chunks = chunks
        self._keys: OrderedDict[bytes, None] = OrderedDict()
        self._asked = None if writes_all else AskedKeys()
        self._on_change = on_change

    def __contains__(self, key: bytes) -> bool:
        return key in self._keys

    def asked(self, keys: Sequence[bytes], cluster: ClusterMap) -> None:
        """Record a request for these chunks. The LRU order is updated so that the first chunk is evicted last."""
        if self._asked is not None and self._capacity_chunks:
            proven = keys[: stored_length(cluster, keys, len(self._asked.add(keys)))]
            self._asked.want(key for key in proven if key not in self._keys)

        for key in reversed(keys):
            if key in self._keys:
                self._keys.move_to_end(key)

    def evicted(self, key: bytes) -> None:
        """Record that memory has evicted a chunk, and write it if it is admitted, or else into free space."""
        if self._asked is None or self._asked.is_wanted(key):
            self.write(key)
        elif key not in self._keys and len(self._keys) < self._capacity_chunks:
            self.write(key)
            self._keys.move_to_end(key, last=False)

    def write(self, key: bytes) -> None:
        """Store a chunk, unless the disk has it."""
        if key in self._keys or not self._capacity_chunks:
            return

        self._keys[key] = None
        self.written += 1
        self._on_change(key, True)
        if len(self._keys) > self._capacity_chunks:
            self._on_change(self._keys.popitem(last=False)[0], False)
