"""Encodes messages between nodes: one byte with the mesh protocol version, then the msgpack of a frozen struct.

The decoder checks types, lengths and counts before it builds anything, and refuses extension types. All functions are
pure and thread-safe.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from kvmesh.base.errors import ProtocolError
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION, MESSAGE_BYTES_MAX

_VERSION: Final = bytes([MESH_PROTOCOL_VERSION])
_encoder: Final = msgspec.msgpack.Encoder()


class WireMessage(msgspec.Struct, frozen=True, array_like=True):
    """The base class of messages. Fields are sent by position, without names, and unknown trailing ones are skipped."""


def encode(message: WireMessage) -> bytes:
    """Encode `message` for the wire."""
    data = _VERSION + _encoder.encode(message)
    assert len(data) <= MESSAGE_BYTES_MAX
    return data


def with_version(data: bytes, version: bytes = _VERSION) -> bytes:
    """An encoded message under another version byte. Only for messages that are the same in all versions."""
    return version + data[1:]


class Decoder[T]:
    """Decodes messages of `types`, a struct or a union of structs. `about` names their topic in error messages."""

    def __init__(self, types: Any, about: str) -> None:
        self._decoder: msgspec.msgpack.Decoder[T] = msgspec.msgpack.Decoder(types)
        self._about = about

    def decode(self, data: bytes | memoryview) -> T:
        """Decode `data`. Raises `ProtocolError` unless it is a valid message of one of the expected types."""
        if not 0 < len(data) <= MESSAGE_BYTES_MAX:
            raise ProtocolError(f"a {self._about} message has {len(data)} bytes: it must have 1 to {MESSAGE_BYTES_MAX}")
        if data[0] != MESH_PROTOCOL_VERSION:
            text = f"the peer speaks mesh protocol version {data[0]}, this node {MESH_PROTOCOL_VERSION}"
            raise ProtocolError(f"{text}: upgrade the older one")

        try:
            return self._decoder.decode(memoryview(data)[1:])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolError(f"malformed {self._about} message: {error}") from None
