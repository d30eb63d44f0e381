"""The metadata of a ZMTP handshake, which all mechanisms send, and the NULL mechanism, which sends nothing else."""

from __future__ import annotations

from collections.abc import Iterable

from kvmesh.transport.access import DerivedKeys
from kvmesh.transport.zmq.zmtp import NODE, FrameCipher, Mechanism, RecordCipher, ZmtpError


class Null(Mechanism):
    """The mechanism without security: each side only announces its ZeroMQ socket type."""

    name = b"NULL"
    as_server = False
    record_cipher: RecordCipher | None = None
    frame_cipher: FrameCipher | None = None
    identity: DerivedKeys | None = None
    is_read_only = False

    def __init__(self, ours: bytes = b"DEALER", theirs: bytes = b"ROUTER", *, node: bytes = b"") -> None:
        """`ours`, `theirs`: this end's ZeroMQ socket type, and the type expected of the peer.
        `node`: the name by which this node identifies itself to the peer, at most 255 bytes."""
        self._ours = ours
        self._theirs = theirs
        self._node = node
        self.peer_node = b""
        self.ready = False

    def begin(self) -> Iterable[bytes]:
        return [b"\x05READY" + encode_socket(self._ours, self._node)]

    def receive(self, name: bytes, data: bytes) -> Iterable[bytes]:
        if name != b"READY":
            raise ZmtpError(f"unexpected command {name!r} in a NULL handshake")

        properties = decode_properties(data)
        if properties.get(b"socket-type") != self._theirs:
            raise ZmtpError(f"the peer is not a {self._theirs.decode()} socket")
        self.peer_node = properties.get(NODE.lower(), b"")
        self.ready = True
        return ()


def encode_socket(kind: bytes, node: bytes) -> bytes:
    """Encode a socket's handshake metadata. `node`: the name that all connections of this process share; empty for
    none."""
    metadata = encode_property(b"Socket-Type", kind) + encode_property(b"Identity", b"")
    if node:
        metadata += encode_property(NODE, node)
    return metadata


def encode_property(name: bytes, value: bytes) -> bytes:
    """One property of a handshake's metadata."""
    return bytes((len(name),)) + name + len(value).to_bytes(4, "big") + value


def decode_properties(data: bytes) -> dict[bytes, bytes]:
    """The properties of a handshake's metadata. Names are in lower case, since they are case-insensitive."""
    properties: dict[bytes, bytes] = {}
    at = 0
    while at < len(data):
        value_at = at + 1 + data[at] + 4
        end = value_at + int.from_bytes(data[value_at - 4 : value_at], "big")
        if not data[at] or end > len(data):
            raise ZmtpError("truncated metadata")
        properties[data[at + 1 : value_at - 4].lower()] = data[value_at:end]
        at = end
    return properties
