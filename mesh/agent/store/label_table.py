"""The labels of a node's chunks, in memory and on disk. ``kvmesh purge --label`` selects chunks by them.

Sans-IO: the time comes in as `now` (monotonic seconds). Runs on the agent's event loop.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence

from kvmesh.agent.store.awaited import AwaitedChunks
from kvmesh.keys.label_sets import LabelSet


@functools.lru_cache(1024)
def _merged(old: LabelSet, added: LabelSet, without: LabelSet) -> LabelSet:
    return old & ~without | added


class LabelTable:
    """The label sets of one node's chunks. A set is kept while its chunk is held, or is expected to arrive.

    `holds`: returns whether any tier has a chunk.
    `on_change`: called with the keys whose labels have changed, so that their disk records can be rewritten.
    """

    def __init__(self, holds: Callable[[bytes], bool], on_change: Callable[[Sequence[bytes]], None]) -> None:
        self.sets: dict[bytes, LabelSet] = {}
        self._holds = holds
        self._on_change = on_change
        self._expected: AwaitedChunks[None] = AwaitedChunks()

    def expect(self, keys: Iterable[bytes], now: float) -> None:
        """Accept labels for these chunks before they arrive, so that no chunk is ever held without its labels."""
        self._expected.expect(keys, None, now)

    def add(self, keys: Iterable[bytes], labels: LabelSet, *, without: LabelSet = 0) -> list[bytes]:
        """Add labels to the chunks that are held or expected. `without`: flags to clear. Returns the keys whose
        labels have changed."""
        changed = []
        for key in keys:
            old = self.sets.get(key, 0)
            new = _merged(old, labels, without) if old else labels
            if new != old and (old or key in self._expected or self._holds(key)):
                changed.append(key)
                self.sets[key] = new
                if not new:
                    del self.sets[key]

        if changed:
            self._on_change(changed)
        return changed

    def dropped(self, key: bytes) -> None:
        """Forget the labels of a chunk that a tier has dropped, unless it is still held or expected."""
        if key in self.sets and key not in self._expected and not self._holds(key):
            del self.sets[key]

    def deleted(self, keys: Iterable[bytes]) -> None:
        """Drop the labels of deleted chunks, so that a chunk saved again has only the labels of its new writers."""
        for key in keys:
            self.sets.pop(key, None)
            self._expected.pop(key, None)

    def sweep(self, now: float, is_written: Callable[[bytes], bool]) -> None:
        """End the wait for chunks that have not arrived, unless a client is still writing them."""
        for key in self._expected.pop_expired(now):
            if is_written(key):
                self.expect([key], now)
            self.dropped(key)
