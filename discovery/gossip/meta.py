"""Node metadata: at most 512 bytes in memberlist's opaque meta field, encoded as Serf tags.

    255 | msgpack map, old spec: {role, kvmesh, mesh_port, epoch, key, moves, then host facts}    values are strings

    tag         meaning                                           valid values
    role        the kind of process                               agent, controller or router
    kvmesh      the mesh protocol number N, as "N-N"              1 to 255; this tag marks a kvmesh node
    mesh_port   the port of the node's transport                  1 to 65535
    epoch       the node's start time                             u64
    key         its public key in base64url, if it has one        32 bytes
    moves       its address changes since startup                 u64; absent means 0

So ``serf members`` shows the tags, and Serf agents in the same cluster accept them. The host facts come from
`Identity.meta`. As many as fit are included, the most useful first, and none is truncated.

Received metadata is untrusted. Without the ``kvmesh`` tag, it belongs to another application (`Foreign`), whose member
is listed and otherwise ignored. With that tag, it must match the table. No I/O, no clock.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, get_args

import msgpack

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.gossip.wire.values import pack
from kvmesh.discovery.limits import META_CHARS_MAX, META_ITEMS_MAX, NODE_META_BYTES_MAX
from kvmesh.discovery.messages import Role
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION

PUBLIC_KEY_BYTES: Final = 32


ROLES: Final[tuple[Role, ...]] = get_args(Role)
FOREIGN_ROLE: Final = "serf"
"""The role shown for a non-kvmesh member whose own role tag is missing, unprintable, or one of kvmesh's roles."""
_TAGS_MAGIC: Final = 255
_RESERVED_TAGS: Final = frozenset({"role", "kvmesh", "mesh_port", "epoch", "key", "moves"})
_FACTS_FIRST: Final = (
    "zone",
    "cross_zones",
    "disks",
    "cache",
    "host",
    "version",
    "gpus",
    "cpus",
    "memory_bytes",
    "boot",
)
_VERSION_MAX: Final = 255
_ROLE_CHARS_MAX: Final = 64
_NUMBER: Final = re.compile(r"0|[1-9][0-9]{0,19}")
_PUBLIC_KEY: Final = re.compile(r"[A-Za-z0-9_-]{43}")


@dataclass(frozen=True, slots=True)
class NodeMeta:
    """The metadata of a kvmesh node."""

    role: Role
    mesh_port: int
    epoch: int
    protocol_version: int = MESH_PROTOCOL_VERSION
    public_key: bytes = b""
    """32 bytes, or empty if the node has no key."""
    facts: Mapping[str, str] = field(default_factory=dict)
    """Facts about the host, from `kvmesh.node.host.HostFacts.to_meta`. Decoded metadata has only those that fit."""
    moves: int = 0
    """How many times the node's address has changed since startup."""

    def encode(self) -> bytes:
        """Encode into at most `NODE_META_BYTES_MAX` bytes. Facts that do not fit are omitted, the least useful
        first."""
        tags = {
            "role": self.role,
            "kvmesh": f"{self.protocol_version}-{self.protocol_version}",
            "mesh_port": str(self.mesh_port),
            "epoch": str(self.epoch),
        }
        if self.public_key:
            tags["key"] = public_key_text(self.public_key)
        if self.moves:
            tags["moves"] = str(self.moves)
        _parse_tags(tags)  # validate, so that invalid tags never reach a peer

        for name in sorted(self.facts.keys() - _RESERVED_TAGS, key=_fact_priority):
            if len(tags) < META_ITEMS_MAX and len(pack({**tags, name: self.facts[name]})) < NODE_META_BYTES_MAX:
                tags[name] = self.facts[name]
        return bytes([_TAGS_MAGIC]) + pack(tags)


@dataclass(frozen=True, slots=True)
class Foreign:
    """A member that belongs to another application, most likely a Serf agent."""

    tags: Mapping[str, str]
    """The member's tags, if they could be decoded."""

    @property
    def role(self) -> str:
        """The role to display. It is never one of kvmesh's roles, and is safe to log."""
        role = self.tags.get("role", "")
        if role not in ROLES and role.isprintable() and 0 < len(role) <= _ROLE_CHARS_MAX:
            return role
        return FOREIGN_ROLE


