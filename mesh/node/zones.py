"""Zones: between which agents chunks may move. Clouds bill traffic between zones, often for more than a prefill costs.

Two agents are *apart* if both have a zone, the zones differ, and neither has ``--cross-zones``. An agent fetches from
one that is apart only if that is a cache node, and its own zone has none. It then also spills and drains there, so
what has gone to a cache node can come back.

Reads the members' metadata. Runs on the event loop.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping
from typing import Final

from kvmesh.discovery.driver import Discovery
from kvmesh.protocol.queries.member_meta import CROSS_ZONES_META, ZONE_META, cache_bytes_of

FRESH_S: Final = 1.0
"""How long the members' metadata is kept. A new member's is read at once."""


def are_apart(zone: str, other: str) -> bool:
    """Whether chunks stay within these two results of `Zones.of`."""
    return bool(zone and other) and zone != other


def _binding_zone(meta: Mapping[str, str]) -> str:
    return "" if CROSS_ZONES_META in meta else meta.get(ZONE_META, "")


class _Members:
    """The members' metadata, each read when it is first needed."""

    def __init__(self, discovery: Discovery) -> None:
        self.expires_at = time.monotonic() + FRESH_S
        self._discovery = discovery
        self._meta: dict[str, Mapping[str, str]] = {discovery.identity.name: discovery.identity.meta}

    def meta_of(self, node: str) -> Mapping[str, str]:
        if node not in self._meta:
            member = self._discovery.member(node)
            if member is None:
                return {}
            self._meta[node] = member.meta
        return self._meta[node]

    @functools.cached_property
    def cache_zones(self) -> set[str]:
        """The zones of the live cache nodes."""
        live = (member for member in self._discovery.members() if member.state in ("alive", "suspect"))
        return {_binding_zone(member.meta) for member in live if cache_bytes_of(member.meta)}


class Zones:
    """The zones of a cluster, as one process sees them."""

    def __init__(self, discovery: Discovery) -> None:
        self.own = _binding_zone(discovery.identity.meta)
        """See `of`."""
        self._discovery = discovery
        self._members = _Members(discovery)

    def of(self, node: str) -> str:
        """The zone within which a node's chunks stay; empty if there is none."""
        return _binding_zone(self._current().meta_of(node))

    def is_abroad(self, node: str) -> bool:
        """Whether a node is apart from this one."""
        return bool(self.own) and are_apart(self.own, self.of(node))

    def may_fetch(self, zone: str, holder: str) -> bool:
        """Whether the agents of `zone` fetch from the node `holder` to save a prefill."""
        if not (zone and are_apart(zone, self.of(holder))):
            return True

        members = self._current()
        is_cache_node = cache_bytes_of(members.meta_of(holder)) > 0
        return is_cache_node and all(are_apart(zone, other) for other in members.cache_zones)

    def is_source(self, holder: str) -> bool:
        """Whether this node fetches from `holder` to save a prefill."""
        return self.may_fetch(self.own, holder)

    def memory_mask(self, key: bytes) -> int:
        """`ClusterMap.memory_mask` of the nodes that this one fetches from. Other copies cannot replace its own."""
        index = self._discovery.map.index
        if not self.own:
            return index.memory_mask(key)
        return index.memory_mask_among(key, self.is_source)

    def _current(self) -> _Members:
        if time.monotonic() >= self._members.expires_at:
            self._members = _Members(self._discovery)
        return self._members
