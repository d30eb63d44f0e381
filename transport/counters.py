"""The counters of one transport.

Each thread has its own `Counters`, so increments need no lock. `total` adds them up.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields


@dataclass(slots=True)
class Counters:
    """Counts since the transport opened. One thread writes them, any thread may read them, and callers get copies."""

    bytes_read: int = 0
    """Chunk bytes that this node received and verified."""
    bytes_served: int = 0
    """Chunk bytes that this node sent."""
    chunks_read: int = 0
    chunks_served: int = 0
    not_held: int = 0
    """Requested chunks that the holder did not have, whether the holder was this node or a peer."""
    corrupt: int = 0
    """Chunks that arrived with a wrong checksum."""
    malformed: int = 0
    """Messages from peers that do not follow the protocol. They were dropped."""
    refused: int = 0
    """Requests that were refused because a limit was reached."""
    peers_lost: int = 0
    """Reads that ended because the connection to the holder was lost."""
    expired: int = 0
    """Reads served to peers, and leases granted to peers, that this node ended because they timed out."""
    bytes_read_shm: int = 0
    """The part of `bytes_read` that was copied from the arena of a peer on this host."""
    bytes_read_nixl: int = 0
    """The part of `bytes_read` that NIXL copied."""
    fallbacks: int = 0
    """Reads that continued with the next backend after one had failed."""
    no_key: int = 0
    """Connections to this node that were refused because only one end has a key."""
    wrong_key: int = 0
    """Connections to this node that were refused because the peer's key is not, or no longer, in its keyring."""
    reader_refused: int = 0
    """Requests that were refused because a read-only key tried to read chunks or to modify state."""
    other_bulk: int = 0
    """Bulk connections that were refused because the two ends have different ``--bulk`` (encryption) settings."""
    late_handshakes: int = 0
    """Connections whose handshake timed out."""


def total(parts: Sequence[Counters]) -> Counters:
    """The sum of the counters of several threads or parts of a transport."""
    return Counters(*(sum(getattr(part, field.name) for part in parts) for field in fields(Counters)))
