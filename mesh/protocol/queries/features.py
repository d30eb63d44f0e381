"""What a node advertises in its metadata, so that peers send it only what it understands."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

PROTOCOL_LEVEL: Final = 2
"""Rises with each release that adds a query or a field. Gossip's metadata has no room for further feature flags."""
LEVEL_META: Final = "level"
SALT_MARKS_LEVEL: Final = 1
"""From this level on, an agent keeps the salt marks of SGLang's pages."""
LATE_LABELS_LEVEL: Final = 1
"""From this level on, an agent accepts `LateLabelsQuery`."""
EPHEMERAL_LEVEL: Final = 1
"""From this level on, a node keeps and forwards the sightings of agents with ``--ephemeral-disks``."""
RENAMES_LEVEL: Final = 2
"""From this level on, a node keeps and forwards `KnownAgent.renamed_to` and `KnownAgent.slot`."""
REREAD_LEVEL: Final = 2
"""From this level on, an agent accepts `RereadQuery`."""
PURGE_FEATURE: Final = "purge"
"""The metadata key by which a node advertises that it accepts `PurgeQuery`."""
RELAY_FEATURE: Final = "relay"
"""Feature flag: the node accepts `RelayQuery`."""
DRAIN_FEATURE: Final = "drain"
"""Feature flag: the node accepts `AdoptQuery`."""
HANDOVER_FEATURE: Final = "handover"
"""Feature flag: the node accepts `AwaitQuery`."""
SIGNALS_FEATURE: Final = "signals"
"""Feature flag: the node accepts `EndHandoverQuery` and `SignalsQuery`."""
LABELS_FEATURE: Final = "labels"
"""Feature flag: the node accepts `LabelsQuery` and `RosterQuery`."""
ROSTER_FEATURE: Final = "roster"
"""Feature flag: the node keeps a roster whatever its role, and accepts `FullRosterQuery`."""
PROMPTS_FEATURE: Final = "prompts"
"""Feature flag: the node accepts `PromptListQuery`, `PromptKeysQuery`, `PromptBreakQuery` and `CopyPromptQuery`."""
PROBE_FEATURE: Final = "probe"
"""Feature flag: the node accepts `ProbeQuery`."""
ROOM_FEATURE: Final = "room"
"""Feature flag: the node accepts `BoundedAdoptQuery`."""
EXPLAIN_FEATURE: Final = "explain"
"""Feature flag: the node accepts `ExplainLoadQuery`."""
PROBLEMS_FEATURE: Final = "problems"
"""Feature flag: the node accepts `ProblemsQuery`."""
DISKS_META: Final = "disks"
"""The metadata key under which an agent with `LABELS_FEATURE` advertises its number of disks."""
EPHEMERAL_META: Final = "eph"
"""The metadata key that only an agent with disks and ``--ephemeral-disks`` has."""
CACHE_META: Final = "cache"
"""The metadata key for a cache node's capacity in bytes (memory plus disks). Only cache nodes accept `SpillQuery`."""
QUOTAS_META: Final = "quotas"
"""The metadata key under which an agent with ``--quota`` advertises a digest of its tenant quotas."""


def level_of(meta: Mapping[str, str]) -> int:
    """A node's `PROTOCOL_LEVEL`, read from its metadata; 0 for releases up to 0.5.0."""
    level = meta.get(LEVEL_META, "")
    return int(level) if level.isdecimal() else 0


def cache_bytes_of(meta: Mapping[str, str]) -> int:
    """A cache node's capacity in bytes, read from its metadata; 0 for other nodes."""
    size = meta.get(CACHE_META, "")
    return int(size) if size.isdecimal() else 0
