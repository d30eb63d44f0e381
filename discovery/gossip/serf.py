"""What Serf agents expect of cluster members beyond memberlist's protocol: a Lamport clock, and join and leave intents.

    type  message       meaning                        handling
    0     leave intent  the node is about to leave     rebroadcast once; a false one about this node is refuted
    1     join intent   the node joined deliberately   rebroadcast once
    2     push/pull     the application state          advances our clock; carries kvmesh's state in an extra field
    3…9   events, queries, relays                      ignored: they have their own clocks and queues

Serf marks a dead member as *left* if its newest intent is a leave, and otherwise as *failed*. So a graceful leave sends
the intent before memberlist's dead message, with a Lamport time later than any seen. A join intent refutes a leave
intent. Serf relies on every member to rebroadcast intents, so kvmesh nodes do too: otherwise a Serf agent that leaves a
cluster of mostly kvmesh nodes would look failed to other Serf agents. Serf's decoder ignores the extra push/pull field.

Sources: hashicorp/serf, delegate.go, serf.go, lamport.go. Sans-IO; one `SerfIntents` per process.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgpack

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.errors import ProtocolError
from kvmesh.base.units import MIB
from kvmesh.discovery.gossip.wire.values import pack
from kvmesh.discovery.limits import NAME_BYTES_MAX
from kvmesh.transport.limits import PEERS_MAX

SERF_STATE_BYTES_MAX: Final = 1 * MIB
"""The limit on the application state in one push/pull, kvmesh's or Serf's: about 20,000 journal digests."""
SERF_NAMES_MAX: Final = PEERS_MAX
"""The maximum number of nodes whose latest join or leave intent is remembered for deduplication. An evicted intent is
rebroadcast if it arrives again."""
LAMPORT_TIME_MAX: Final = 1 << 62
"""A larger Lamport time is rejected as an attempt to overflow every member's clock."""


LEAVE: Final = 0
JOIN: Final = 1
PUSH_PULL: Final = 2
TYPES_MAX: Final = 9
"""Serf's highest message type. kvmesh's user messages begin with a larger byte."""
_KVMESH_FIELD: Final = "Kvmesh"
_INTENT_BYTES_MAX: Final = NAME_BYTES_MAX + 128


class SerfMessage(NamedTuple):
    """A Serf message to broadcast. A later message about the same node replaces it in the broadcast queue."""

    node: str
    payload: bytes


class Intent(NamedTuple):
    """Serf's announcement that a node joins or leaves."""

    kind: int
    """`LEAVE` or `JOIN`."""
    lamport: int
    node: str


class State(NamedTuple):
    """The fields of Serf's push/pull state that kvmesh uses."""

    lamport: int
    left: tuple[str, ...]
    """The members that have left, according to the sender."""
    own: bytes
    """kvmesh's extra field; empty if the sender is a Serf agent."""


class SerfIntents:
    """This process's Lamport clock, and the time of each node's newest intent."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lamport = 1
        """The Lamport time of this node's next intent."""
        self._newest: BoundedDict[str, int] = BoundedDict(SERF_NAMES_MAX)
        """The Lamport time of the newest intent, by node name."""
        self._leaving = False

    def join(self) -> SerfMessage:
        """Create a join intent to broadcast after joining. It supersedes older leave intents for this name."""
        return self._new_intent(JOIN)

    def leave(self) -> SerfMessage:
        """Create a leave intent, which must reach Serf agents before memberlist's dead message."""
        self._leaving = True
        return self._new_intent(LEAVE)

    def state(self, own: bytes) -> bytes:
        """Encode the application state for a push/pull, with `own` in kvmesh's field."""
        return encode_state(self._lamport, own)

    def merge(self, data: bytes) -> tuple[bytes, list[SerfMessage]]:
        """Merge a peer's state. Returns kvmesh's field, and the intents to broadcast. Raises `ProtocolError`."""
        state = decode_state(data)
        if state.lamport:
            self._witness(state.lamport - 1)  # the peer sends its next Lamport time, not the last one it used

        if self._name in state.left and not self._leaving:
            return state.own, [self.join()]
        return state.own, []

    def on_message(self, payload: bytes) -> list[SerfMessage]:
        """Handle a user message of one of Serf's types. Returns the intents to broadcast. Raises `ProtocolError`."""
        intent = decode_intent(payload)
        if intent is None:
            return []

        self._witness(intent.lamport)
        if not self._remember(intent):
            return []

        if intent.node == self._name and intent.kind == LEAVE and not self._leaving:
            return [self.join()]
        return [SerfMessage(intent.node, payload)]

    def _new_intent(self, kind: int) -> SerfMessage:
        intent = Intent(kind, self._lamport, self._name)
        self._remember(intent)
        self._witness(intent.lamport)
        return SerfMessage(self._name, encode_intent(intent))

    def _witness(self, lamport: int) -> None:
        self._lamport = min(max(self._lamport, lamport + 1), LAMPORT_TIME_MAX)

    def _remember(self, intent: Intent) -> bool:
        """Store the intent's time if it is the node's newest, and return whether it is."""
        if intent.lamport <= self._newest.get(intent.node, 0):
            return False
        self._newest.put(intent.node, intent.lamport)
        return True


