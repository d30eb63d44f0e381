"""The head of a journal: a 48-byte digest of a node's log of admitted and evicted chunks.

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

from kvmesh.base.errors import ProtocolError

_HEAD: Final = struct.Struct("<16sQQQQ")
HEAD_BYTES: Final = _HEAD.size


@lru_cache(maxsize=8192)
def node_id(name: str) -> bytes:
    """The 16-byte id of a node in journal digests: the BLAKE2b-128 hash of its name."""
    return hashlib.blake2b(name.encode(), digest_size=16).digest()


@dataclass(frozen=True, slots=True)
class Head:
    """A point-in-time digest of one node's journal, against which peers check their replicas."""

    node_id: bytes
    epoch: int
    """The generation number of the node's process, which increases with each restart."""
    seq: int
    """The sequence number of the newest journal entry; 0 if there is none yet."""
    count: int
    """The number of chunk copies that the node holds: a chunk on two tiers counts twice."""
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
    """The newer of two journal digests of the same node, by epoch and then by sequence number."""
    return first if (first.epoch, first.seq) > (second.epoch, second.seq) else second
