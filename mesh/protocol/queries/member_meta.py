"""What a node advertises in its metadata, beside the facts of its host."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

TAGS_FOR_0_7: Final = {
    "features": "poll,relay,drain,handover,labels,signals,sets,prompts,probe,room,roster,problems,explain",
    "level": "2",
    "purge": "1",
}
"""Only 0.7.0 reads them. Delete them when `MESH_PROTOCOL_VERSION` rises."""
DISKS_META: Final = "disks"
"""The metadata key under which an agent advertises its number of disks."""
EPHEMERAL_META: Final = "eph"
"""The metadata key that only an agent with disks and ``--ephemeral-disks`` has."""
CACHE_META: Final = "cache"
"""The metadata key for a cache node's capacity in bytes (memory plus disks). Only cache nodes accept `SpillQuery`."""
QUOTAS_META: Final = "quotas"
"""The metadata key under which an agent with ``--quota`` advertises a digest of its tenant quotas."""


def has_other_protocol(member: Mapping[str, Any], own: Mapping[str, Any]) -> bool:
    """Whether a node in a `NodesResponse` speaks another protocol than `own`.

    The releases before 0.7.0 have today's number too, but would purge wrongly. Only their level shows that.
    """
    return member.get("protocol") != own.get("protocol") or member["meta"].get("level") != TAGS_FOR_0_7["level"]


def cache_bytes_of(meta: Mapping[str, str]) -> int:
    """A cache node's capacity in bytes, read from its metadata; 0 for other nodes."""
    size = meta.get(CACHE_META, "")
    return int(size) if size.isdecimal() else 0
