"""How much of a draining peer's offer fits into one store. No I/O.

An offered chunk may use free space, or evict a colder chunk, or a chunk whose tenant is over quota while the
offer's tenant is not. Free space counts only where the chunk fits: a full store has many holes of smaller chunks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.quotas import Tenant
from kvmesh.agent.store.store import Store
from kvmesh.protocol.arena import page_aligned
from kvmesh.protocol.queries.migration import SECONDS_MAX, AdoptQuery


class Fit(NamedTuple):
    """The prefix of an offer that fits into a store."""

    chunks: int
    victims: list[Chunk]
    """The chunks that it would evict."""
    is_full: bool = False
    """The next offered chunk does not fit, whatever the offer's `evicts_idle_s`."""


def fitting_chunks(
    store: Store, offer: AdoptQuery, is_held: Callable[[bytes], object], now: float, *, room_bytes: int | None = None
) -> Fit:
    """The offered chunks that fit without evicting one that is worth more. `room_bytes`: the free space for them, if
    earlier chunks are still queued for writing to `store`."""
    order = store.order
    offered_keys = {offered.key for offered in offer.chunks}
    # An offered chunk that is here already counts as taken, so it must not make room for another.
    others = (chunk for chunk in order.victims(offer.parent) if chunk.key not in offered_keys)
    candidates = _with_gains(others, offer.chunk_bytes)
    bound_s = offer.evicts_idle_s

    if room_bytes is None:
        room_bytes = store.extents.usable_bytes(offer.chunk_bytes)
    added_bytes = 0
    freed_bytes: Counter[Tenant] = Counter()
    victims: list[Chunk] = []

    def yields_to_quota(victim: Chunk) -> bool:
        quotas = order.quotas
        if quotas is None or quotas.tenant_of(offer.space_id).excess_bytes + added_bytes > 0:
            return False
        owner = quotas.owners[victim]
        return owner.excess_bytes > freed_bytes[owner]

    def may_evict(victim: Chunk, idle_s: float) -> bool:
        is_colder = victim.used_s <= now - idle_s
        return is_colder or order.is_demoted(victim) or (idle_s < SECONDS_MAX and yields_to_quota(victim))

    for count, offered in enumerate(offer.chunks):
        if is_held(offered.key):
            continue

        added_bytes += page_aligned(offer.chunk_bytes)
        while room_bytes < added_bytes:
            victim, gained_bytes = next(candidates, (None, 0))
            # The store is full only if the victim is worth more than the offered chunk. If merely the sender's bound
            # stops it, a later offer with a lower bound may fit.
            if victim is None or not may_evict(victim, offered.idle_s):
                return Fit(count, victims, is_full=True)
            if not may_evict(victim, bound_s):
                return Fit(count, victims)

            victims.append(victim)
            room_bytes += gained_bytes
            if order.quotas is not None:
                freed_bytes[order.quotas.owners[victim]] += page_aligned(victim.size_bytes)
    return Fit(len(offer.chunks), victims)


def next_victims(store: Store, count: int, chunk_bytes: int) -> list[Chunk]:
    """The chunks that `store` would evict to make room for `count` chunks of `chunk_bytes`."""
    lacking_bytes = count * page_aligned(chunk_bytes) - store.extents.usable_bytes(chunk_bytes)
    candidates = _with_gains(store.order.victims(), chunk_bytes)

    victims = []
    while lacking_bytes > 0 and (candidate := next(candidates, None)) is not None:
        victim, gained_bytes = candidate
        victims.append(victim)
        lacking_bytes -= gained_bytes
    return victims


def coldest_idle_s(store: Store) -> float:
    """The idle time of the chunk that `store` would evict next; 0 if it can evict none."""
    victim = next(store.order.victims(), None)
    return 0.0 if victim is None else min(max(0.0, store.order.idle_s(victim)), SECONDS_MAX)


def _with_gains(victims: Iterable[Chunk], chunk_bytes: int) -> Iterator[tuple[Chunk, int]]:
    """Each victim, with the room that its eviction adds for chunks of `chunk_bytes`.

    As in `kvmesh.agent.store.room`, small victims make room once they add up to a chunk, and what is left over stays a
    hole.
    """
    extent_bytes = page_aligned(chunk_bytes)
    small_bytes = 0
    for victim in victims:
        victim_bytes = page_aligned(victim.size_bytes)
        small_bytes += victim_bytes
        if small_bytes < extent_bytes:
            yield victim, 0
        else:
            yield victim, max(1, victim_bytes // extent_bytes) * extent_bytes
            small_bytes = 0