def is_serf(payload: bytes) -> bool:
    """Whether a user message is one of Serf's types."""
    return bool(payload) and payload[0] <= TYPES_MAX


def encode_intent(intent: Intent) -> bytes:
    """Encode an intent in Serf's format."""
    fields: dict[str, Any] = {"LTime": intent.lamport, "Node": intent.node}
    if intent.kind == LEAVE:
        fields["Prune"] = False
    return bytes([intent.kind]) + pack(fields)


def decode_intent(payload: bytes) -> Intent | None:
    """Decode an intent; None for Serf's other message types. Raises `ProtocolError` if it is malformed."""
    if not payload or payload[0] not in (LEAVE, JOIN):
        return None
    if len(payload) > _INTENT_BYTES_MAX:
        raise ProtocolError(f"a Serf intent has {len(payload)} bytes: the limit is {_INTENT_BYTES_MAX}")

    fields = _unpack(payload[1:])
    node = _node_name(fields.get(b"Node"))
    if not node:
        raise ProtocolError("a Serf intent has no node name")
    return Intent(payload[0], _lamport(fields), node)


def encode_state(lamport: int, own: bytes) -> bytes:
    """Encode Serf's push/pull message without members or events, with `own` in a field that Serf ignores."""
    fields = {
        "LTime": lamport,
        "StatusLTimes": {},
        "LeftMembers": [],
        "EventLTime": 0,
        "Events": [],
        "QueryLTime": 0,
        _KVMESH_FIELD: own,
    }
    return bytes([PUSH_PULL]) + pack(fields)


def decode_state(data: bytes) -> State:
    """Decode a peer's application state, which may be empty. Raises `ProtocolError` if it is malformed."""
    if not data:
        return State(0, (), b"")
    if len(data) > SERF_STATE_BYTES_MAX:
        raise ProtocolError(f"a push/pull state of {len(data)} bytes: the limit is {SERF_STATE_BYTES_MAX}")
    if data[0] != PUSH_PULL:
        raise ProtocolError(f"push/pull state of type {data[0]} is not Serf's: the peer runs another application")

    fields = _unpack(data[1:])
    own = fields.get(_KVMESH_FIELD.encode(), b"")
    if not isinstance(own, bytes):
        raise ProtocolError("the kvmesh part of a Serf state is not bytes")

    left = fields.get(b"LeftMembers")
    names = left if isinstance(left, list) else []
    return State(_lamport(fields), tuple(filter(None, map(_node_name, names))), own)


def _lamport(fields: dict[Any, Any]) -> int:
    lamport = fields.get(b"LTime")
    if type(lamport) is not int or not 0 <= lamport <= LAMPORT_TIME_MAX:
        raise ProtocolError("a Serf message has no valid Lamport time")
    return lamport


def _node_name(value: object) -> str:
    """Decode a node name; empty if the value is not a valid name."""
    if not isinstance(value, bytes) or len(value) > NAME_BYTES_MAX:
        return ""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return ""


def _unpack(data: bytes) -> dict[Any, Any]:
    try:
        fields = msgpack.unpackb(data, raw=True, strict_map_key=True)
    except (
        ValueError,
        TypeError,
        OverflowError,
        RecursionError,
    ) as error:  # msgpack's errors have no common base class
        raise ProtocolError(f"malformed Serf message: {error}") from None
    if not isinstance(fields, dict):
        raise ProtocolError("a Serf message is not a map")
    return fields
