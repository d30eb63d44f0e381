"""Bytes, evictions and prompt tokens by tenant, on one node. With ``--quota-by salt``, each salt counts as a tenant.

Tenants appear as tags (`tag_of`), with a name only if ``--quota`` gives one. Any client can invent salts, so every
table here is bounded, and what does not fit counts as `OTHERS`. Runs on the agent's loop.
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
UNKNOWN_TENANT: Final = "unknown"
OTHERS: Final = "other"
ROWS_MAX: Final = 50
LABELLED_MAX: Final = 32
"""Tenants with their own metric labels, besides those with a quota: the first ones that this node sees."""
COUNTED_MAX: Final = 4096
"""Beyond so many, the counters of the tenants that hold least are added to `OTHERS`."""


class TenantUsage(msgspec.Struct):
    """One tenant's usage. The counters start when the agent does."""

    tag: Annotated[str, msgspec.Meta(max_length=16)]
    name: str = ""
    quota: float | None = None
    """The tenant's share of each tier."""
    held_bytes: int = 0
    """In memory."""
    disk_bytes: int = 0
    evicted_chunks: int = 0
    """Evicted from memory."""
    prompt_tokens: dict[str, int] = {}
    """The prompt tokens of the tenant's requests, by source."""

    def add(self, other: TenantUsage, times: int = 1) -> None:
        """Add the counters of `other` to this row."""
        self.held_bytes += times * other.held_bytes
        self.disk_bytes += times * other.disk_bytes
        self.evicted_chunks += times * other.evicted_chunks
        tokens = dict(self.prompt_tokens)
        for source, count in other.prompt_tokens.items():
            tokens[source] = tokens.get(source, 0) + times * count
        self.prompt_tokens = {source: count for source, count in tokens.items() if count}


class Tenants:
    """`origin_of` gives the owner of a namespace by its id. `tiers()`: the memory's store, then each disk's."""

    def __init__(
        self,
        origin_of: Callable[[bytes], Origin | None],
        tiers: Callable[[], list[Store]],
        quotas: Quotas | None,
        *,
        by_salt: bool,
    ) -> None:
        self._origin_of, self._tiers, self._quotas, self._by_salt = origin_of, tiers, quotas, by_salt
        self._counted = {tag: TenantUsage(tag) for tag in (quotas.shares if quotas else ())}
        self._total = TenantUsage(OTHERS)
        self._spaces: dict[bytes, tuple[str, int, int]] = {}
        """By held namespace: its tenant, and its bytes in memory and on disk, as last counted."""
        self._sizes = Ranking[str]()
        self._in_memory = Ranking[str]()
        self._labelled = set(self._counted)
        self._labelled_max = len(self._labelled) + LABELLED_MAX

    def of(self, space_id: bytes) -> str:
        """The tag of a namespace's tenant."""
        origin = self._origin_of(space_id)
        tag = None if origin is None else origin.salt if self._by_salt else origin.tenant
        return UNKNOWN_TENANT if tag is None else tag[:16] or NO_TENANT

    def recount(self, space_id: bytes) -> None:
        """A namespace's chunks or its tenant have changed."""
        if (old := self._spaces.pop(space_id, None)) is not None:
            self._add_bytes(old[0], -old[1], -old[2])
        in_memory, *on_disks = [store.space_bytes.get(space_id, 0) for store in self._tiers()]
        if in_memory or any(on_disks):
            new = self._spaces[space_id] = self.of(space_id), in_memory, sum(on_disks)
            self._add_bytes(*new)

    def count_eviction(self, space_id: bytes) -> None:
        """A chunk was evicted from memory."""
        self._counters(self.of(space_id)).evicted_chunks += 1
        self._total.evicted_chunks += 1

    def count_request(self, space_id: bytes, tokens: Mapping[str, int]) -> None:
        """Count a request for its namespace's tenant. `tokens`: its prompt tokens, by source."""
        for own in (self._counters(self.of(space_id)).prompt_tokens, self._total.prompt_tokens):
            for source, count in tokens.items():
                own[source] = own.get(source, 0) + count

    def largest(self) -> list[TenantUsage]:
        """The rows for *top*."""
        return largest(self._rows({*self._sizes.largest(ROWS_MAX), *self._largest_counted(ROWS_MAX)}))

    def labelled(self) -> list[TenantUsage]:
        """The rows for metrics. A tenant never moves between them, so their counters only grow."""
        for tag in self._sizes.largest(self._labelled_max):
            self._label(tag)
        return self._rows(self._labelled)

    def _add_bytes(self, tag: str, in_memory: int, on_disk: int) -> None:
        self._sizes.add(tag, in_memory + on_disk)
        self._in_memory.add(tag, in_memory)
        self._total.held_bytes += in_memory
        self._total.disk_bytes += on_disk

    def _largest_counted(self, count: int) -> list[str]:
        sizes, rows = self._sizes.sizes, self._counted
        return sorted(rows, key=lambda tag: (sizes.get(tag, 0), sum(rows[tag].prompt_tokens.values())))[-count:]

    def _counters(self, tag: str) -> TenantUsage:
        if (row := self._counted.get(tag)) is None:
            if len(self._counted) >= COUNTED_MAX:
                kept = {*self._largest_counted(COUNTED_MAX // 2), *self._labelled}
                self._counted = {name: one for name, one in self._counted.items() if name in kept}
            row = self._counted[tag] = TenantUsage(tag)
            self._label(tag)
        return row

    def _label(self, tag: str) -> None:
        if len(self._labelled) < self._labelled_max:
            self._labelled.add(tag)

    def _rows(self, tags: Iterable[str]) -> list[TenantUsage]:
        """The rows of these tenants, and one for all others."""
        rows, others = [], msgspec.structs.replace(self._total)
        for tag in sorted(tags):
            row = msgspec.structs.replace(self._counted.get(tag) or TenantUsage(tag))
            row.held_bytes = self._in_memory.sizes.get(tag, 0)
            row.disk_bytes = self._sizes.sizes.get(tag, 0) - row.held_bytes
            if self._quotas is not None:
                row.name = self._quotas.names.get(tag, "")
                row.quota = self._quotas.shares.get(tag, self._quotas.other_share)
            rows.append(row)
            others.add(row, -1)
        return rows if others == TenantUsage(OTHERS) else [*rows, others]


def largest(rows: Iterable[TenantUsage]) -> list[TenantUsage]:
    """The `ROWS_MAX` largest tenants, each once, and then the rest in one row. `rows` may be of several nodes."""
    merged: dict[str, TenantUsage] = {}
    for row in rows:
        known = merged.setdefault(row.tag, TenantUsage(row.tag))
        known.add(row)
        known.name, known.quota = known.name or row.name, row.quota if known.quota is None else known.quota
    ranked = sorted(merged.values(), key=_size, reverse=True)
    return _folded(ranked, set([row.tag for row in ranked if row.tag != OTHERS][:ROWS_MAX]))


def _folded(rows: Iterable[TenantUsage], kept: set[str]) -> list[TenantUsage]:
    found, others = [], TenantUsage(OTHERS)
    for row in rows:
        if row.tag in kept and row.tag != OTHERS:
            found.append(row)
        else:
            others.add(row)
    return found if others == TenantUsage(OTHERS) else [*found, others]


def _size(row: TenantUsage) -> tuple[int, int]:
    return row.held_bytes + row.disk_bytes, sum(row.prompt_tokens.values())
