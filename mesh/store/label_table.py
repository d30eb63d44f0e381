"""The labels of a node's chunks, in memory and on disk. ``kvmesh purge --label`` selects chunks by them.

A chunk may have any number of labels, and its disk record has 104 bytes for them. So a `LabelSet` is a Bloom filter. It
never misses a label. With 20 labels, the false-positive rate is 1 in a million. With 300 labels, most queries are
false positives, so any purge is likely to delete such a widely shared prefix. ``|`` merges sets; 0 is the empty set.

The bits above the filter hold the salt mark of an SGLang page (`kvmesh.keys.salt_marks`). A key has only one possible
mark, so it merges and travels as labels do, but it is exact.

Sans-IO: the time comes in as `now` (monotonic seconds). Runs on the agent's event loop.
"""

from __future__ import annotations

import functools
import hashlib
import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeAlias

from kvmesh.keys.salt_marks import MARK_BITS
from kvmesh.store.awaited import AwaitedChunks

LabelSet: TypeAlias = int

LABEL_SET_BYTES: Final = 104
UNKNOWN: Final = 1
"""Flag bit: the chunk may have further labels, because it passed through a kvmesh release that does not store them."""
UNREADABLE_LABEL: Final = "\0unreadable"
"""The label that engines send in place of an invalid one. It sets `UNKNOWN`."""
SATURATED_BITS: Final = 8 * LABEL_SET_BYTES // 3
"""A filter with more bits set than this has over 40 labels, and falsely matches over 1 in 10,000 other labels."""
PENDING: Final = 2
"""Flag bit: the chunk was just fetched, and its holder has not reported its labels yet."""

_FILTER_BITS: Final = 8 * LABEL_SET_BYTES
_FILTER_MASK: Final = (1 << _FILTER_BITS) - 1
_MARK_BYTES: Final = 4


@functools.lru_cache(1024)
def label_set(label: str) -> LabelSet:
    """The Bloom filter for one label. An empty label gives `UNKNOWN`. docs/disk-format.md has the formula."""
    if label in ("", UNREADABLE_LABEL):
        return UNKNOWN

    numbers = struct.unpack("<8H", hashlib.blake2b(label.encode(), digest_size=16).digest())
    return sum({4 << number % (8 * LABEL_SET_BYTES - 2) for number in numbers})


@functools.lru_cache(1024)
def with_mark(labels: LabelSet, mark: int) -> LabelSet:
    """`labels` with a salt mark. Cached, so that the pages of a prompt share one object."""
    return labels | mark << _FILTER_BITS


def without_mark(labels: LabelSet) -> LabelSet:
    """Only the Bloom filter and the flags."""
    return labels & _FILTER_MASK


def mark_in(labels: LabelSet) -> int:
    """The salt mark; 0 if there is none."""
    return labels >> _FILTER_BITS


def pack_labels(labels: LabelSet) -> bytes:
    """Encode for a disk record or a peer. `UNKNOWN` is inverted, since earlier releases write zeros.

    A salt mark follows the filter. A disk record has another place for it.
    """
    if labels & PENDING:
        labels = labels & ~PENDING | UNKNOWN

    size_bytes = LABEL_SET_BYTES + (_MARK_BYTES if mark_in(labels) else 0)
    return (labels ^ UNKNOWN).to_bytes(size_bytes, "little")


@functools.lru_cache(1024)
def unpack_labels(packed: bytes) -> LabelSet:
    """The inverse of `pack_labels`. Cached, so that the chunks of a prompt share one object."""
    labels = int.from_bytes(packed[:LABEL_SET_BYTES], "little") & ~PENDING ^ UNKNOWN
    mark = int.from_bytes(packed[LABEL_SET_BYTES : LABEL_SET_BYTES + _MARK_BYTES], "little")
    return with_mark(labels, mark % (1 << MARK_BITS))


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
