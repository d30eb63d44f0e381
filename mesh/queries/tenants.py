"""Bytes, evictions and prompt tokens by tenant, on one node. With ``--quota-by salt``, each salt counts as a tenant.

Tenants appear as tags (`tag_of`), with a name only if ``--quota`` gives one. Any client can invent salts, so every
table here is bounded, and what does not fit counts as `OTHERS`. Runs on the agent's event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Final

import msgspec

from kvmesh.discovery.ranking import Ranking
from kvmesh.keys.quotas import Quotas
from kvmesh.provenance.facts import Origin
from kvmesh.store.store import Store

NO_TENANT: Final = "none"
CHANGED_MAX: Final = 256
"""How many namespaces may wait to be counted again."""
UNKNOWN_TENANT: Final = "unknown"
OTHERS: Final = "other"
ROWS_MAX: Final = 50
LABELLED_MAX: Final = 32
"""How many tenants without a quota get their own metric label, first come first served. Tenants with a quota always
get one."""
COUNTED_MAX: Final = 4096
"""Beyond this many tenants, the counters of the tenants that hold least are added to `OTHERS`."""


class TenantUsage(msgspec.Struct):
    """One tenant's usage. The counters start when the agent does."""

    tag: Annotated[str, msgspec.Meta(max_length=16)]
    name: str = ""
    quota: float | None = None
    """The tenant's share of each tier."""
    held_bytes: int = 0
    """The total size of the tenant's chunks in memory."""
    disk_bytes: int = 0
    evicted_chunks: int = 0
    """How many of the tenant's chunks have been evicted from memory."""
    prompt_tokens: dict[str, int] = {}
    """The prompt tokens of the tenant's requests, by source."""

    def add(self, other: TenantUsage, times: int = 1) -> None:
        """Add the counters of `other` to this row; with `times=-1`, subtract them."""
        self.held_bytes += times * other.held_bytes
        self.disk_bytes += times * other.disk_bytes
        self.evicted_chunks += times * other.evicted_chunks
        tokens = dict(self.prompt_tokens)
        for source, count in other.prompt_tokens.items():
            tokens[source] = tokens.get(source, 0) + times * count
        self.prompt_tokens = {source: count for source, count in tokens.items() if count}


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
        self._labelled = set(self._counted)
        self._labelled_max = len(self._labelled) + LABELLED_MAX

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
        counted = self._spaces.pop(space_id, None)
        if counted is not None:
            tag, in_memory, on_disk = counted
            self._add_bytes(tag, -in_memory, -on_disk)

        in_memory, *on_disks = [store.space_bytes.get(space_id, 0) for store in self._tiers()]
        if in_memory or any(on_disks):
            counted = self.of(space_id), in_memory, sum(on_disks)
            self._spaces[space_id] = counted
            self._add_bytes(*counted)

    def count_eviction(self, space_id: bytes) -> None:
        """Count a chunk that was evicted from memory."""
        self._counters(self.of(space_id)).evicted_chunks += 1
        self._total.evicted_chunks += 1

    def count_request(self, space_id: bytes, tokens: Mapping[str, int]) -> None:
        """Count a request for its namespace's tenant. `tokens`: its prompt tokens, by source."""
        for sums in (self._counters(self.of(space_id)).prompt_tokens, self._total.prompt_tokens):
            for source, count in tokens.items():
                sums[source] = sums.get(source, 0) + count

    def largest(self) -> list[TenantUsage]:
        """The usage of the largest tenants, plus one row for all others, for `kvmesh top`."""
        self._recount_changed()
        return largest(self._rows({*self._sizes.largest(ROWS_MAX), *self._largest_counted(ROWS_MAX)}))

    def labelled(self) -> list[TenantUsage]:
        """The usage rows to export as metrics. A tenant never moves to another row, so the counters stay monotonic."""
        self._recount_changed()
        for tag in self._sizes.largest(self._labelled_max):
            self._label(tag)
        return self._rows(self._labelled)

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
            kept = {*self._largest_counted(COUNTED_MAX // 2), *self._labelled}
            self._counted = {name: usage for name, usage in self._counted.items() if name in kept}

        row = TenantUsage(tag)
        self._counted[tag] = row
        self._label(tag)
        return row

    def _label(self, tag: str) -> None:
        if len(self._labelled) < self._labelled_max:
            self._labelled.add(tag)

    def _rows(self, tags: Iterable[str]) -> list[TenantUsage]:
        """The rows of these tenants, and one for all others."""
        rows = []
        others = msgspec.structs.replace(self._total)
        for tag in sorted(tags):
            row = msgspec.structs.replace(self._counted.get(tag) or TenantUsage(tag))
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


def largest(rows: Iterable[TenantUsage]) -> list[TenantUsage]:
    """The `ROWS_MAX` largest tenants, each once, and then the rest in one row. `rows` may come from several nodes."""
    merged: dict[str, TenantUsage] = {}
    for row in rows:
        known = merged.setdefault(row.tag, TenantUsage(row.tag))
        known.add(row)
        known.name = known.name or row.name
        if known.quota is None:
            known.quota = row.quota

    ranked = sorted(merged.values(), key=_size, reverse=True)
    tags = [row.tag for row in ranked if row.tag != OTHERS]
    return _folded(ranked, set(tags[:ROWS_MAX]))


def _folded(rows: Iterable[TenantUsage], kept: set[str]) -> list[TenantUsage]:
    """The rows of the tenants in `kept`, and one row for all others."""
    folded = []
    others = TenantUsage(OTHERS)
    for row in rows:
        if row.tag in kept and row.tag != OTHERS:
            folded.append(row)
        else:
            others.add(row)

    if others != TenantUsage(OTHERS):
        folded.append(others)
    return folded


def _size(row: TenantUsage) -> tuple[int, int]:
    return row.held_bytes + row.disk_bytes, sum(row.prompt_tokens.values())
