"""The *compress* envelope: a msgpack map with the fields Algo and Buf. kvmesh decodes it, but never sends it.

Every Go version writes the two fields in this order, so the header is matched as fixed bytes. That avoids parsing a
long stream message twice.
"""

from __future__ import annotations

from typing import Final

from kvmesh.discovery.gossip.wire.errors import Cause, WireError

_ALGO_PREFIX: Final = b"\x82\xa4Algo"
_BUF_KEY: Final = b"\xa3Buf"
_LZW: Final = 0
_TAG_AT: Final = len(_ALGO_PREFIX) + 1 + len(_BUF_KEY)
_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
"""The size in bytes of the length field that follows each msgpack type tag: bin 8/16/32 and str 8/16/32. The tags of
str 16 and str 32 are the old msgpack spec's raw 16 and raw 32."""
HEADER_BYTES_MAX: Final = _TAG_AT + 1 + 4


_END: Final = 257
_WIDTH: Final = 9
_WIDTH_MAX: Final = 12
_TABLE_MAX: Final = 1 << _WIDTH_MAX
_LITERALS: Final[list[bytes]] = [bytes([value]) for value in range(256)] + [b"", b""]
"""The table after a clear. The last two entries are placeholders for the clear and end codes."""


def decompress(data: bytes, limit: int) -> bytes:
    """Decompress memberlist's LZW to at most `limit` bytes: Go's compress/lzw, least significant bits first, with 8-bit
    literals. As in Go, bytes after the end code are ignored.

    There is no compressor, since kvmesh sends everything uncompressed.

    Codes start at 9 bits and grow to 12. Code 256 clears the table, and 257 ends the data. Each code after the first
    adds an entry: the previous code's bytes plus the first byte of the current code's. A full table stays unchanged
    until it is cleared. The output limit is checked during decoding. It also bounds the table, since each entry is one
    byte longer than some earlier output.
    """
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


def header(data: bytes | bytearray) -> tuple[int, int] | None:
    """The offset and length of the compressed bytes in `data`; None if the header is incomplete."""
    if not data.startswith(_ALGO_PREFIX[: len(data)]):
        raise WireError(Cause.MALFORMED, "a compressed message without the Algo field")
    if len(data) > len(_ALGO_PREFIX) and data[len(_ALGO_PREFIX)] != _LZW:
        raise WireError(Cause.COMPRESSION, f"unknown compression algorithm {data[len(_ALGO_PREFIX)]}")
    if len(data) <= _TAG_AT:
        return None
    if not data.startswith(_BUF_KEY, len(_ALGO_PREFIX) + 1):
        raise WireError(Cause.MALFORMED, "a compressed message without the Buf field")

    tag = data[_TAG_AT]
    if 0xA0 <= tag <= 0xBF:
        return _TAG_AT + 1, tag & 0x1F

    length_bytes = _LENGTH_BYTES.get(tag)
    if length_bytes is None:
        raise WireError(Cause.MALFORMED, "a compressed message whose Buf field is not bytes")
    offset = _TAG_AT + 1 + length_bytes
    if len(data) < offset:
        return None
    return offset, int.from_bytes(data[_TAG_AT + 1 : offset], "big")


def unwrap(data: bytes, limit: int) -> bytes:
    """Decompress a message to at most `limit` bytes. `data` starts after the type byte."""
    extent = header(data)
    if extent is None:
        raise WireError(Cause.MALFORMED, "a truncated compressed message")

    offset, length = extent
    if len(data) != offset + length:
        raise WireError(
            Cause.MALFORMED, f"a compressed message of {len(data) - offset} bytes, but its header says {length}"
        )
    return decompress(data[offset:], limit)
