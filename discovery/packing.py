"""Packs journal entries for messages: as columns of bytes, not as one object each.

A *header* is an entry without its key: kind, tiers, namespace, size. A cache has few different ones (one for each
namespace and tier). So a batch contains each header once, and then 34 bytes per entry: a 16-bit index and a 32-byte
key. The reader shares the header objects, and needs no Python work for each field.

    headers  kind u8 | tiers u8 | namespace 16 | size u64                 (26 bytes each, little-endian)
    index    u16 for each entry, into headers
    keys     32 bytes for each entry

Data from peers is checked here: lengths first, then values. This module knows nothing of journals or messages.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable
from typing import Annotated, Final, NamedTuple

import msgspec
import numpy as np

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.limits import NAMESPACE_ID_BYTES, SNAPSHOT_PAGE_ENTRIES_MAX
from kvmesh.transport.limits import CHUNK_BYTES_MAX, KEY_BYTES

TIERS: Final = ("gpu", "ram", "disk")
"""Fastest first. In a mask of tiers, ``TIERS[i]`` is the bit ``1 << i``."""
TIER_BITS: Final = {tier: 1 << bit for bit, tier in enumerate(TIERS)}
ALL_TIERS: Final = (1 << len(TIERS)) - 1
SHARED_TIERS: Final = ALL_TIERS & ~TIER_BITS["gpu"]
"""The bitmask of the tiers that other nodes can fetch from. A copy in GPU memory is readable only by its own engine."""

ADMIT: Final = 1
EVICT: Final = 2
DESCRIBE: Final = 3
HELD: Final = 4
"""The entry kind used in snapshots. It states that the node holds the chunk on every tier in the header's bitmask."""

NO_KEY: Final = bytes(KEY_BYTES)
NO_NAMESPACE: Final = bytes(NAMESPACE_ID_BYTES)
_HEADER: Final = struct.Struct("<BB16sQ")
_ENTRIES_MAX: Final = SNAPSHOT_PAGE_ENTRIES_MAX


class EntryHeader(NamedTuple):
    """The fields that many entries have in common."""

    kind: int
    tiers: int
    namespace_id: bytes
    size_bytes: int


class Entry(NamedTuple):
    """One entry of a journal. Only DESCRIBE has a `description`, and it has no key."""

    header: EntryHeader
    key: bytes
    description: bytes = b""


class PackedEntries(msgspec.Struct, frozen=True, array_like=True):
    """A batch of journal entries in the columnar wire format that the module docstring describes."""

    headers: Annotated[bytes, msgspec.Meta(max_length=_HEADER.size * _ENTRIES_MAX)]
    index: Annotated[bytes, msgspec.Meta(max_length=2 * _ENTRIES_MAX)]
    keys: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES * _ENTRIES_MAX)]


NO_ENTRIES: Final = PackedEntries(b"", b"", b"")


def pack(entries: Iterable[tuple[EntryHeader, bytes]]) -> PackedEntries:
    """Pack pairs of (header, key), at most `SNAPSHOT_PAGE_ENTRIES_MAX`, in their order."""
    numbers: dict[EntryHeader, int] = {}
    index: list[int] = []
    keys: list[bytes] = []
    for header, key in entries:
        index.append(numbers.setdefault(header, len(numbers)))
        keys.append(key)

    assert len(keys) <= _ENTRIES_MAX
    return PackedEntries(
        b"".join(_HEADER.pack(*header) for header in numbers), np.array(index, dtype="<u2").tobytes(), b"".join(keys)
    )


def unpack(packed: PackedEntries, kinds: frozenset[int]) -> tuple[list[EntryHeader], list[int], list[bytes]]:
    """Returns the headers, each entry's index into them, and each entry's key. Raises `ProtocolError` if invalid."""
    if len(packed.keys) % KEY_BYTES or len(packed.headers) % _HEADER.size:
        raise ProtocolError("packed entries are truncated")
    count = len(packed.keys) // KEY_BYTES
    header_count = len(packed.headers) // _HEADER.size
    if len(packed.index) != 2 * count or header_count > count:
        raise ProtocolError("packed entries have columns of different lengths")

    headers = [EntryHeader(*fields) for fields in _HEADER.iter_unpack(packed.headers)]
    for header in headers:
        _check(header, kinds)

    index = np.frombuffer(packed.index, dtype="<u2")
    if count and int(index.max()) >= header_count:
        raise ProtocolError("a packed entry refers to a header that does not exist")

    blob = packed.keys
    keys = [blob[start : start + KEY_BYTES] for start in range(0, len(blob), KEY_BYTES)]
    return headers, index.tolist(), keys


_TIERS_ALLOWED: Final[dict[int, Container[int]]] = {
    ADMIT: TIER_BITS.values(),
    EVICT: TIER_BITS.values(),
    DESCRIBE: (0,),
    HELD: range(1, ALL_TIERS + 1),
}


def _check(header: EntryHeader, kinds: frozenset[int]) -> None:
    if header.kind not in kinds:
        raise ProtocolError(f"an entry of kind {header.kind} is not allowed in this message")
    if header.size_bytes > CHUNK_BYTES_MAX:
        raise ProtocolError(f"an entry has {header.size_bytes} bytes: a chunk has at most {CHUNK_BYTES_MAX}")
    if header.tiers not in _TIERS_ALLOWED[header.kind]:
        raise ProtocolError(f"an entry of kind {header.kind} has the invalid tier mask {header.tiers:#x}")
