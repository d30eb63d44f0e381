"""The newest journal digest (`Head`) of each node, as received by broadcast or push/pull.

A digest identifies its node by a 16-byte id, so it is accepted only if the node's name is known. A digest may arrive
before the news of its node's restart; it is stored, and used once the node's epoch matches. Digests of the known epoch
outrank all others, because after a restart with the clock set back, the old process has the larger epoch (start time).
This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.head import HEAD_BYTES, Head, node_id


class HeadTable:
    """Maps each node name to its newest digest and the time when that arrived."""

    def __init__(self) -> None:
        self._names: dict[bytes, tuple[str, int | None]] = {}
        """Maps a node id to the node's name and current epoch."""
        self._heads: dict[str, tuple[Head, float]] = {}

    def know(self, name: str, epoch: int | None) -> None:
        """Register a node and its current epoch."""
        self._names[node_id(name)] = name, epoch

    def forget(self, name: str) -> None:
        """Remove a node that failed or left, along with its digest."""
        self._names.pop(node_id(name), None)
        self._heads.pop(name, None)

    def take(self, head: Head, now: float) -> str | None:
        """Store a received digest. Returns the node's name, or None if the node is unknown or the digest is not
        newer."""
        name, epoch = self._names.get(head.node_id, ("", None))
        if not name:
            return None

        known = self._heads.get(name)
        if known is not None and _rank(head, epoch) <= _rank(known[0], epoch):
            return None
        self._heads[name] = head, now
        return name

    def of(self, name: str, epoch: int) -> tuple[Head, float | None]:
        """The node's newest digest in `epoch`, and when it arrived.

        If there is none yet, returns the digest of an empty journal, so that a follower starts and requests the rest.
        """
        entry = self._heads.get(name)
        if entry is not None and entry[0].epoch == epoch:
            return entry
        return Head(node_id(name), epoch, 0, 0, 0), None

    def all(self) -> Iterable[Head]:
        """All stored digests."""
        return [head for head, _ in self._heads.values()]


def _rank(head: Head, epoch: int | None) -> tuple[bool, int, int]:
    return head.epoch == epoch, head.epoch, head.seq


def pack_heads(heads: Iterable[Head]) -> bytes:
    """Concatenate the encoded digests."""
    return b"".join(head.to_bytes() for head in heads)


def unpack_heads(data: bytes) -> list[Head]:
    """Decode concatenated digests. Raises `ProtocolError` if the last one is truncated."""
    if len(data) % HEAD_BYTES:
        raise ProtocolError(f"truncated journal digests: {len(data)} bytes, at {HEAD_BYTES} bytes each")
    return [Head.from_bytes(data[start : start + HEAD_BYTES]) for start in range(0, len(data), HEAD_BYTES)]
