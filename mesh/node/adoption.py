"""Takes over the chunks of a peer that drains (`kvmesh.node.drain`), with their retention and labels.

A chunk is adopted only into free memory, or in place of chunks that are colder or over their tenant's quota. It keeps
its age, so it is evicted here when it would have been there. Retention is adopted only within ``--keep-share``, so it
displaces none of this node's own. Pins are adopted up to `PINNED_SHARE_MAX`, and end when another node's client pins
the chunk, as the drained node's client does after a restart.

A cache node also takes spills (`kvmesh.node.spill`). It always evicts to make room for a spill, and serves all peers
concurrently. A second copy takes only free memory and that of idle chunks. Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvmesh.discovery import Discovery
from kvmesh.fetch.directory import Directory
from kvmesh.fetch.fetcher import Fetcher
from kvmesh.keys.namespace import with_parents
from kvmesh.node.offers import pull
from kvmesh.protocol.queries import AdoptAnswer, AdoptQuery, Call, OfferedChunk, SecondCopyQuery, SpillQuery, ask_states
from kvmesh.store.chunk import Chunk
from kvmesh.store.eviction import lineage
from kvmesh.store.extents import page_aligned
from kvmesh.store.quotas import Tenant
from kvmesh.store.retention import Keep
from kvmesh.store.store import Store
from kvmesh.tiers.held_chunks import HeldChunks

SORT_DELAY_S: Final = 0.5
"""Adopted chunks are sorted into the eviction order together after this delay, since sorting walks all chunks."""
PINNED_SHARE_MAX: Final = 0.5
"""The fraction of memory up to which pins are adopted, including this node's own pins."""
RELEASE_INTERVAL_S: Final = 2.0
RELEASED_AT_ONCE: Final = 1024
WRITE_POLL_S: Final = 0.01


