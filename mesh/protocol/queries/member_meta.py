"""What a node advertises in its metadata, beside the facts of its host."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

DISKS_META: Final = "disks"
"""The metadata key under which an agent advertises its number of disks."""
CACHE_META: Final = "cache"
"""The metadata key for a cache node's capacity in bytes (memory plus disks). Only cache nodes accept `SpillQuery`."""
QUOTAS_META: Final = "quotas"
"""The metadata key under which an agent with ``--quota`` advertises a digest of its tenant quotas."""
ZONE_META: Final = "zone"
"""The metadata key of an agent's ``--zone``."""
CROSS_ZONES_META: Final = "cross_zones"
"""The metadata key that an agent with ``--cross-zones`` has."""


def cache_bytes_of(meta: Mapping[str, str]) -> int:
    """A cache node's capacity in bytes, read from its metadata; 0 for other nodes."""
    size = meta.get(CACHE_META, "")
    return int(size) if size.isdecimal() else 0
