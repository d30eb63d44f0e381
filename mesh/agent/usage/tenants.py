"""Bytes, evictions and prompt tokens by tenant, on one node. With ``--quota-by salt``, each salt counts as a tenant.

Tenants appear as tags (`tag_of`), with a name only if ``--quota`` gives one. Any client can invent salts, so every
table here is bounded, and what does not fit counts as `OTHERS`. Runs on the agent's event loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from kvmesh.agent.provenance.facts import Origin
from kvmesh.agent.store.store import Store
from kvmesh.base.active_rows import IDLE_S, ActiveRows
from kvmesh.base.ranking import Ranking
from kvmesh.keys.quotas import Quotas
from kvmesh.protocol.responses.usage import NO_TENANT, OTHERS, ROWS_MAX, UNKNOWN_TENANT, TenantUsage, largest

CHANGED_MAX: Final = 256
"""How many namespaces may wait to be counted again."""
LABELLED_MAX: Final = 32
"""How many tenants without a quota get their own metric label at a time. Tenants with a quota always get one."""
COUNTED_MAX: Final = 4096
"""Beyond this many tenants, the counters of the tenants that hold least are added to `OTHERS`."""


class Tenants:
    """Counts usage by tenant.

    `origin_of`: returns the owner of a namespace, given its id.
    `tiers`: returns the stores, first the one in memory and then one for each disk.
    """

    def __init__(
        self,
        origin_of: Callable[[bytes], Origin | None],
        tiers: Callable[[], list[Store]],
        quotas: Quotas | None,
        *,
        by_salt: bool,
    ) -> None:
        self._origin_of = origin_of
        self._tiers = tiers
        self._quotas = quotas
        self._by_salt = by_salt

        self._counted: dict[str, TenantUsage] = {}
        if quotas:
            self._counted = {tag: TenantUsage(tag) for tag in quotas.shares}
        self._total = TenantUsage(OTHERS)
        self._spaces: dict[bytes, tuple[str, int, int]] = {}
        """By held namespace: its tenant, and its bytes in memory and on disk, as last counted."""
        self._changed: set[bytes] = set()
        self._sizes = Ranking[str]()
        self._in_memory = Ranking[str]()
        self._with_quota = set(self._counted)
        self._counted_at: dict[str, float] = {}
        self._labelled = ActiveRows(lambda: TenantUsage(OTHERS), LABELLED_MAX, OTHERS)
        """The counters for metrics. They begin when a tenant gets its label."""

    def of(self, space_id: bytes) -> str:
        """The tag of a namespace's tenant."""
        origin = self._origin_of(space_id)
        if origin is None:
            return UNKNOWN_TENANT

        tag = origin.salt if self._by_salt else origin.tenant
        if tag is None:
            return UNKNOWN_TENANT
        return tag[:16] or NO_TENANT

    def recount(self, space_id: bytes) -> None:
        """Note that the chunks or the tenant of a namespace have changed. A run of chunks is counted once."""
        self._changed.add(space_id)
        if len(self._changed) > CHANGED_MAX:
            self._recount_changed()

    def _recount_changed(self) -> None:
        while self._changed:
            self._recount(self._changed.pop())

    def _recount(self, space_id: bytes) -> None:
        tag, was_in_memory, was_on_disk = self._spaces.pop(space_id, ("", 0, 0))
        if tag:
            self._add_bytes(tag, -was_in_memory, -was_on_disk)

        in_memory, *on_disks = [store.space_bytes.get(space_id, 0) for store in self._tiers()]
        if in_memory or any(on_disks):
            counted = self.of(space_id), in_memory, sum(on_disks)
            self._spaces[space_id] = counted
            self._add_bytes(*counted)

            has_grown = counted[0] != tag or in_memory + sum(on_disks) > was_in_memory + was_on_disk
            if has_grown and counted[0] not in self._with_quota:  # a cache node has no requests
                self._labelled.use(counted[0])

    def count_eviction(self, space_id: bytes) -> None:
        """Count a chunk that was evicted from memory."""
        for row in self._rows_to_count_in(self.of(space_id)):
            row.evicted_chunks += 1

    def count_request(self, space_id: bytes, tokens: Mapping[str, int]) -> None:
        """Count a request for its namespace's tenant. `tokens`: its prompt tokens, by source."""
        for row in self._rows_to_count_in(self.of(space_id)):
            sums = row.prompt_tokens
            for source, count in tokens.items():
                sums[source] = sums.get(source, 0) + count

    def largest(self) -> list[TenantUsage]:
        """The usage of the largest tenants, plus one row for all others, for `kvmesh top`."""
        self._recount_changed()
        since = time.monotonic() - IDLE_S
        self._keep_counters({tag for tag, at in self._counted_at.items() if at > since or self._sizes.sizes.get(tag)})

        tags = {*self._sizes.largest(ROWS_MAX), *self._largest_counted(ROWS_MAX)}
        return largest(self._rows({tag: self._counted.get(tag) or TenantUsage(tag) for tag in tags}, self._total))

    def labelled(self) -> list[TenantUsage]:
        """The usage rows to export as metrics. Counts never move to another row, so the counters stay monotonic."""
        self._recount_changed()
        counters = self._labelled.current(kept=self._sizes.sizes) | {
            tag: self._counted[tag] for tag in self._with_quota
        }

        total = TenantUsage(OTHERS, held_bytes=self._total.held_bytes, disk_bytes=self._total.disk_bytes)
        for row in counters.values():
            total.add(row)
        counters.pop(OTHERS, None)
        return self._rows(counters, total)

    def _rows_to_count_in(self, tag: str) -> list[TenantUsage]:
        rows = [self._counters(tag), self._total]
        if tag not in self._with_quota:
            self._counted_at[tag] = time.monotonic()
            rows.append(self._labelled.use(tag))
        return rows

    def _add_bytes(self, tag: str, in_memory: int, on_disk: int) -> None:
        self._sizes.add(tag, in_memory + on_disk)
        self._in_memory.add(tag, in_memory)
        self._total.held_bytes += in_memory
        self._total.disk_bytes += on_disk

    def _largest_counted(self, count: int) -> list[str]:
        sizes = self._sizes.sizes
        rows = self._counted
        return sorted(rows, key=lambda tag: (sizes.get(tag, 0), sum(rows[tag].prompt_tokens.values())))[-count:]

    def _counters(self, tag: str) -> TenantUsage:
        row = self._counted.get(tag)
        if row is not None:
            return row

        if len(self._counted) >= COUNTED_MAX:
            self._recount_changed()
            self._keep_counters(set(self._largest_counted(COUNTED_MAX // 2)))

        row = TenantUsage(tag)
        self._counted[tag] = row
        return row

    def _keep_counters(self, tags: set[str]) -> None:
        for tag in self._counted_at.keys() - tags:
            del self._counted[tag], self._counted_at[tag]

    def _rows(self, counters: Mapping[str, TenantUsage], total: TenantUsage) -> list[TenantUsage]:
        """The rows of these tenants, and one for the rest of `total`."""
        rows = []
        others = msgspec.structs.replace(total)
        for tag in sorted(counters):
            row = msgspec.structs.replace(counters[tag], tag=tag)
            row.held_bytes = self._in_memory.sizes.get(tag, 0)
            row.disk_bytes = self._sizes.sizes.get(tag, 0) - row.held_bytes
            if self._quotas is not None:
                row.name = self._quotas.names.get(tag, "")
                row.quota = self._quotas.shares.get(tag, self._quotas.other_share)
            rows.append(row)
            others.add(row, -1)

        if others != TenantUsage(OTHERS):
            rows.append(others)
        return rows
