"""The messages of memberlist's protocol, version 5, as frozen values.

    type  message        transport        meaning
    0     Ping           packet, stream   SWIM's direct probe; over a stream, the fallback probe
    1     IndirectPing   packet           asks the receiver to ping another node
    2     Ack            packet, stream   the response to a ping
    3     Suspect        packet           a node failed a probe
    4     Alive          packet           a node is alive, with this address and metadata
    5     Dead           packet           a node is dead or, if it sent this itself, has left
    6     PushPull       stream           the sender's full state, as a request or a response
    8     UserMessage    packet, stream   an application payload
    11    Nack           packet           the target of an indirect ping did not respond
    13    ErrorReply     stream           the request was rejected

Compound (7), compress (9), encrypt (10), CRC (12) and label (244) are envelopes, which are removed before a message is
decoded. Types and meanings: hashicorp/memberlist, net.go. The encoding is in `codec`.
"""

from __future__ import annotations

import enum
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

import msgspec


class Kind(enum.IntEnum):
    """The type byte that begins a message or an envelope."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    CRC = 12
    ERROR = 13
    LABEL = 244


class NodeState(enum.IntEnum):
    """The state of a node, as push/pull carries it."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Endpoint(NamedTuple):
    """A node's gossip address: an IP of 4 or 16 bytes, and a port. The IP is kept as received, because peers compare it
    byte by byte."""

    ip: bytes
    port: int


@lru_cache(maxsize=8192)
def format_endpoint(endpoint: Endpoint) -> str:
    """Format as ``HOST:PORT``, with an IPv6 address in brackets. An IPv4-mapped address is shown as IPv4."""
    address = ip_address(endpoint.ip)
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    return f"[{address}]:{endpoint.port}" if address.version == 6 else f"{address}:{endpoint.port}"


class Message(msgspec.Struct, frozen=True, gc=False):
    """The base class of all messages."""


class Ping(Message, frozen=True, gc=False):
    """A direct probe. `node` must be the receiver's name, since another process may have taken over the address.

    The ack goes to the source fields' address or, if they are empty, to the packet's sender.
    """

    seq: int
    node: str
    source_ip: bytes = b""
    source_port: int = 0
    source_node: str = ""


class IndirectPing(Message, frozen=True, gc=False):
    """Asks the receiver to ping `node` at (`ip`, `port`) for the source. `nack` requests a `Nack` on timeout."""

    seq: int
    ip: bytes
    port: int
    node: str
    nack: bool = False
    source_ip: bytes = b""
    source_port: int = 0
    source_node: str = ""


class Ack(Message, frozen=True, gc=False):
    """The response to the ping or indirect ping with this sequence number."""

    seq: int
    payload: bytes = b""


class Nack(Message, frozen=True, gc=False):
    """The target of the indirect ping with this sequence number did not respond in time."""

    seq: int


class Suspect(Message, frozen=True, gc=False):
    """`accuser` suspects `node` after a failed probe."""

    incarnation: int
    node: str
    accuser: str


class Alive(Message, frozen=True, gc=False):
    """Announces that `node` is alive, with its address and metadata.

    `versions` is empty or has six bytes: the minimum, maximum and current protocol version, then the same three for the
    application's protocol.
    """

    incarnation: int
    node: str
    ip: bytes
    port: int
    meta: bytes
    versions: bytes

    @property
    def endpoint(self) -> Endpoint:
        """The node's gossip address."""
        return Endpoint(self.ip, self.port)


class Dead(Message, frozen=True, gc=False):
    """`accuser` declares `node` dead. If `accuser` is `node` itself, the node has left gracefully."""

    incarnation: int
    node: str
    accuser: str


class UserMessage(Message, frozen=True, gc=False):
    """An opaque payload of the application."""

    payload: bytes


class PushedNode(msgspec.Struct, frozen=True, gc=False):
    """One node's entry in the member list that a push/pull (full state sync) carries."""

    name: str
    ip: bytes
    port: int
    meta: bytes
    incarnation: int
    state: int
    """A `NodeState`."""
    versions: bytes


class PushPull(Message, frozen=True, gc=False):
    """All nodes that the sender knows, and its application state. `join` is set if the sender is joining."""

    join: bool
    nodes: tuple[PushedNode, ...]
    user_state: bytes = b""


class ErrorReply(Message, frozen=True, gc=False):
    """The peer could not decode a stream's request, or refused it."""

    text: str


PROTOCOL_MIN: Final = 1
PROTOCOL_MAX: Final = 5
PROTOCOL_CURRENT: Final = 5
"""Version 5 adds packet CRCs. Serf, Consul and Nomad have supported it for ten years."""
APPLICATION_MIN: Final = 2
APPLICATION_MAX: Final = 5
APPLICATION_CURRENT: Final = 5
"""Serf's protocol version. With any other, a Serf agent refuses to share a cluster."""
VERSIONS: Final = bytes(
    [PROTOCOL_MIN, PROTOCOL_MAX, PROTOCOL_CURRENT, APPLICATION_MIN, APPLICATION_MAX, APPLICATION_CURRENT]
)
