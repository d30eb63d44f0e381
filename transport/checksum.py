"""The checksum of a chunk: XXH3-64 of its bytes. It is computed at put and verified after every transfer.

The checksum detects corruption in memory, on disk and on the wire (it misses one case in 2^64). It does not stop an
attacker: that is the job of peer authentication. xxhash releases the GIL while it works, so one chunk is verified while
the next is copied.

On the wire, a checksum is XORed with a hash of the chunk's key, and of the part if there is one. A message names a
chunk by its index in a list. If a bit of the index flipped, one chunk would otherwise get the bytes and the valid
checksum of another.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

import xxhash

if TYPE_CHECKING:
    from kvmesh.transport.interface import Slice

_SLICE: Final = struct.Struct("<4Q")


def checksum(buffer: memoryview | bytes | bytearray) -> int:
    """XXH3-64 of `buffer` (contiguous bytes) as an unsigned 64-bit integer."""
    return xxhash.xxh3_64(buffer).intdigest()


def mask_checksum(value: int, key: bytes, part: Slice | None) -> int:
    """Bind the checksum `value` to its chunk for the wire, by XORing it with a hash of `key` and `part` (if any).
    Applying the function a second time restores the original checksum."""
    name = key
    if part is not None:
        stride_bytes = part.stride_bytes if part.count > 1 else 0
        name += _SLICE.pack(part.offset_bytes, part.run_bytes, stride_bytes, part.count)
    return value ^ xxhash.xxh3_64_intdigest(name)
