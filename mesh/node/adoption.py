"""Takes over the chunks of a peer that drains (`kvmesh.node.drain`), with their retention and labels.

`adoption_room` decides how many fit; a cache node with a disk counts its disk (`write_through`). A chunk keeps its age,
so it is evicted here when it would have been there. Retention is adopted only within ``--keep-share``, so it displaces
none of this node's own. Pins are adopted up to `PINNED_SHARE_MAX`, and end when another node's client pins the chunk,
as the drained node's client does after a restart.

A cache node also takes spills (`kvmesh.node.spill`), the chunks that a peer is about to evict. It always evicts to
make room for a spill, and serves all peers concurrently. A second copy (a spare replica of a long session) may only use
free memory or evict idle chunks. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvmesh.discovery import Discovery
from kvmesh.fetch.directory import Directory
from kvmesh.fetch.fetcher import Fetcher
from kvmesh.keys.namespace import with_parents
from kvmesh.node.adoption_room import fitting_chunks
from kvmesh.node.offers import pull
from kvmesh.node.write_through import WRITE_POLL_S, WriteThrough
from kvmesh.protocol.queries import AdoptAnswer, AdoptQuery, Call, OfferedChunk, SecondCopyQuery, SpillQuery, ask_states
from kvmesh.store.chains import lineage
from kvmesh.store.chunk import Chunk
from kvmesh.store.extents import page_aligned
from kvmesh.store.retention import Keep
from kvmesh.store.store import Store
from kvmesh.tiers.held_chunks import HeldChunks

SORT_DELAY_S: Final = 0.5
"""Adopted chunks are sorted into the eviction order together after this delay, since sorting walks all chunks."""
PINNED_SHARE_MAX: Final = 0.5
"""The fraction of memory up to which pins are adopted, including this node's own pins."""
RELEASE_INTERVAL_S: Final = 2.0
RELEASED_AT_ONCE: Final = 1024


