"""Bytes, evictions and prompt tokens by tenant, on one node. With ``--quota-by salt``, each salt counts as a tenant.

Tenants appear as tags (`tag_of`), with a name only if ``--quota`` gives one. Any client can invent salts, so every
table here is bounded, and what does not fit counts as `OTHERS`. Runs on the agent's loop.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Final

import msgspec

from kvmesh.keys.quotas import Quotas
from kvmesh.store.store import Store
from kvmesh.tiers.provenance import Origin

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

    def add(self, other: TenantUsage) -> None:
        """Add the counters of `other` to this row."""
        self.held_bytes += other.held_bytes
        self.disk_bytes += other.disk_bytes
        self.evicted_chunks += other.evicted_chunks
        self.prompt_tokens = Counter(self.prompt_tokens) + Counter(other.prompt_tokens)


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
        self._counted = {tag: TenantUsage(tag) for tag in (OTHERS, *(quotas.shares if quotas else ()))}
        self._labelled = set(self._counted)
        self._labelled_max = len(self._labelled) + LABELLED_MAX

    def of(self, space_id: bytes) -> str:
        """The tag of a namespace's tenant."""
        origin = self._origin_of(space_id)
        tag = None if origin is None else origin.salt if self._by_salt else origin.tenant
        return UNKNOWN_TENANT if tag is None else tag[:16] or NO_TENANT

    def count_eviction(self, space_id: bytes) -> None:
        """A chunk was evicted from memory."""
        self._counters(self.of(space_id)).evicted_chunks += 1

    def count_request(self, space_id: bytes, tokens: Mapping[str, int]) -> None:
        """Count a request for its namespace's tenant. `tokens`: its prompt tokens, by source."""
        own = self._counters(self.of(space_id)).prompt_tokens
        for source, count in tokens.items():
            own[source] = own.get(source, 0) + count

    def largest(self) -> list[TenantUsage]:
        """The rows for *top*."""
        return largest(self._rows().values())

    def labelled(self) -> list[TenantUsage]:
        """The rows for metrics. A tenant never moves between them, so their counters only grow."""
        rows = self._rows()
        for tag in rows:
            self._label(tag)
        return _folded(rows.values(), self._labelled)

    def _counters(self, tag: str) -> TenantUsage:
        if (row := self._counted.get(tag)) is None:
            if len(self._counted) >= COUNTED_MAX:
                kept = {one.tag for one in heapq.nlargest(COUNTED_MAX // 2, self._rows().values(), key=_size)}
                self._counted = {one.tag: one for one in _folded(self._counted.values(), kept | self._labelled)}
            row = self._counted[tag] = TenantUsage(tag)
            self._label(tag)
        return row

    def _label(self, tag: str) -> None:
        if len(self._labelled) < self._labelled_max:
            self._labelled.add(tag)

    def _rows(self) -> dict[str, TenantUsage]:
        rows = {tag: msgspec.structs.replace(one) for tag, one in self._counted.items()}
        for number, store in enumerate(self._tiers()):
            for space_id, size_bytes in store.space_bytes.items():
                row = rows.get(tag := self.of(space_id)) or rows.setdefault(tag, TenantUsage(tag))
                row.held_bytes += 0 if number else size_bytes
                row.disk_bytes += size_bytes if number else 0
        for tag, row in rows.items():
            if self._quotas is not None and tag != OTHERS:
                row.name = self._quotas.names.get(tag, "")
                row.quota = self._quotas.shares.get(tag, self._quotas.other_share)
        return rows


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
