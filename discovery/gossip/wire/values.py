"""Packs and unpacks msgpack maps in the old spec, as memberlist's Go encoder writes them, and validates their values.

The old spec encodes both bytes and strings as *raw*, so kvmesh does too. Peers of other versions may send the newer str
and bin types, or nil for an empty field. Unknown fields are skipped. Extension types, non-string keys, and maps over
the size limits are rejected before anything is built. This is the only module of `wire` that uses the msgpack library.
It knows no message types, and keeps no state between calls.

As in Go, a missing field and a nil field both mean the zero value. A `Check` returns the value in the form that
messages use, or raises a `ValueError` that says what was expected.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

import msgpack

from kvmesh.base.units import KIB
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.limits import NAME_BYTES_MAX
from kvmesh.transport.limits import REFUSAL_CHARS_MAX

GOSSIP_MAP_BYTES_MAX: Final = 4 * KIB
"""The size limit on one message's msgpack map. kvmesh's maps are below 1 KiB, but a newer peer may send more fields."""
GOSSIP_FIELDS_MAX: Final = 32
"""The limit on the fields of one message, and on the items of any list in an unknown field."""


Fields = dict[bytes, Any]
"""A decoded map, with keys as bytes and values that are not validated yet."""
type Check = Callable[[Any], Any]

UINT16_MAX: Final = (1 << 16) - 1
UINT32_MAX: Final = (1 << 32) - 1
VERSIONS_BYTES: Final = 6
_UNPRINTABLE: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""Control characters, line separators and bidirectional overrides, which are unsafe to show on a terminal."""

_packer: Final = msgpack.Packer(use_bin_type=False)


def _no_extension(code: int, data: bytes) -> Any:
    raise ValueError("extension types are not allowed")


_BOUNDS: Final[dict[str, Any]] = {
    "raw": True,
    "strict_map_key": True,
    "max_buffer_size": GOSSIP_MAP_BYTES_MAX,
    "max_str_len": GOSSIP_MAP_BYTES_MAX,
    "max_bin_len": GOSSIP_MAP_BYTES_MAX,
    "max_array_len": GOSSIP_FIELDS_MAX,
    "max_map_len": GOSSIP_FIELDS_MAX,
    "max_ext_len": 0,
    "ext_hook": _no_extension,
}
"""The unpacker's options. It checks the limits while parsing, before it allocates memory."""


def pack(fields: dict[Any, Any]) -> bytes:
    """Encode a map."""
    data: bytes = _packer.pack(fields)
    return data


def unpack(data: bytes) -> Fields:
    """Decode `data`, which must be exactly one map."""
    if len(data) > GOSSIP_MAP_BYTES_MAX:
        raise WireError(Cause.TOO_LARGE, f"a map of {len(data)} bytes: the limit is {GOSSIP_MAP_BYTES_MAX}")
    fields, size_bytes = first_map(data) or ({}, -1)
    if size_bytes != len(data):
        raise WireError(Cause.MALFORMED, "a msgpack map is truncated, or followed by extra bytes")
    return fields


def first_map(data: bytes | bytearray) -> tuple[Fields, int] | None:
    """Decode the map at the start of `data`. Returns it with its size in bytes, or None if it is incomplete."""
    unpacker = msgpack.Unpacker(**_BOUNDS)
    unpacker.feed(data[:GOSSIP_MAP_BYTES_MAX])
    try:
        fields = unpacker.unpack()
    except msgpack.OutOfData:
        if len(data) > GOSSIP_MAP_BYTES_MAX:
            text = f"a map exceeds the limit of {GOSSIP_MAP_BYTES_MAX} bytes"
            raise WireError(Cause.TOO_LARGE, text) from None
        return None
    except (ValueError, msgpack.UnpackException) as error:  # some of these exceptions have an empty message
        raise WireError(Cause.MALFORMED, f"invalid msgpack: {error or type(error).__name__}") from None

    if type(fields) is not dict:
        raise WireError(Cause.MALFORMED, f"expected a msgpack map, got {type(fields).__name__}")
    return fields, unpacker.tell()


def take(fields: Fields, key: bytes, check: Check, zero: Any) -> Any:
    """Validate and return a field. A missing field gives `zero`; if `zero` is None, the field is required."""
    value = fields.get(key)
    if value is None and zero is not None:
        return zero
    try:
        return check(value)
    except ValueError as error:
        raise WireError(Cause.FIELD, f"field {key.decode()}: {error}") from None


# --- checks ----------------------------------------------------------------------------------------------------------


def number(least: int, most: int) -> Check:
    """Build a validator that accepts an integer from `least` to `most`, inclusive."""

    def check(value: Any) -> int:
        if type(value) is not int or not least <= value <= most:
            raise ValueError(f"expected a number from {least} to {most}")
        return value

    return check


def octets(most: int) -> Check:
    """Build a validator that accepts a byte string of length at most `most`."""

    def check(value: Any) -> bytes:
        if type(value) is not bytes or len(value) > most:
            raise ValueError(f"expected at most {most} bytes")
        return value

    return check


def flag(value: Any) -> bool:
    """Check a boolean."""
    if type(value) is not bool:
        raise ValueError("expected true or false")
    return value


def ip(value: Any) -> bytes:
    """Check an IPv4 or IPv6 address: 4 or 16 bytes."""
    if type(value) is not bytes or (len(value) != 4 and len(value) != 16):
        raise ValueError("expected an address of 4 or 16 bytes")
    return value


def ip_or_none(value: Any) -> bytes:
    """Check an IP address that may be empty."""
    return ip(value) if value else b""


def name(value: Any) -> str:
    """Check a node name: non-empty UTF-8 without control characters."""
    if not value:
        raise ValueError("expected a name")
    return name_or_none(value)


def name_or_none(value: Any) -> str:
    """Check a node name that may be empty."""
    if type(value) is not bytes or len(value) > NAME_BYTES_MAX:
        raise ValueError(f"expected a name of at most {NAME_BYTES_MAX} bytes")
    text = value.decode()  # invalid UTF-8 raises a `ValueError`
    if not text.isprintable() and _UNPRINTABLE.search(text):
        raise ValueError("a name must not contain control characters")
    return text


def text(value: Any) -> str:
    """Decode a peer's error text for display: truncate it, and replace unsafe characters."""
    return _UNPRINTABLE.sub("?", octets(GOSSIP_MAP_BYTES_MAX)(value).decode(errors="replace")[:REFUSAL_CHARS_MAX])


def versions(value: Any) -> bytes:
    """Check the protocol versions: six bytes, or none. A newer peer may send more, which are dropped."""
    value = octets(GOSSIP_FIELDS_MAX)(value)
    if 0 < len(value) < VERSIONS_BYTES:
        raise ValueError(f"expected {VERSIONS_BYTES} versions or none")
    known_versions: bytes = value[:VERSIONS_BYTES]
    return known_versions
