"""The head of a journal: 48 bytes that summarize it.

    node id 16 | epoch u64 | seq u64 | count u64 | fingerprint u64        (little-endian)

A follower compares the head with its replica. If the head has a larger seq, the replica is behind. If the seqs are
equal and count or fingerprint differ, the replica is wrong. Gossip and pings contain heads, and never keys.
"""

from __future__ import annotations

import hashlib
import struct
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from kvmesh.transport.errors import ProtocolError

_HEAD: Final = struct.Struct("<16sQQQQ")
HEAD_BYTES: Final = _HEAD.size


@lru_cache(maxsize=8192)
def node_id(name: str) -> bytes:
    """The 16 bytes that stand for a node's name in a head: its BLAKE2b-128."""
    return hashlib.blake2b(name.encode(), digest_size=16).digest()


@dataclass(frozen=True, slots=True)
class Head:
    """The head of one journal at one moment."""

    node_id: bytes
    epoch: int
    """Identifies one run of the node: larger at each start."""
    seq: int
    """The number of the newest entry; 0 before the first."""
    count: int
    """Copies that the node holds: a chunk on two tiers counts twice."""
    fingerprint: int
    """A 64-bit hash of all copies, independent of their order (`kvmesh.discovery.journal.holdings`)."""

    def to_bytes(self) -> bytes:
        """The head in its 48-byte wire format."""
        return _HEAD.pack(self.node_id, self.epoch, self.seq, self.count, self.fingerprint)

    @classmethod
    def from_bytes(cls, data: bytes) -> Head:
        """Decode a head. Raises `ProtocolError` unless `data` has 48 bytes."""
        if len(data) != HEAD_BYTES:
            raise ProtocolError(f"a journal head must have {HEAD_BYTES} bytes, not {len(data)}")
        return cls(*_HEAD.unpack(data))


def newer(first: Head, second: Head) -> Head:
    """The later of two heads of one node."""
    return first if (first.epoch, first.seq) > (second.epoch, second.seq) else second
