"""`WireError`, raised for invalid input from a peer, and the causes by which it is counted."""

from __future__ import annotations

import enum

from kvmesh.base.errors import ProtocolError


class Cause(enum.StrEnum):
    """Why a packet, stream or message was rejected."""

    MALFORMED = "malformed"  # truncated, followed by extra bytes, or not a message at all
    FIELD = "field"  # a field is missing, has the wrong type, or is out of range
    UNKNOWN_KIND = "unknown_kind"  # a message type that is unknown, or not valid on this transport
    TOO_LARGE = "too_large"  # too many bytes, nodes or fields
    TOO_DEEP = "too_deep"  # envelopes nested too deeply
    COMPRESSION = "compression"  # decompression failed
    BAD_CRC = "bad_crc"  # the packet was corrupted in transit
    WRONG_LABEL = "wrong_label"  # from another cluster on the same network
    PLAINTEXT = "plaintext"  # not encrypted, but this node has a cluster key
    ENCRYPTED = "encrypted"  # encrypted, but this node has no cluster key
    UNDECRYPTABLE = "undecryptable"  # encrypted with an unknown key, or tampered with


class WireError(ProtocolError):
    """A packet, a stream, or one message in it was rejected. Count it by `cause`, drop it, and continue."""

    def __init__(self, cause: Cause, text: str) -> None:
        super().__init__(text)
        self.cause = cause
