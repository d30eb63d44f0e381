"""Decompresses memberlist's LZW: Go's compress/lzw, least significant bits first, with 8-bit literals.

There is no compressor, since kvmesh sends everything uncompressed.

Codes start at 9 bits and grow to 12. Code 256 clears the table, and 257 ends the data. Each code after the first adds
an entry: the previous code's bytes plus the first byte of the current code's. A full table stays unchanged until it is
cleared. The output limit is checked during decoding. It also bounds the table, since each entry is one byte longer than
some earlier output.
"""

from __future__ import annotations

from typing import Final

from kvmesh.discovery.gossip.wire.errors import Cause, WireError

_END: Final = 257
_WIDTH: Final = 9
_WIDTH_MAX: Final = 12
_TABLE_MAX: Final = 1 << _WIDTH_MAX
_LITERALS: Final[list[bytes]] = [bytes([value]) for value in range(256)] + [b"", b""]
"""The table after a clear. The last two entries are placeholders for the clear and end codes."""


def decompress(data: bytes, limit: int) -> bytes:
    """Decompress `data` to at most `limit` bytes. As in Go, bytes after the end code are ignored."""
    table = _LITERALS.copy()
    size = _END + 1
    width = _WIDTH
    mask = (1 << _WIDTH) - 1
    full_at = 1 << _WIDTH
    out = bytearray()
    bits = bit_count = 0
    previous = b""

    for byte in data:
        bits |= byte << bit_count
        bit_count += 8
        if bit_count < width:
            continue

        code = bits & mask
        bits >>= width
        bit_count -= width

        if code < size:
            entry = table[code]
            if not entry:
                if code == _END:
                    return bytes(out)
                table = _LITERALS.copy()
                size = _END + 1
                width = _WIDTH
                mask = (1 << _WIDTH) - 1
                full_at = 1 << _WIDTH
                previous = b""
                continue
            if previous and size < _TABLE_MAX:
                table.append(previous + entry[:1])
                size += 1
        elif code == size and previous:
            entry = previous + previous[:1]
            table.append(entry)
            size += 1
        else:
            raise WireError(Cause.COMPRESSION, f"invalid LZW code {code}: the table has {size} entries")

        out += entry
        if len(out) > limit:
            raise WireError(Cause.TOO_LARGE, f"more than {limit} bytes once decompressed")

        previous = entry
        if size == full_at and width < _WIDTH_MAX:
            width += 1
            mask = (1 << width) - 1
            full_at = 1 << width
    raise WireError(Cause.COMPRESSION, "truncated LZW stream")
