"""A small chunk store with tenant quotas and a manual clock."""

from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.quotas import TenantShares
from kvmesh.agent.store.store import Store
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.quotas import parse_quotas

PAGE = 4096


class Memory:
    """A chunk store of 20 pages of 4 KiB, with tenant quotas. A tenant's name doubles as its namespace ID."""

    def __init__(self, *quotas):
        self.now, self.numbers = 0.0, iter(range(10**9))
        shares = TenantShares(parse_quotas(quotas), lambda space_id: tag_of(space_id.decode()))
        self.order = Eviction(lambda: self.now, lambda _: self.holders)
        self.order.set_quotas(shares, 20 * PAGE)
        self.store = Store(20 * PAGE, on_admit=bool, on_evict=bool, order=self.order)
        self.store.add_owner(self)
        self.holders = 0

    def put(self, tenant, chunks, **terms):
        keys = [b"%d" % next(self.numbers) for _ in range(chunks)]
        for parent, key in zip([b"", *keys], keys, strict=False):
            assert self.store.reserve(self, key, tenant.encode(), PAGE, parent=parent, **terms) >= 0
            self.store.commit(self, key, 0)
        self.store.touch(keys)
        self.now += 1
        return keys

    def flood(self, tenant="flood"):
        for _ in range(30):
            self.put(tenant, 2)

    def held(self):
        return {name.decode(): size // PAGE for name, size in self.store.space_bytes.items()}
