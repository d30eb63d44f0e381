"""Soft quotas (``--quota``): which tenants are over theirs, and the eviction order of each tenant's chunks.

Quotas act only when room is needed, and refuse no put. Then the coldest chunk of the tenant that is furthest over its
quota goes first. Pinned and retained chunks count for their tenant, and stay.

No I/O. Runs on the agent's event loop, and in `kvmesh replay`.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from kvmesh.agent.store import order
from kvmesh.agent.store.chunk import Chunk
from kvmesh.keys.quotas import Quotas
from kvmesh.protocol.arena import page_aligned

COMPARED_MAX: Final = 64
"""The maximum number of over-quota tenants that one eviction compares. With a quota of 0, their number is unbounded."""


class TenantShares(NamedTuple):
    """The quotas of a node. `tenant_of` gives the tag of a namespace's tenant, by the namespace's id."""

    quotas: Quotas
    tenant_of: Callable[[bytes], str]


class Tenant:
    """The chunks of one tenant."""

    def __init__(self, tag: str, quota_bytes: int) -> None:
        self.tag = tag
        self.order = order.new_order()
        self.chunks = 0
        self.excess_bytes = -quota_bytes


class TenantOrders:
    """The tenants of one store."""

    def __init__(self, shares: TenantShares, capacity_bytes: int) -> None:
        self.owners: dict[Chunk, Tenant] = {}
        self._shares = shares
        self._capacity_bytes = capacity_bytes
        self._tenants: dict[str, Tenant] = {}
        self._over_quota: dict[Tenant, None] = {}

    def tenant_of(self, space_id: bytes) -> Tenant:
        """The tenant that owns a namespace. Returns a new, unregistered `Tenant` if it has no chunks yet."""
        tag = self._shares.tenant_of(space_id)
        if tag in self._tenants:
            return self._tenants[tag]

        quotas = self._shares.quotas
        share = quotas.shares.get(tag, quotas.other_share)
        return Tenant(tag, round(share * self._capacity_bytes))

    def assign(self, chunk: Chunk) -> None:
        """Count a new chunk for its tenant. The caller adds it to the tenant's order."""
        tenant = self.tenant_of(chunk.space_id)
        self.owners[chunk] = tenant
        self._tenants[tenant.tag] = tenant

        tenant.chunks += 1
        tenant.excess_bytes += page_aligned(chunk.size_bytes)
        if tenant.excess_bytes > 0:
            self._over_quota[tenant] = None

    def release(self, chunk: Chunk) -> None:
        """The inverse of `assign`."""
        tenant = self.owners.pop(chunk)
        tenant.chunks -= 1
        tenant.excess_bytes -= page_aligned(chunk.size_bytes)

        if tenant.excess_bytes <= 0:
            self._over_quota.pop(tenant, None)
        if not tenant.chunks:
            del self._tenants[tenant.tag]

    def reassign(self, chunk: Chunk, *, is_ranked: bool) -> None:
        """Move a chunk to the current tenant of its namespace. `is_ranked`: it is in its tenant's order."""
        former = self.owners[chunk]
        if former.tag == self._shares.tenant_of(chunk.space_id):
            return

        self.release(chunk)
        self.assign(chunk)
        if is_ranked:
            former.order.remove(chunk)
            self.owners[chunk].order.add(chunk)

    def used(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        """See `EvictionOrder.used`."""
        for tenant, own_chunks in itertools.groupby(chunks, self.owners.__getitem__):
            tenant.order.used(list(own_chunks), is_hit=is_hit)

    def victims(self) -> Iterator[Chunk]:
        """Yield the chunks of over-quota tenants, always from the tenant with the largest remaining excess.

        All of a tenant's chunks are listed, not just its excess, since it is expected to keep writing.
        """
        by_tenant = [_with_excess(tenant) for tenant in itertools.islice(self._over_quota, COMPARED_MAX)]
        for _, chunk in heapq.merge(*by_tenant, key=itemgetter(0), reverse=True):
            yield chunk


def _with_excess(tenant: Tenant) -> Iterator[tuple[int, Chunk]]:
    """Yield (excess, victim) for a tenant. The excess is its bytes over quota once the earlier victims are gone."""
    excess_bytes = tenant.excess_bytes
    for chunk in tenant.order.victims():
        yield excess_bytes, chunk
        if chunk.is_evictable:
            excess_bytes -= page_aligned(chunk.size_bytes)
