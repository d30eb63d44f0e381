"""Why a get did not deliver a chunk: one word for each cause, the same in Python, JSON, counters and tables.

`Hit.reason` has fewer and older words, which programs compare with. `older` gives them.
"""

from __future__ import annotations

import enum
from typing import Final

SOURCES: Final = ("engine", "memory", "disk", "peer", "computed")
"""Where prompt tokens come from: the engine's own prefix cache, this node's memory or disk, a peer, or prefill."""


class Reason(enum.StrEnum):
    """Why a chunk was not delivered."""

    ABSENT = "absent"
    """Nobody has stored it, as far as this node knows."""
    EVICTED = "evicted"
    """The last node that had it has evicted or deleted it."""
    OTHER_NAMESPACE = "other_namespace"
    """Peers hold chunks of this model and tenant, but of other namespaces: another dtype, revision, …"""
    HOLDER_GONE = "holder_gone"
    """The node that had it failed, left, was restarted, or does not respond."""
    SLOWER_THAN_COMPUTING = "slower_than_computing"
    """At the measured bandwidth and prefill throughput, a fetch would take longer than a prefill."""
    DEADLINE = "deadline"
    """The chunk did not arrive in time, or could not have."""
    NO_ROOM = "no_room"
    """The arena is full of chunks that are in use, pinned or being written, or too many fetches are under way."""
    DAMAGED = "damaged"
    """The chunk is corrupt: its bytes did not match its checksum."""
    LATE = "late"
    """The chunk was stored after the engine's last lookup, or that lookup timed out. Never the reason of a get."""
    HANDOVER_FAILED = "handover_failed"
    """A prefill engine was to hand it over, and did not. Never the reason of a get, and never sent by an engine."""


_OLDER: dict[str, str] = {
    Reason.SLOWER_THAN_COMPUTING: "computing is faster",
    Reason.DEADLINE: "deadline",
    Reason.NO_ROOM: "arena full",
}


def older(reason: str | None) -> str:
    """`Hit.reason` for this reason of the first missing chunk; None: no chunk is missing."""
    return "complete" if reason is None else _OLDER.get(reason, "miss")
