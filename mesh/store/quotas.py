"""Eviction under soft quotas (``--quota``). They act only when room is needed, and refuse no put. The order:

1. duplicates, in memory (`duplicates`);
2. a chunk that has been idle for `IDLE_S`; otherwise a tenant that has left would keep its share for ever;
3. the coldest chunk of the tenant that is furthest over its quota;
4. the coldest chunk of all.

Pinned and kept chunks count for their tenant, and stay. No I/O. Runs on the agent's loop, and in `kvmesh replay`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from kvmesh.keys.quotas import Quotas
from kvmesh.store.chunk import Chunk
from kvmesh.store.duplicates import DuplicatesFirst
from kvmesh.store.eviction import LruOrder
from kvmesh.store.extents import page_aligned

IDLE_S: Final = 3600.0
COMPARED_MAX: Final = 64
"""Tenants over their quota that one eviction compares. With a share of 0, any number may be."""
REST_PER_CHUNK_S: Final = 2e-5
"""A tenant without an evictable chunk is passed over for some ten times as long as that search took."""


class TenantShares(NamedTuple):
    """The quotas of a node. `tenant_of` gives the tag of a namespace's tenant, by the namespace's id."""

    quotas: Quotas
    tenant_of: Callable[[bytes], str]


class _Tenant(LruOrder):
    """The chunks of one tenant."""

    def __init__(self, clock: Callable[[], float], quota_bytes: float, whole: LruOrder) -> None:
        super().__init__(clock)
        self.excess_bytes = -quota_bytes
        self.rests_until = -math.inf
        self._whole = whole

    def used(self, keys: Iterable[bytes]) -> None:
        """`victim` marks the chunks that it skips as used. Pass that to the global order, so that both orders agree."""
        self._whole.used(keys)


class QuotaOrder(LruOrder):
    """One more LRU order for each tenant. Call `limit` before it is used."""

    def limit(self, shares: TenantShares, capacity_bytes: int) -> QuotaOrder:
        """Set the quotas, and assign the held chunks to their tenants anew. Returns the order itself."""
        self._shares, self._capacity_bytes = shares, capacity_bytes
        self._tenants: dict[str, _Tenant] = {}
        self._tags: dict[bytes, str] = {}
        """The tenant's tag by chunk key, fixed at the chunk's admission."""
        self._over: dict[_Tenant, None] = {}
        for chunk in self.chunks.values():
            self._assign(chunk)
        return self

    def add(self, chunk: Chunk) -> None:
        super().add(chunk)
        self._assign(chunk)

    def remove(self, chunk: Chunk) -> None:
        super().remove(chunk)
        tenant = self._tenants[tag := self._tags.pop(chunk.key)]
        tenant.remove(chunk)
        tenant.excess_bytes -= page_aligned(chunk.size_bytes)
        if tenant.excess_bytes <= 0:
            self._over.pop(tenant, None)
        if not tenant.chunks:
            del self._tenants[tag]

    def used(self, keys: Iterable[bytes]) -> None:
        super().used(keys := list(keys))
        for tenant, own in self._by_tenant(keys).items():
            LruOrder.used(tenant, own)

    def read(self, chain: Sequence[Chunk]) -> None:
        super().read(chain)
        for tenant, own in self._by_tenant([chunk.key for chunk in chain if not chunk.doomed]).items():
            LruOrder.used(tenant, own)

    def demote(self, keys: Sequence[bytes]) -> None:
        super().demote(keys)
        for tenant, own in self._by_tenant(keys).items():
            tenant.demote(own)

    def sort(self) -> None:
        for tenant in self._tenants.values():
            tenant.sort()
        super().sort()

    def queues(self, ahead_bytes: float) -> list[Iterable[Chunk]]:
        near = (one for one in self._tenants.values() if one.excess_bytes + ahead_bytes > 0)
        return [*(one.chunks.values() for one in itertools.islice(near, COMPARED_MAX)), self.chunks.values()]

    def victim(self, front: bytes) -> Chunk | None:
        now = self._clock()
        if self._over and now - next(iter(self.chunks.values())).used_s < IDLE_S:
            for tenant in sorted(itertools.islice(self._over, COMPARED_MAX), key=lambda one: -one.excess_bytes):
                if now >= tenant.rests_until:
                    if (chunk := tenant.victim(front)) is not None:
                        return chunk
                    tenant.rests_until = now + REST_PER_CHUNK_S * len(tenant.chunks)
        return super().victim(front)

    def _assign(self, chunk: Chunk) -> None:
        quotas, tenant_of = self._shares
        tag = self._tags[chunk.key] = tenant_of(chunk.space_id)
        if (tenant := self._tenants.get(tag)) is None:
            quota_bytes = round(quotas.shares.get(tag, quotas.other_share) * self._capacity_bytes)
            tenant = self._tenants[tag] = _Tenant(self._clock, quota_bytes, self)
        used_s = chunk.used_s
        tenant.add(chunk)
        chunk.used_s = used_s
        tenant.excess_bytes += page_aligned(chunk.size_bytes)
        if tenant.excess_bytes > 0:
            self._over[tenant] = None

    def _by_tenant(self, keys: Iterable[bytes]) -> dict[_Tenant, list[bytes]]:
        found: dict[_Tenant, list[bytes]] = {}
        for key in keys:
            if (tag := self._tags.get(key)) is not None:
                found.setdefault(self._tenants[tag], []).append(key)
        return found


class _DuplicatesThenQuotas(DuplicatesFirst, QuotaOrder):
    pass


def memory_order(
    holders: Callable[[bytes], int], clock: Callable[[], float], shares: TenantShares | None, capacity_bytes: int
) -> DuplicatesFirst:
    """The eviction order of a node's memory. Without quotas, it keeps no order by tenant."""
    if shares is None:
        return DuplicatesFirst(holders, clock)
    order = _DuplicatesThenQuotas(holders, clock)
    order.limit(shares, capacity_bytes)
    return order
