"""Copies scattered memory and hashes it in the same pass, without the GIL.

One pass gives two hashes. For more than 240 bytes, the low half of XXH3-128 is XXH3-64, a chunk's checksum (xxHash,
``doc/xxhash_spec.md``, "XXH3 Algorithm Description (for large inputs)"). They are hashes of the bytes that were
written, even if the source changes meanwhile.

The C version (``transport/_hashed_buffer.c``) hashes bytes on their way through the registers. The Python version
hashes each piece while it is in the CPU cache. Addresses are not checked: the caller keeps the memory alive.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import xxhash

from kvmesh.client.checksums import run_in_groups
from kvmesh.transport.checksum import checksum
from kvmesh.transport.hashed_buffer import STEP_BYTES, compiled_function

type Spans = Sequence[tuple[int, int, int]]
"""The bytes of one chunk, in order: (source address, target address, bytes) of each range."""
NO_TARGET: Final = 0
"""The target address of a range that is only hashed."""
SHORT_BYTES_MAX: Final = 240

_COMPILED: Final[Callable[[Sequence[Spans]], list[tuple[int, int]]] | None] = compiled_function("copy_and_hash")


class Hashes(NamedTuple):
    """XXH3-64 and XXH3-128 of the same bytes."""

    checksum: int
    digest: int


def copy_and_hash(chunks: Sequence[Spans]) -> list[Hashes]:
    """Copy and hash chunks of equal size, on the checksum threads. Nothing is written after this returns or raises."""
    if not chunks:
        return []

    chunk_bytes = sum(size_bytes for _, _, size_bytes in chunks[0])
    if chunk_bytes <= SHORT_BYTES_MAX:
        return [_copy_short(spans) for spans in chunks]
    return run_in_groups(_copy_group, chunks, chunk_bytes)


def _copy_group(chunks: Sequence[Spans]) -> list[Hashes]:
    if _COMPILED is None:
        return [_copy_long(spans) for spans in chunks]
    return [Hashes(low, high << 64 | low) for low, high in _COMPILED(chunks)]


def _copy_short(spans: Spans) -> Hashes:
    content = bytearray()
    _copy_pieces(spans, content.extend)
    return Hashes(checksum(content), xxhash.xxh3_128_intdigest(content))


def _copy_long(spans: Spans) -> Hashes:
    hasher = xxhash.xxh3_128()
    _copy_pieces(spans, hasher.update)

    digest = hasher.intdigest()
    return Hashes(digest % 2**64, digest)


def _copy_pieces(spans: Spans, on_piece: Callable[[memoryview], None]) -> None:
    for source, target, size_bytes in spans:
        for offset in range(0, size_bytes, STEP_BYTES):
            piece_bytes = min(STEP_BYTES, size_bytes - offset)
            address = source + offset
            if target != NO_TARGET:
                address = ctypes.memmove(target + offset, address, piece_bytes)

            on_piece(memoryview((ctypes.c_char * piece_bytes).from_address(address)))