def decode_meta(data: bytes) -> NodeMeta | Foreign:
    """Decode a member's metadata. Raises `ProtocolError` if it is too long, or has the kvmesh tag and is invalid."""
    if len(data) > NODE_META_BYTES_MAX:
        raise ProtocolError(f"node metadata of {len(data)} bytes: the limit is {NODE_META_BYTES_MAX}")
    if not data.startswith(bytes([_TAGS_MAGIC])):
        # Serf before protocol 3, or another application: the metadata is the role as plain text, or is empty.
        if not data:
            return Foreign({})
        return Foreign({"role": data.decode(errors="replace")})

    pairs = _unpack(data[1:])
    if pairs is None:
        return Foreign({})

    tags = dict(pairs)
    if "kvmesh" not in tags:
        return Foreign(tags)
    if len(tags) != len(pairs):
        raise ProtocolError("node metadata names a tag twice")
    return _parse_tags(tags)


def public_key_text(key: bytes) -> str:
    """Format a public key for display: base64url without padding, 43 characters."""
    return base64.urlsafe_b64encode(key).decode().rstrip("=")


def _parse_tags(tags: Mapping[str, str]) -> NodeMeta:
    role = next((known_role for known_role in ROLES if known_role == tags.get("role")), None)
    if role is None:
        raise ProtocolError(f"node metadata: role {tags.get('role', '')!r} is not one of {', '.join(ROLES)}")

    facts = {name: value for name, value in tags.items() if name not in _RESERVED_TAGS}
    if len(tags) > META_ITEMS_MAX or any(len(value) > META_CHARS_MAX for value in facts.values()):
        raise ProtocolError(f"node metadata has {len(tags)} tags: the limit is {META_ITEMS_MAX}")

    return NodeMeta(
        role=role,
        mesh_port=_parse_number("mesh_port", tags.get("mesh_port", ""), 1, 65535),
        epoch=_parse_number("epoch", tags.get("epoch", ""), 0, 2**64 - 1),
        protocol_version=_parse_number("kvmesh", tags["kvmesh"].partition("-")[2], 1, _VERSION_MAX),
        public_key=_parse_public_key(tags["key"]) if "key" in tags else b"",
        moves=_parse_number("moves", tags.get("moves", "0"), 0, 2**64 - 1),
        facts=facts,
    )


def _parse_number(name: str, text: str, minimum: int, maximum: int) -> int:
    if not _NUMBER.fullmatch(text) or not minimum <= int(text) <= maximum:
        raise ProtocolError(f"node metadata: {name} {text[:32]!r} is not a number from {minimum} to {maximum}")
    return int(text)


def _parse_public_key(text: str) -> bytes:
    key = base64.urlsafe_b64decode(text + "=") if _PUBLIC_KEY.fullmatch(text) else b""
    if len(key) != PUBLIC_KEY_BYTES or public_key_text(key) != text:  # accept only the canonical encoding
        raise ProtocolError(f"node metadata: its public key is not {PUBLIC_KEY_BYTES} bytes in base64url")
    return key


def _fact_priority(name: str) -> tuple[int, str]:
    if name in _FACTS_FIRST:
        return _FACTS_FIRST.index(name), name
    return len(_FACTS_FIRST), name


# --- msgpack, old spec -----------------------------------------------------------------------------------------------


class _Pairs(tuple[Any, ...]):
    """A decoded map as key-value pairs, which preserves duplicate keys."""

    __slots__ = ()


def _unpack(data: bytes) -> list[tuple[str, str]] | None:
    """Decode a map of strings into its pairs; None for anything else."""
    try:
        decoded = msgpack.unpackb(data, raw=False, object_pairs_hook=_Pairs, strict_map_key=True)
    except (ValueError, TypeError, OverflowError, RecursionError):  # msgpack's errors have no common base class
        return None
    if not isinstance(decoded, _Pairs):
        return None
    pairs = [(name, value) for name, value in decoded if isinstance(name, str) and isinstance(value, str)]
    return pairs if len(pairs) == len(decoded) else None
