"""Eviction under soft quotas (``--quota``). They act only when room is needed, and refuse no put. The order:

1. a chunk that has been idle for `IDLE_S`; otherwise a tenant that has left would keep its share for ever;
2. the coldest chunk of the tenant that is furthest over its quota;
3. the coldest chunk of all.

Pinned and kept chunks count for their tenant, and stay. No I/O. Runs on the agent's loop, and in `kvmesh replay`.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from kvmesh.keys.quotas import Quotas
from kvmesh.store import order
from kvmesh.store.chunk import Chunk
from kvmesh.store.extents import page_aligned

IDLE_S: Final = 3600.0
COMPARED_MAX: Final = 64
"""Tenants over their quota that one eviction compares. With a share of 0, any number may be."""
REST_PER_CHUNK_S: Final = 2e-5
"""A tenant with only pinned and kept chunks is passed over for some ten times as long as that search took."""


class TenantShares(NamedTuple):
    """The quotas of a node. `tenant_of` gives the tag of a namespace's tenant, by the namespace's id."""

    quotas: Quotas
    tenant_of: Callable[[bytes], str]


class Tenant:
    """The chunks of one tenant."""

    def __init__(self, tag: str, quota_bytes: int) -> None:
        self.tag, self.order, self.chunks = tag, order.new_order(), 0
        self.excess_bytes = -quota_bytes
        self.rests_until = -math.inf


class QuotaOrder:
    """Wraps the order `inner`, and keeps one more for each tenant."""

    def __init__(
        self, inner: order.EvictionOrder, shares: TenantShares, capacity_bytes: int, clock: Callable[[], float]
    ) -> None:
        self._inner, self._shares, self._capacity_bytes, self._clock = inner, shares, capacity_bytes, clock
        self._tenants: dict[str, Tenant] = {}
        self.owners: dict[Chunk, Tenant] = {}
        """Fixed at a chunk's admission."""
        self._over_quota: dict[Tenant, None] = {}
        for chunk in inner.victims():
            self._assign(chunk)

    def tenant_of(self, space_id: bytes) -> Tenant:
        """The tenant of a namespace, with or without chunks."""
        quotas, tag = self._shares.quotas, self._shares.tenant_of(space_id)
        quota_bytes = round(quotas.shares.get(tag, quotas.other_share) * self._capacity_bytes)
        return self._tenants.get(tag) or Tenant(tag, quota_bytes)

    def add(self, chunk: Chunk) -> None:
        self._inner.add(chunk)
        self._assign(chunk)

    def remove(self, chunk: Chunk) -> None:
        self._inner.remove(chunk)
        (tenant := self.owners.pop(chunk)).order.remove(chunk)
        tenant.chunks -= 1
        tenant.excess_bytes -= page_aligned(chunk.size_bytes)
        if tenant.excess_bytes <= 0:
            self._over_quota.pop(tenant, None)
        if not tenant.chunks:
            del self._tenants[tenant.tag]

    def used(self, chunks: Sequence[Chunk]) -> None:
        self._inner.used(chunks)
        for tenant, own in itertools.groupby(chunks, self.owners.__getitem__):
            tenant.order.used([*own])

    def victims(self) -> Iterator[Chunk]:
        """A tenant over its quota is expected to go on writing, so all of its chunks come before the others'. A chunk
        may come twice."""
        now = self._clock()
        yield from itertools.takewhile(lambda chunk: now - chunk.used_s >= IDLE_S, self._inner.victims())
        tenants = [tenant for tenant in itertools.islice(self._over_quota, COMPARED_MAX) if now >= tenant.rests_until]
        yield from map(itemgetter(1), heapq.merge(*map(self._by_excess, tenants), key=itemgetter(0), reverse=True))
        yield from self._inner.victims()

    def _by_excess(self, tenant: Tenant) -> Iterator[tuple[int, Chunk]]:
        excess_bytes, is_stuck = tenant.excess_bytes, True
        for chunk in tenant.order.victims():
            yield excess_bytes, chunk
            excess_bytes -= page_aligned(chunk.size_bytes) if chunk.is_evictable else 0
            is_stuck = is_stuck and (chunk.pinned or chunk.is_kept)
        if is_stuck:
            tenant.rests_until = self._clock() + REST_PER_CHUNK_S * tenant.chunks

    def _assign(self, chunk: Chunk) -> None:
        tenant = self.owners[chunk] = self.tenant_of(chunk.space_id)
        self._tenants[tenant.tag] = tenant
        tenant.order.add(chunk)
        tenant.chunks += 1
        tenant.excess_bytes += page_aligned(chunk.size_bytes)
        if tenant.excess_bytes > 0:
            self._over_quota[tenant] = None
