"""Serializes a disk's header and its records (per-chunk metadata), in version 1 of the on-disk format.

docs/disk-format.md describes the format. Later releases must be able to read it.

Pure functions.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvmesh.store.extents import page_aligned
from kvmesh.store.label_table import LABEL_SET_BYTES
from kvmesh.transport.checksum import checksum
from kvmesh.transport.errors import SettingsError

VERSION: Final = 1
RECORD_BYTES: Final = 256
HEAD: Final = json.dumps({"format": "kvmesh disk", "version": VERSION}).encode() + b"\n"

_FIELDS = struct.Struct("<32s32s16sQQQddIddI104s")
_SUM = struct.Struct("<Q")


class Record(NamedTuple):
    """The persistent metadata of one chunk on disk."""

    key: bytes
    parent: bytes
    space_id: bytes
    offset: int
    size_bytes: int
    checksum: int
    used_s: float
    expires_s: float
    is_pinned: int
    kept_until_s: float = 0.0
    made_s: float = 0.0
    is_kept_until_used: int = 0
    labels: bytes = bytes(LABEL_SET_BYTES)
    """See `pack_labels`."""

    @property
    def end(self) -> int:
        """The end of the chunk's extent."""
        return self.offset + page_aligned(self.size_bytes)


def pack(record: Record) -> bytes:
    """Serialize a record to 256 bytes, including its checksum."""
    fields = _FIELDS.pack(*record)
    return fields + _SUM.pack(checksum(fields))


def record_at(table: bytes | memoryview, number: int) -> Record:
    """Deserialize the record in slot `number` of `table`, without verifying its checksum."""
    return Record._make(_FIELDS.unpack_from(table, number * RECORD_BYTES))


def unpack_all(table: bytes | memoryview) -> Iterator[tuple[int, Record]]:
    """The valid records of a table, each with its number."""
    for number in range(len(table) // RECORD_BYTES):
        start = number * RECORD_BYTES
        (stored_sum,) = _SUM.unpack_from(table, start + _FIELDS.size)
        if stored_sum and stored_sum == checksum(table[start : start + _FIELDS.size]):
            yield number, record_at(table, number)


def check_head(head: bytes) -> None:
    """Raises `SettingsError` if the disk has another format. An empty header means an unused disk."""
    if not head:
        return

    try:
        fields = json.loads(head)
        version = fields["version"] if fields["format"] == "kvmesh disk" else None
    except (ValueError, KeyError, TypeError):
        version = None

    if not isinstance(version, int) or version < 1:
        raise SettingsError("its files were not written by kvmesh: use another directory")
    if version > VERSION:
        raise SettingsError(
            f"a newer kvmesh wrote it (format version {version}; this one supports {VERSION}): upgrade, or use "
            "another directory"
        )