class Adopter:
    """Takes one drain offer at a time, so that two do not count on the same free space. `describe(id, description)`
    publishes a namespace to peers and disks."""

    def __init__(
        self,
        store: Store,
        held: HeldChunks,
        fetcher: Fetcher,
        directory: Directory,
        describe: Callable[[bytes, bytes], None],
    ) -> None:
        self.is_stopping = False
        self.spills_taken = 0
        """In chunks."""
        self.second_copy_bytes = 0
        """What this node has fetched for second copies."""
        self._store = store
        self._order = store.order
        self.takes_second_copies = True
        self._held = held
        self._fetcher = fetcher
        self._directory = directory
        self._describe = describe
        self._turn = asyncio.Lock()
        self._will_sort = False

    async def stop(self) -> None:
        """Decline further offers, and wait for the one in progress."""
        self.is_stopping = True
        async with self._turn:
            pass

    async def adopt(self, query: AdoptQuery) -> AdoptAnswer:
        """Fetch the longest prefix of the offered chunks that fits."""
        now = time.monotonic()  # the offer's durations count from here
        if isinstance(query, SecondCopyQuery):
            async with self._turn:
                return await self._take_second_copy(query, now)
        if isinstance(query, SpillQuery):
            return AdoptAnswer(is_stopping=True) if self.is_stopping else await self._take_spill(query, now)
        self._order.duplicates.forget_readers()
        self._order.second_copies.clear()  # they may be about to become last copies
        if self.is_stopping or not query.chunks:
            self._held.provenance.learn(query.facts, labels_are_names=False)
            return AdoptAnswer(self.is_stopping, free_bytes=self._store.extents.free_bytes)
        async with self._turn:
            self._store.add_owner(self)
            try:
                return AdoptAnswer(is_stopping=True) if self.is_stopping else await self._take(query, now)
            finally:
                self._store.drop_owner(self)

    async def release_pins(self, discovery: Discovery, call: Call) -> None:
        """Periodically release adopted pins once another node's own client has pinned the chunk. Never returns."""
        table = self._held.retention
        while True:
            await asyncio.sleep(RELEASE_INTERVAL_S)
            by_node: defaultdict[str, list[bytes]] = defaultdict(list)
            for key in random.sample(list(table.adopted), min(len(table.adopted), RELEASED_AT_ONCE)):
                for node in discovery.map.holders(key).keys() - {discovery.identity.name}:
                    by_node[node].append(key)
            if not by_node or (peer := discovery.member(random.choice(list(by_node)))) is None:  # noqa: S311
                continue
            async with self._turn:  # the peer may begin to drain, and offer these pins
                states = await ask_states(call, peer.address, by_node[peer.name], RELEASE_INTERVAL_S) or {}
                theirs = {key for key, state in states.items() if state.own_pin}
                table.unpin(theirs & table.adopted if not self.is_stopping else (), ends_keep=False)

    async def _take(self, query: AdoptQuery, now: float) -> AdoptAnswer:
        held = self._held
        before = [chunk.key for chunk in lineage(self._order.chunks, query.parent, set())]
        held.provenance.learn(query.facts, labels_are_names=True)  # before the chunks, so that no purge misses one
        fitting = self._fitting(query, now)
        offered = list(self._within_shares(query.chunks[:fitting], page_aligned(query.chunk_bytes)))
        keys = with_parents([query.parent, *(one.key for one in offered)])[1:]
        # Eviction marks the chunks that it skips as used. Their true ages are restored below.
        ages = {key: chunk.used_s for key in (*before, *keys) if (chunk := self._store.lease(self, key, now))}
        new = [key for key in keys if held.get(key) is None]
        if offered:
            self._describe(query.space_id, query.description)
        await pull(self._fetcher, self._directory, self, new, query, now + query.within_s)
        count = held.prefix_length(keys)
        for one in reversed(offered):  # so a prompt's last chunks lose retention first
            if held.get(one.key) is not None:
                self._retain(one, now, is_new=one.key in new)
        used_s = -math.inf
        for key, idle_s in [
            *((one.key, one.idle_s) for one in reversed(offered)),
            *((key, math.inf) for key in before),
        ]:
            used_s = max(used_s + 1e-6, now - idle_s, ages.get(key, -math.inf))  # a chain is evicted from its end
            if (chunk := self._store.get(key)) is not None:
                chunk.used_s, chunk.fetched_from = used_s, ""
        if not self._will_sort:
            self._will_sort = True
            asyncio.get_running_loop().call_later(SORT_DELAY_S, self._sort)
        await held.peers.settle()  # get the labels before the draining peer exits
        retained = [one.key for one in offered if one.keep is not None]
        # Wait until retained chunks are on disk: the next offer may evict them, and counts on the disks' share.
        while time.monotonic() < now + query.within_s:
            if not any(map(held.is_unwritten, retained)):
                break
            await asyncio.sleep(WRITE_POLL_S)
        is_full = count == fitting < len(query.chunks)
        return AdoptAnswer(chunks=count, is_full=is_full, free_bytes=self._store.extents.free_bytes)

    def _fitting(self, query: AdoptQuery, now: float) -> int:
        """How many of the offered chunks fit without evicting one that is worth more."""
        order, offered, is_second_copy = (
            self._order,
            {one.key for one in query.chunks},
            isinstance(query, SecondCopyQuery),
        )
        victims = (chunk for chunk in order.victims(query.parent) if chunk.key not in offered)
        room_bytes, added_bytes, freed_bytes = self._store.extents.free_bytes, 0, Counter[Tenant]()

        def yields_to_quota(victim: Chunk) -> bool:
            if order.quotas is None or order.quotas.tenant_of(query.space_id).excess_bytes + added_bytes > 0:
                return False
            return (owner := order.quotas.owners[victim]).excess_bytes > freed_bytes[owner]

        for count, one in enumerate(query.chunks):
            added_bytes += page_aligned(query.chunk_bytes) if self._held.get(one.key) is None else 0
            while room_bytes < added_bytes:
                if (victim := next(victims, None)) is None or (is_second_copy and not order.is_idle(victim)):
                    return count
                if victim.used_s > now - one.idle_s and not yields_to_quota(victim):
                    return count
                room_bytes += page_aligned(victim.size_bytes)
                if order.quotas is not None:
                    freed_bytes[order.quotas.owners[victim]] += page_aligned(victim.size_bytes)
        return len(query.chunks)

    async def _take_second_copy(self, query: SecondCopyQuery, now: float) -> AdoptAnswer:
        if self.is_stopping or not self.takes_second_copies or self._fitting(query, now) < len(query.chunks):
            return AdoptAnswer(self.is_stopping, is_full=True)
        order = self._order
        keys = [one.key for one in reversed(query.chunks)] + [
            one.key for one in lineage(order.chunks, query.parent, set())
        ]
        unused = [key for key in keys if key not in order.chunks or order.chunks[key] in order.second_copies]
        lacking = [chunk.key for chunk in query.chunks if self._held.get(chunk.key) is None]

        answer = await self._take_spill(query, now)
        self.second_copy_bytes += query.chunk_bytes * sum(self._held.get(key) is not None for key in lacking)
        order.second_copies.update(dict.fromkeys(filter(None, map(order.chunks.get, unused))))
        return answer

    def _within_shares(self, chunks: Sequence[OfferedChunk], size_bytes: int) -> Iterator[OfferedChunk]:
        """The prefix of an offer whose pins and retention this node can honour."""
        if not any(one.pinned or one.keep for one in chunks):
            yield from chunks
            return
        pins = int(PINNED_SHARE_MAX * self._store.capacity_bytes - self._store.stats().pinned_bytes) // size_bytes
        keeps = self._held.keep_room_bytes() // size_bytes
        for one in chunks:
            pins -= (is_new_pin := one.pinned and one.key not in self._held.retention.pinned)
            keeps -= (is_new_keep := one.keep is not None and not self._held.is_kept(one.key))
            lacks_keep = is_new_keep and keeps < 0
            if (is_new_pin and pins < 0) or (lacks_keep and not one.pinned):
                return
            yield msgspec.structs.replace(one, keep=None) if lacks_keep else one

    async def _take_spill(self, query: SpillQuery, now: float) -> AdoptAnswer:
        held, store = self._held, self._store
        keys = with_parents([query.parent, *(one.key for one in query.chunks)])[1:]
        held.provenance.learn(query.facts, labels_are_names=True)  # before the fetch, so no purge misses a chunk
        self._describe(query.space_id, query.description)
        store.touch([query.parent, *keys])
        new = [key for key in keys if held.get(key) is None]
        store.add_owner(owner := object())
        try:
            await pull(self._fetcher, self._directory, owner, new, query, now + query.within_s)
        finally:
            store.drop_owner(owner)
        store.touch(keys)
        held.served((), [query.parent, *keys])
        idle_s = {one.key: one.idle_s for one in query.chunks}
        for chunk in filter(None, map(store.get, new)):
            chunk.used_s, chunk.fetched_from = now - idle_s[chunk.key], ""
            self.spills_taken += 1
        await held.peers.settle()  # get the labels before the spilling peer evicts the chunks
        return AdoptAnswer(chunks=held.prefix_length(keys), free_bytes=store.extents.free_bytes)

    def _retain(self, one: OfferedChunk, now: float, *, is_new: bool) -> None:
        table, expires_s = self._held.retention, None if one.ttl_s is None else now + one.ttl_s
        if is_new and expires_s is not None:
            table.limit(one.key, expires_s)
        is_adopted = one.pinned and (one.key not in table.pinned or one.key in table.adopted)
        table.prolong([one.key], pinned=one.pinned, expires_s=expires_s)
        if is_adopted:
            table.adopted.add(one.key)
        if one.keep is not None:
            table.keep([one.key], Keep(now + one.keep[0], *one.keep[1:]))

    def _sort(self) -> None:
        self._will_sort = False
        self._order.sort()