class Adopter:
    """Accepts the chunks that peers offer. Drain offers are serialized, so that two cannot claim the same free space.

    `describe(id, description)`: publishes a namespace to peers and disks.
    `write_through`: None unless this is a cache node.
    """

    def __init__(
        self,
        store: Store,
        held: HeldChunks,
        fetcher: Fetcher,
        directory: Directory,
        describe: Callable[[bytes, bytes], None],
        write_through: WriteThrough | None,
    ) -> None:
        self.is_stopping = False
        self.takes_second_copies = True
        self.spills_taken = 0
        """The number of chunks that this node has fetched for spills and second copies."""
        self.second_copy_bytes = 0
        """The total bytes that this node has fetched to hold spare copies of other nodes' sessions."""

        self._store = store
        self._order = store.order
        self._held = held
        self._fetcher = fetcher
        self._directory = directory
        self._describe = describe
        self._write_through = write_through
        self._turn = asyncio.Lock()
        self._will_sort = False
        self._offered_at = -math.inf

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
        if self.is_stopping or not query.chunks:
            self._held.provenance.learn(query.facts, labels_are_names=False)
            return AdoptAnswer(self.is_stopping, free_bytes=self._free_bytes())

        async with self._turn:
            answer = await self._take(query, now)

        if self._write_through is not None:
            await self._wait_for_writes(query.chunks[: answer.chunks], now + query.within_s)
            self._offered_at = time.monotonic()
        return answer

    async def follow_up(self, discovery: Discovery, call: Call) -> None:
        """Periodically clean up after drains: fix the disks' eviction order and release adopted pins. Never returns."""
        while True:
            await asyncio.sleep(RELEASE_INTERVAL_S)
            if self._write_through is not None and time.monotonic() - self._offered_at > RELEASE_INTERVAL_S:
                await self._write_through.restore_order()
            await self._release_pins(discovery, call)

    async def _release_pins(self, discovery: Discovery, call: Call) -> None:
        """Check a sample of the pins inherited from drains; unpin the chunks that a peer's own client has pinned."""
        table = self._held.retention
        keys_by_node: defaultdict[str, list[bytes]] = defaultdict(list)
        for key in random.sample(list(table.adopted), min(len(table.adopted), RELEASED_AT_ONCE)):
            for node in discovery.map.holders(key).keys() - {discovery.identity.name}:
                keys_by_node[node].append(key)

        peer = discovery.member(random.choice(list(keys_by_node))) if keys_by_node else None  # noqa: S311
        if peer is None:
            return

        async with self._turn:  # block offers: the peer may start to drain and hand these pins over
            states = await ask_states(call, peer.address, keys_by_node[peer.name], RELEASE_INTERVAL_S) or {}
            if not self.is_stopping:
                pinned_there = {key for key, state in states.items() if state.own_pin}
                table.unpin(pinned_there & table.adopted, ends_keep=False)

    # --- drains ----------------------------------------------------------------------------------------------------
    async def _take(self, query: AdoptQuery, now: float) -> AdoptAnswer:
        if self.is_stopping:
            return AdoptAnswer(is_stopping=True)

        held = self._held
        deadline = now + query.within_s
        held.provenance.learn(query.facts, labels_are_names=True)  # before fetching, so no purge misses a chunk
        self._order.unmark_second_copies(self._held_with_prefix(query))  # they are about to become last copies

        through = self._write_through if self._write_through is not None and self._write_through.is_usable else None
        if through is None:
            fitting = wanted = fitting_chunks(self._store, query, held.get, now)
        else:
            fitting = through.fitting(query, now)
            wanted = await through.buffer(fitting, query.chunk_bytes, deadline)

        offered = list(self._within_shares(query.chunks[:wanted], page_aligned(query.chunk_bytes)))
        self._store.add_owner(self)
        try:
            count = await self._pull(query, offered, now, is_transient=through is not None)
        finally:
            self._store.drop_owner(self)

        if through is not None:
            through.note(offered[:count])
        await held.peers.settle()  # get the labels before the draining peer exits

        # Wait until retained chunks are on disk: the next offer may evict them from memory, and its check of the
        # remaining retention budget depends on the disks' usage.
        await self._wait_for_writes([chunk for chunk in offered if chunk.keep is not None], deadline)
        return AdoptAnswer(chunks=count, is_full=count == fitting < len(query.chunks), free_bytes=self._free_bytes())

    async def _pull(self, query: AdoptQuery, offered: Sequence[OfferedChunk], now: float, *, is_transient: bool) -> int:
        """Fetch the missing chunks of `offered`, and apply every offered chunk's pin, TTL, retention and idle time.

        Returns the length of the prefix of `offered` that this node then holds.
        """
        held = self._held
        keys = with_parents([query.parent, *(chunk.key for chunk in offered)])[1:]
        prefix = [] if is_transient else [chunk.key for chunk in lineage(self._order.chunks, query.parent, set())]

        # Eviction marks the leased chunks that it skips as used, so their true ages are restored afterwards.
        leased = (self._store.lease(self, key, now) for key in (*prefix, *keys))
        used_s = {chunk.key: chunk.used_s for chunk in leased if chunk is not None}

        if offered:
            self._describe(query.space_id, query.description)
        new = [key for key in keys if held.get(key) is None]
        await pull(self._fetcher, self._directory, self, new, query, now + query.within_s, is_transient=is_transient)

        for chunk in reversed(offered):  # so a prompt's last chunks lose retention first
            if held.get(chunk.key) is not None:
                self._retain(chunk, now, is_new=chunk.key in new)

        idle_s = {chunk.key: chunk.idle_s for chunk in reversed(offered)} | dict.fromkeys(prefix, math.inf)
        self._set_ages({key: max(now - idle, used_s.get(key, -math.inf)) for key, idle in idle_s.items()})
        if not is_transient:  # when writing through to disk, chunks already written must be evicted first
            self._sort_soon()
        return held.prefix_length(keys)

    def _set_ages(self, used_s: dict[bytes, float]) -> None:
        """Set the last-use times of a chain's chunks. `used_s`: key -> time, ordered from last chunk to first."""
        previous_s = -math.inf
        for key, own_s in used_s.items():
            previous_s = max(previous_s + 1e-6, own_s)  # a chain is evicted from its end
            if (chunk := self._store.get(key)) is not None:
                chunk.used_s = previous_s
                chunk.fetched_from = ""

    def _within_shares(self, chunks: Sequence[OfferedChunk], size_bytes: int) -> Iterator[OfferedChunk]:
        """The prefix of an offer whose pins and retention this node can honour."""
        pins_left = int(PINNED_SHARE_MAX * self._store.capacity_bytes - self._store.pins.chunk_bytes) // size_bytes
        keeps_left = self._held.keep_room_bytes() // size_bytes

        for chunk in chunks:
            if chunk.pinned and chunk.key not in self._held.retention.pinned:
                pins_left -= 1
                if pins_left < 0:
                    return

            is_new_keep = chunk.keep is not None and not self._held.is_kept(chunk.key)
            keeps_left -= is_new_keep
            if not is_new_keep or keeps_left >= 0:
                yield chunk
            elif chunk.pinned:
                yield msgspec.structs.replace(chunk, keep=None)
            else:
                return

    def _retain(self, chunk: OfferedChunk, now: float, *, is_new: bool) -> None:
        table = self._held.retention
        expires_s = None if chunk.ttl_s is None else now + chunk.ttl_s
        if is_new and expires_s is not None:
            table.set_expiry(chunk.key, expires_s)

        is_adopted = chunk.pinned and (chunk.key not in table.pinned or chunk.key in table.adopted)
        table.prolong([chunk.key], pinned=chunk.pinned, expires_s=expires_s)
        if is_adopted:
            table.adopted.add(chunk.key)

        if chunk.keep is not None:
            keep_s, until_used, label = chunk.keep
            table.keep([chunk.key], Keep(now + keep_s, until_used, label))

    async def _wait_for_writes(self, chunks: Sequence[OfferedChunk], deadline: float) -> None:
        while time.monotonic() < deadline:
            if not any(self._held.is_unwritten(chunk.key) for chunk in chunks):
                return
            await asyncio.sleep(WRITE_POLL_S)

    def _sort_soon(self) -> None:
        if not self._will_sort:
            self._will_sort = True
            asyncio.get_running_loop().call_later(SORT_DELAY_S, self._sort)

    def _sort(self) -> None:
        self._will_sort = False
        self._order.sort()

    def _free_bytes(self) -> int:
        return self._store.extents.free_bytes + self._order.second_copy_bytes

    def _held_with_prefix(self, query: AdoptQuery) -> list[Chunk]:
        """The offered chunks and their ancestors that are in this node's memory, from last chunk to first."""
        offered = (self._store.get(chunk.key) for chunk in reversed(query.chunks))
        return [*filter(None, offered), *lineage(self._order.chunks, query.parent, set())]

    # --- spills and second copies ----------------------------------------------------------------------------------
    async def _take_second_copy(self, query: SecondCopyQuery, now: float) -> AdoptAnswer:
        held = self._held
        if self.is_stopping or not self.takes_second_copies:
            return AdoptAnswer(self.is_stopping, is_full=True)
        if fitting_chunks(self._store, query, held.get, now) < len(query.chunks):
            return AdoptAnswer(is_full=True)

        ordinary = {chunk for chunk in self._held_with_prefix(query) if chunk not in self._order.second_copies}
        lacking = [chunk.key for chunk in query.chunks if held.get(chunk.key) is None]
        answer = await self._take_spill(query, now)

        self.second_copy_bytes += query.chunk_bytes * sum(held.get(key) is not None for key in lacking)
        self._order.mark_second_copies(chunk for chunk in self._held_with_prefix(query) if chunk not in ordinary)
        return answer

    async def _take_spill(self, query: SpillQuery, now: float) -> AdoptAnswer:
        held = self._held
        store = self._store
        keys = with_parents([query.parent, *(chunk.key for chunk in query.chunks)])[1:]
        held.provenance.learn(query.facts, labels_are_names=True)  # before the fetch, so no purge misses a chunk
        self._describe(query.space_id, query.description)

        store.touch([query.parent, *keys])
        new = [key for key in keys if held.get(key) is None]
        owner = object()
        store.add_owner(owner)
        try:
            await pull(self._fetcher, self._directory, owner, new, query, now + query.within_s)
        finally:
            store.drop_owner(owner)

        store.touch(keys)
        held.touch_on_disks([query.parent, *keys])
        idle_s = {chunk.key: chunk.idle_s for chunk in query.chunks}
        for chunk in filter(None, map(store.get, new)):
            chunk.used_s = now - idle_s[chunk.key]
            chunk.fetched_from = ""
            self.spills_taken += 1

        await held.peers.settle()  # get the labels before the spilling peer evicts the chunks
        return AdoptAnswer(chunks=held.prefix_length(keys), free_bytes=store.extents.free_bytes)
