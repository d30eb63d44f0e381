"""The label: a cluster name that prefixes packets and streams, to keep clusters on one network apart.

    244 | length u8, not 0 | the label

The label is the outermost layer and is sent in plaintext. With encryption, it is also authenticated. It provides no
access control: only a cluster key does.
"""

from __future__ import annotations

from typing import Final

from kvmesh.base.errors import SettingsError
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.gossip.wire.messages import Kind
from kvmesh.discovery.limits import LABEL_BYTES_MAX

HEADER_BYTES: Final = 2


def header(label: str) -> bytes:
    """The header that prefixes packets and stream requests. Empty if there is no label."""
    if not label:
        return b""
    raw = label.encode()
    if len(raw) > LABEL_BYTES_MAX:
        raise SettingsError(f"the label has {len(raw)} bytes: the limit is {LABEL_BYTES_MAX}")
    return bytes([Kind.LABEL, len(raw)]) + raw


def strip(data: bytes, expected: bytes) -> bytes:
    """Check a packet's label against `expected`, the result of `header`, and return the rest of the packet."""
    if data[:1] != _LABEL_KIND:
        if expected:
            raise WireError(Cause.WRONG_LABEL, "a packet without a label")
        return data
    if not expected or not data.startswith(expected):
        raise WireError(Cause.WRONG_LABEL, "a packet with a different label")
    return data[len(expected) :]


def header_bytes(data: bytes | bytearray, expected: bytes) -> int | None:
    """The length of the label header at the start of a stream; None if more bytes are needed."""
    if not data:
        return None
    if data[:1] != _LABEL_KIND and not expected:
        return 0
    if not expected or not data.startswith(expected[: len(data)]):
        raise WireError(Cause.WRONG_LABEL, "a stream with a different label")
    return len(expected) if len(data) >= len(expected) else None


_LABEL_KIND: Final = bytes([Kind.LABEL])
