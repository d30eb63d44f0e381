"""Serializes a disk's header and its records (per-chunk metadata), in version 1 of the on-disk format.

docs/internals/formats.md describes the format. Later releases must be able to read it.

Pure functions.
"""

from __future__ import annotations

import enum
import json
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvmesh.base.errors import SettingsError
from kvmesh.keys.label_sets import LABEL_SET_BYTES
from kvmesh.protocol.arena import page_aligned
from kvmesh.transport.checksum import checksum

VERSION: Final = 1
RECORD_BYTES: Final = 256
HEAD: Final = json.dumps({"format": "kvmesh disk", "version": VERSION}).encode() + b"\n"
MARKER_KEY: Final = b"kvmesh consistency".ljust(32, b"\0")

_FIELDS = struct.Struct("<32s32s16sQQQddIddI104s")
_SUM = struct.Struct("<Q")


class Consistency(enum.IntEnum):
    """How far a disk's records can be trusted to match its data. The *marker* record stores it."""

    UNORDERED = 0
    """Written by a release up to 0.4.0, without syncs: a power cut may have left records on other chunks' bytes."""
    ORDERED = 1
    """In use, or stopped uncleanly. The records match, unless the drive has lost writes that it had confirmed."""
    CLEAN = 2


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
    flags: int = 0
    """Bit 0: the retention ends with the next use. The bits above it: the salt mark of an SGLang page."""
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


def pack_marker(consistency: Consistency) -> bytes:
    """Serialize the marker. Its size is 0, so the releases that do not order their writes clear it as invalid."""
    return pack(Record(MARKER_KEY, b"", b"", 0, 0, consistency, 0.0, 0.0, 0))


def is_marker(record: Record) -> bool:
    """Whether `record` is the marker, whose `checksum` is a `Consistency`."""
    return record.key == MARKER_KEY and not record.size_bytes and record.checksum <= Consistency.CLEAN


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
