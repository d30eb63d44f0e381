"""The set of labels of a chunk, as engines, agents and disks hold it.

A chunk may have any number of labels, and its disk record has 104 bytes for them. So a `LabelSet` is a Bloom filter. It
never misses a label. With 20 labels, the false-positive rate is 1 in a million. With 300 labels, most queries are
false positives, so any purge is likely to delete such a widely shared prefix. ``|`` merges sets; 0 is the empty set.

The bits above the filter hold the salt mark of an SGLang page (`kvmesh.keys.salt_marks`). A key has only one possible
mark, so it merges and travels as labels do, but it is exact.
"""

from __future__ import annotations

import functools
import hashlib
import struct
from collections.abc import Iterator
from typing import Final

from kvmesh.keys.salt_marks import MARK_BITS

type LabelSet = int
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
    """The Bloom filter for one label. An empty label gives `UNKNOWN`. docs/internals/formats.md has the formula."""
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


def bit_positions(labels: LabelSet) -> Iterator[int]:
    """The bits that are set, the highest first."""
    while labels:
        position = labels.bit_length() - 1
        labels ^= 1 << position
        yield position
