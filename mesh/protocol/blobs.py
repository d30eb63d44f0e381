"""Chunk keys and checksums in messages and queries: one blob of 32 bytes for each key, or of 8 for each checksum."""

from __future__ import annotations

import struct
from collections.abc import Sequence

from kvmesh.base.errors import CallerError, ProtocolError
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX, KEY_BYTES


def pack_keys(keys: Sequence[bytes]) -> bytes:
    """Keys as one blob. Raises `CallerError` if they are not keys, or too many."""
    if len(keys) > CHAIN_CHUNKS_MAX:
        raise CallerError(f"{len(keys)} chunk keys are too many: pass at most {CHAIN_CHUNKS_MAX}")

    try:
        blob = b"".join(keys)
    except TypeError:  # the keys are not bytes
        pass
    else:
        if len(blob) == KEY_BYTES * len(keys) and max(map(len, keys), default=KEY_BYTES) <= KEY_BYTES:
            return blob
    raise CallerError(f"a chunk key has {KEY_BYTES} bytes: pass what Namespace.chain returned")


def check_keys(blob: bytes) -> None:
    """Raises `ProtocolError` unless `blob` has whole keys, and not too many."""
    if len(blob) % KEY_BYTES or len(blob) > CHAIN_CHUNKS_MAX * KEY_BYTES:
        raise ProtocolError(f"expected up to {CHAIN_CHUNKS_MAX} chunk keys of {KEY_BYTES} bytes, got {len(blob)} bytes")


def unpack_keys(blob: bytes) -> tuple[bytes, ...]:
    """The keys of one blob. Raises `ProtocolError`."""
    check_keys(blob)
    return struct.unpack(f"{KEY_BYTES}s" * (len(blob) // KEY_BYTES), blob)


def pack_checksums(values: Sequence[int]) -> bytes:
    """Checksums as one blob."""
    return struct.pack(f"<{len(values)}Q", *values)


def unpack_checksums(blob: bytes, count: int) -> list[int]:
    """The `count` checksums of one blob. Raises `ProtocolError`."""
    if len(blob) != 8 * count:
        raise ProtocolError(f"expected {count} checksums of 8 bytes, got {len(blob)} bytes")
    return list(struct.unpack(f"<{count}Q", blob))
