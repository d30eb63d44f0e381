"""The *compound* envelope: several messages in one packet.

7 | count u8 | each message's length, u16 big-endian | the messages
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.gossip.wire.messages import Kind

HEADER_BYTES: Final = 2
PART_BYTES: Final = 2
"""The overhead of each message in a compound."""
PARTS_MAX: Final = 255


def wrap(parts: Sequence[bytes]) -> bytes:
    """Build a compound of 1 to 255 encoded messages."""
    assert 0 < len(parts) <= PARTS_MAX
    return struct.pack(f">BB{len(parts)}H", Kind.COMPOUND, len(parts), *map(len, parts)) + b"".join(parts)


def unwrap(data: bytes) -> list[bytes]:
    """Split a compound into its messages. `data` starts after the type byte, and must have no trailing bytes."""
    if not data:
        raise WireError(Cause.MALFORMED, "a compound message has no count")

    count = data[0]
    offset = 1 + PART_BYTES * count
    if len(data) < offset:
        raise WireError(Cause.MALFORMED, f"a compound of {len(data)} bytes is too short for {count} messages")

    parts = []
    for length in struct.unpack_from(f">{count}H", data, 1):
        parts.append(data[offset : offset + length])
        offset += length
    if offset != len(data):
        raise WireError(
            Cause.MALFORMED, f"a compound message has {len(data)} bytes, but its lengths add up to {offset}"
        )
    return parts
