"""The namespaces that an agent knows: it records their origins, describes them to peers, and forgets them.

Peers know only the *base* of a salted namespace: the same namespace without the salt. A namespace is forgotten when no
tier holds a chunk of it, none is in flight, and no client has it open. A base is kept as long as any of its salted
namespaces, and while the journal lists chunks under it, which may be only in a GPU. Runs on the agent's event loop.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Any, Final

import msgspec

from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.provenance.facts import Origin
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.discovery.journal.journal import Journal
from kvmesh.keys.descriptions import describe, description_fields, tag_of
from kvmesh.keys.namespace import Namespace, unsalted

SWEPT_MIN: Final = 2048
SWEEPS_PER_ROUND: Final = 64
"""One sweep checks this fraction (1/n) of the namespaces, and at least `SWEPT_MIN`."""
OPEN_IDLE_S: Final = 3600.0
"""An open namespace without chunks is forgotten after this long without use. An engine never closes those of its former
weights."""


class NamespaceCatalog:
    """The namespaces of one agent. Its disks save their descriptions."""

    def __init__(self, journal: Journal, held: HeldChunks, disk: DiskTier) -> None:
        self._journal = journal
        self._held = held
        self._provenance = held.provenance
        self._disk = disk
        self._open: Counter[bytes] = Counter()
        self._used_at: dict[bytes, float] = {}
        """The last use of each open namespace."""
        self._unchecked: list[bytes] = []

    def add(self, space: Namespace) -> Namespace | None:
        """Record a namespace before its chunks arrive.

        Returns the namespace without its salt if this call published that namespace's description; else None.
        """
        known = self._provenance.origins.get(space.id_bytes)
        described = self._journal.descriptions
        if known is not None and known.is_whole and described.get(known.base or known.id):
            return None

        tenant, salt = unsalted(space.tenant)
        base = replace(space, tenant=tenant) if salt else space
        origin = Origin(base.id_bytes, space.model, space.revision, space.layout[:16], tag_of(tenant), "")
        self._provenance.add_origin(origin)
        if salt:
            link = {"base": base.id_bytes, "tag": tag_of(space.tenant)}
            self._provenance.add_origin(msgspec.structs.replace(origin, id=space.id_bytes, salt=tag_of(salt), **link))

        if described.get(base.id_bytes):
            return None
        self.restore(base.id_bytes, describe(base))
        return base

    def opened(self, space_id: bytes) -> None:
        """Count one more client connection that has the namespace open."""
        self._open[space_id] += 1
        self._used_at[space_id] = time.monotonic()

    def used(self, space: Namespace) -> None:
        """Note a client's request in an open namespace, which may have been forgotten."""
        self._used_at[space.id_bytes] = time.monotonic()
        if space.id_bytes not in self._provenance.origins:
            self.add(space)

    def closed(self, space_id: bytes) -> None:
        """Undo one call of `opened`."""
        self._open[space_id] -= 1
        if not self._open[space_id]:
            del self._open[space_id], self._used_at[space_id]

    def restore(self, space_id: bytes, fields: dict[str, Any]) -> None:
        """Publish a description from a disk or a peer. For a salted namespace, publish the unsalted one instead."""
        origin = self._provenance.origins.get(space_id)
        if origin is not None and origin.base:
            space_id = origin.base
            fields = fields | {"tenant": origin.tenant}

        self._provenance.described(space_id, fields)
        self._journal.describe(space_id, msgspec.json.encode(fields))
        self._disk.describe(space_id.hex(), fields)

    def adopt(self, space_id: bytes, description: bytes) -> None:
        """Publish a description that came with a drain or spill offer."""
        if not self._journal.descriptions.get(self.base_of(space_id)):
            fields = description_fields(description)
            if "tenant" in fields:
                self.restore(space_id, fields)

    def base_of(self, space_id: bytes) -> bytes:
        """The id of a namespace without its salt."""
        origin = self._provenance.origins.get(space_id)
        if origin is None:
            return space_id
        return origin.base or space_id

    def description(self, space_id: bytes) -> bytes:
        """The description of a namespace, salted or not; empty if it is unknown."""
        base = self.base_of(space_id)
        text = self._journal.descriptions.get(base) or b""
        if not text or base == space_id:
            return text
        return msgspec.json.encode(description_fields(text, self._provenance.origins[space_id].tag))

    def sweep(self, fetching: Iterable[bytes]) -> None:
        """Check a batch of namespaces, and forget the unused ones.

        `fetching`: the namespaces of in-flight fetches.
        """
        provenance = self._provenance
        stores = self._held.indexes()
        tally = self._journal.holdings.tally
        if provenance.opening:
            return  # the provenance file is still loading, and may show that an unsalted namespace is in use

        arriving = {*fetching, *(chunk.space_id for store in stores for chunk in store.arriving())}
        in_use: list[Collection[bytes]] = [tally.by_namespace, provenance.bases, arriving]
        in_use += [store.space_bytes for store in stores]

        if not self._unchecked:
            self._unchecked = list(provenance.origins)
        checked_max = max(SWEPT_MIN, len(provenance.origins) // SWEEPS_PER_ROUND)
        idle_since = time.monotonic() - OPEN_IDLE_S

        dropped = []
        for _ in range(min(len(self._unchecked), checked_max)):
            space_id = self._unchecked.pop()
            is_idle = self._used_at.get(space_id, idle_since) <= idle_since
            if is_idle and not any(space_id in space_ids for space_ids in in_use):
                provenance.drop_origin(space_id)
                self._journal.describe(space_id, b"")
                dropped.append(space_id.hex())
        self._disk.forget_spaces(dropped)
