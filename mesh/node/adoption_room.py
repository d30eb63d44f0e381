"""How much of a draining peer's offer fits into one store. No I/O.

An offered chunk may use free space, or evict a second copy (a spare replica), a colder chunk, or a chunk whose tenant
is over quota while the offer's tenant is not. An offered second copy may only use free space or evict idle chunks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from kvmesh.protocol.queries import AdoptQuery, SecondCopyQuery
from kvmesh.store.chunk import Chunk
from kvmesh.store.extents import page_aligned
from kvmesh.store.quotas import Tenant
from kvmesh.store.store import Store


def fitting_chunks(
    store: Store, offer: AdoptQuery, is_held: Callable[[bytes], object], now: float, *, pending_bytes: int = 0
) -> int:
    """How many of the offered chunks fit without evicting one that is worth more. `pending_bytes`: the size of
    earlier chunks that are still queued for writing to `store`."""
    order = store.order
    offered_keys = {offered.key for offered in offer.chunks}
    victims = (chunk for chunk in order.victims(offer.parent) if chunk.key not in offered_keys)

    room_bytes = store.extents.free_bytes - pending_bytes
    added_bytes = 0
    freed_bytes: Counter[Tenant] = Counter()

    def yields_to_quota(victim: Chunk) -> bool:
        quotas = order.quotas
        if quotas is None or quotas.tenant_of(offer.space_id).excess_bytes + added_bytes > 0:
            return False
        owner = quotas.owners[victim]
        return owner.excess_bytes > freed_bytes[owner]

    def may_evict(victim: Chunk, idle_s: float) -> bool:
        if isinstance(offer, SecondCopyQuery):
            return order.is_idle(victim) and victim.used_s <= now - idle_s
        return victim in order.second_copies or victim.used_s <= now - idle_s or yields_to_quota(victim)

    for count, offered in enumerate(offer.chunks):
        if is_held(offered.key):
            continue

        added_bytes += page_aligned(offer.chunk_bytes)
        while room_bytes < added_bytes:
            victim = next(victims, None)
            if victim is None or not may_evict(victim, offered.idle_s):
                return count

            room_bytes += page_aligned(victim.size_bytes)
            if order.quotas is not None:
                freed_bytes[order.quotas.owners[victim]] += page_aligned(victim.size_bytes)
    return len(offer.chunks)
