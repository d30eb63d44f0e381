"""The prefixes whose hits have saved one node the most prefill time.

Each has its chunk keys, with which any node can look up who holds how much of it (`kvmesh.node.views.prefix_holders`).
Runs on the agent's event loop.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from kvmesh.base.active_rows import IDLE_S
from kvmesh.base.units import MIB
from kvmesh.protocol.responses.usage import PREFIX_MARKS, Prefix, PrefixKeys

PREFIXES_REMEMBERED_MAX: Final = 1024
KEYS_BYTES_MAX: Final = 8 * MIB
"""At twice either bound, the table is cut back to the prefixes that saved most. The keys of 100,000 tokens take
12 KiB."""
PREFIXES_TOLD_MAX: Final = 50
"""The most prefixes that one node reports for `kvmesh top`."""


@dataclass(slots=True)
class _Entry:
    prefix: Prefix
    keys: bytes
    hit_at: float = 0.0


class HotPrefixes:
    """A bounded table of prefixes by their last key. `is_cached`: whether some node has a chunk."""

    def __init__(self, is_cached: Callable[[bytes], bool]) -> None:
        self._is_cached = is_cached
        self._entries: dict[bytes, _Entry] = {}
        self._keys_bytes = 0

    def hit(self, keys: Sequence[bytes], chunks: int, model: str, namespace_id: bytes) -> Prefix:
        """Count a hit of the first `chunks` of `keys`. Returns that prefix."""
        key = bytes(keys[chunks - 1])
        entry = self._entries.get(key)
        if entry is None:
            if len(self._entries) >= 2 * PREFIXES_REMEMBERED_MAX or self._keys_bytes >= 2 * KEYS_BYTES_MAX:
                self._cut_back()
            marks = [bytes(keys[-(-chunks * part // PREFIX_MARKS) - 1]) for part in range(1, PREFIX_MARKS + 1)]
            entry = _Entry(Prefix(marks, model, namespace_id.hex(), chunks), b"".join(keys[:chunks]))
            self._entries[key] = entry
            self._keys_bytes += len(entry.keys)

        entry.hit_at = time.monotonic()
        entry.prefix.gets += 1
        return entry.prefix

    def best(self, count: int) -> list[Prefix]:
        """The `count` prefixes that have saved the most prefill time, of those that are still cached and in use."""
        since = time.monotonic() - IDLE_S
        for key, entry in list(self._entries.items()):
            if entry.hit_at <= since or not self._is_cached(key):
                del self._entries[key]
                self._keys_bytes -= len(entry.keys)

        current = (entry.prefix for entry in self._entries.values())
        return heapq.nlargest(count, current, key=lambda prefix: (prefix.saved_prefill_s, prefix.gets))

    def keys_of(self, key: bytes) -> PrefixKeys:
        """The chunk keys of the prefix that ends with `key`."""
        entry = self._entries.get(key)
        return PrefixKeys(b"" if entry is None else entry.keys)

    def _cut_back(self) -> None:
        best = [self._entries[prefix.key] for prefix in self.best(PREFIXES_REMEMBERED_MAX)]
        self._entries = {}
        self._keys_bytes = 0

        for entry in best:
            if self._keys_bytes + len(entry.keys) <= KEYS_BYTES_MAX:
                self._entries[entry.prefix.key] = entry
                self._keys_bytes += len(entry.keys)
