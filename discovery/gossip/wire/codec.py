"""Encodes and decodes single messages: a type byte (`Kind`), then a msgpack map with memberlist's field names.

A user message has its raw payload instead of the map. This module owns the table of types and fields. `encode` and
`decode` handle the messages in UDP packets. Most messages look the same on a TCP stream, but push/pulls and user
messages have several parts there, which `stream_codec` assembles. This module does no I/O, reads no clock, and leaves
the outer layers (compound, compression, CRC, encryption, label) to the packet and stream codecs.

Field names and types: hashicorp/memberlist, net.go. The output is byte-identical to Go's: fields in the table's order,
nil for empty bytes, and no source fields if they are empty. Decoding accepts any field order.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvmesh.base.units import KIB
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.gossip.wire.messages import (
    Ack,
    Alive,
    Dead,
    ErrorReply,
    IndirectPing,
    Kind,
    Message,
    Nack,
    NodeState,
    Ping,
    PushedNode,
    Suspect,
    UserMessage,
)
from kvmesh.discovery.gossip.wire.values import (
    UINT16_MAX,
    UINT32_MAX,
    Check,
    Fields,
    flag,
    ip,
    ip_or_none,
    name,
    name_or_none,
    number,
    octets,
    pack,
    take,
    text,
    unpack,
    versions,
)
from kvmesh.discovery.limits import NODE_META_BYTES_MAX
from kvmesh.transport.limits import REFUSAL_CHARS_MAX

ACK_PAYLOAD_BYTES_MAX: Final = 1 * KIB
"""The limit on an ack's application payload. Serf's network coordinates take about 150 bytes."""


class Field(NamedTuple):
    """Maps one key of the msgpack map to an attribute of the message."""

    key: bytes
    attribute: str
    check: Check
    zero: Any = None
    """The default for a missing field; None if the field is required."""
    is_optional: bool = False
    """Whether the field is omitted when it is empty."""


_NODE = Field(b"Node", "node", name)
_SEQ = Field(b"SeqNo", "seq", number(0, UINT32_MAX))
_PINGED = Field(b"Node", "node", name_or_none, "")
_ADDRESS = Field(b"Addr", "ip", ip)
_PORT = Field(b"Port", "port", number(1, UINT16_MAX))
_INCARNATION = Field(b"Incarnation", "incarnation", number(0, UINT32_MAX))
_META = Field(b"Meta", "meta", octets(NODE_META_BYTES_MAX), b"")
_VERSIONS = Field(b"Vsn", "versions", versions, b"")
_SOURCE = (
    Field(b"SourceAddr", "source_ip", ip_or_none, b"", True),
    Field(b"SourceNode", "source_node", name_or_none, "", True),
    Field(b"SourcePort", "source_port", number(0, UINT16_MAX), 0, True),
)
_ACCUSATION = (Field(b"From", "accuser", name_or_none, ""), _INCARNATION, _NODE)
_FIELDS: Final[dict[type, tuple[Field, ...]]] = {
    Ping: (_PINGED, _SEQ, *_SOURCE),
    IndirectPing: (Field(b"Nack", "nack", flag, False), _PINGED, _PORT, _SEQ, *_SOURCE, Field(b"Target", "ip", ip)),
    Ack: (Field(b"Payload", "payload", octets(ACK_PAYLOAD_BYTES_MAX), b""), _SEQ),
    Nack: (_SEQ,),
    Suspect: _ACCUSATION,
    Dead: _ACCUSATION,
    Alive: (_ADDRESS, _INCARNATION, _META, _NODE, _PORT, _VERSIONS),
    PushedNode: (
        _ADDRESS, _INCARNATION, _META, Field(b"Name", "name", name), _PORT,
        Field(b"State", "state", number(0, max(NodeState)), 0), _VERSIONS,
    ),
    ErrorReply: (Field(b"Error", "text", text, ""),),
}  # fmt: skip

PACKET_KINDS: Final[dict[int, type[Message]]] = {
    Kind.PING: Ping,
    Kind.INDIRECT_PING: IndirectPing,
    Kind.ACK: Ack,
    Kind.SUSPECT: Suspect,
    Kind.ALIVE: Alive,
    Kind.DEAD: Dead,
    Kind.NACK: Nack,
}
"""The message class for each type byte that is valid in a UDP packet. User messages are handled separately."""
STREAM_KINDS: Final[dict[int, type[Message]]] = {Kind.PING: Ping, Kind.ACK: Ack, Kind.ERROR: ErrorReply}
"""The message class for each type byte that is valid on a TCP stream. Push/pulls and user messages have several parts,
and are handled separately."""
_KIND_OF: Final = {message: bytes([kind]) for kind, message in (PACKET_KINDS | STREAM_KINDS).items()}
_USER: Final = bytes([Kind.USER])


def encode(message: Message) -> bytes:
    """Encode a packet's message or a stream's error reply. Push/pulls are encoded in `stream_codec`."""
    if type(message) is UserMessage:
        return _USER + message.payload
    if type(message) is ErrorReply:
        message = ErrorReply(message.text[:REFUSAL_CHARS_MAX])
    return _KIND_OF[type(message)] + pack_one(message)


def decode(data: bytes) -> Message:
    """Decode one message of a packet. Raises `WireError` if it is invalid."""
    if not data:
        raise WireError(Cause.MALFORMED, "an empty message")
    if data[0] == Kind.USER:
        return UserMessage(data[1:])
    kind = PACKET_KINDS.get(data[0])
    if kind is None:
        raise WireError(Cause.UNKNOWN_KIND, f"a message of kind {data[0]} is not allowed in a packet")
    return read_one(kind, unpack(data[1:]))


def pack_one(message: Message | PushedNode) -> bytes:
    """Encode the msgpack map of a message, or of one node in a push/pull."""
    fields: Fields = {}
    for key, attribute, _, _, is_optional in _FIELDS[type(message)]:
        value = getattr(message, attribute)
        if value or not is_optional:
            fields[key] = None if value == b"" else value
    return pack(fields)


def read_one[M: "Message | PushedNode"](kind: type[M], fields: Fields) -> M:
    """Validate a decoded map, and build a message or a push/pull node of type `kind` from it."""
    return kind(**{attribute: take(fields, key, check, zero) for key, attribute, check, zero, _ in _FIELDS[kind]})
