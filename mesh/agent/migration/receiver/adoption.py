"""Takes over the chunks of a peer that drains (`sender.drain`), with their labels and terms (`AdoptedTerms`).

`adoption_room` decides how many fit. Free memory takes them first, and a disk the rest (`write_through`). A chunk keeps
its age in every tier, so it is evicted here when it would have been there.

A cache node also takes spills (`sender.spill`), the chunks that a peer is about to evict. It evicts chunks of
any age for a spill, and serves all peers concurrently. No offer evicts a retained chunk from a node without a disk,
where it would be lost.

Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.fetch.directory import Directory
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.migration.adoption_room import Fit, coldest_idle_s, fitting_chunks
from kvmesh.agent.migration.displacement import Displacement
from kvmesh.agent.migration.offers import pull
from kvmesh.agent.migration.receiver.write_through import OnSaving, WriteThrough
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.config.settings import AgentSettings
from kvmesh.discovery.driver import Discovery
from kvmesh.keys.namespace import with_parents
from kvmesh.protocol.arena import page_aligned
from kvmesh.protocol.queries.calls import Call, ask_states
from kvmesh.protocol.queries.migration import AdoptAnswer, AdoptQuery, OfferedChunk, SpillQuery

PINNED_SHARE_MAX: Final = 0.5
"""The fraction of memory up to which pins are adopted, including this node's own pins."""
RELEASE_INTERVAL_S: Final = 2.0
RELEASED_AT_ONCE: Final = 1024


class AdoptedTerms:
    """Applies the pins, TTLs and retention hints of the chunks that this node takes from a draining peer.

    Retention is adopted only within ``--keep-share``, so it displaces none of this node's own. Pins are adopted up to
    `PINNED_SHARE_MAX`, and end when another node's client pins the chunk, as the drained node's client does after a
    restart. Runs on the agent's event loop.

    `turn`: the lock that each offer holds. `is_stopping()`: whether this node is about to drain itself.
    """

    def __init__(self, store: Store, held: HeldChunks, turn: asyncio.Lock, is_stopping: Callable[[], bool]) -> None:
        self._store = store
        self._held = held
        self._turn = turn
        self._is_stopping = is_stopping

    def within_shares(self, chunks: Sequence[OfferedChunk], size_bytes: int) -> Iterator[OfferedChunk]:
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

    def apply(self, chunk: OfferedChunk, now: float, *, is_new: bool) -> None:
        """Give a held chunk the terms of its offer. `is_new`: this node did not have it before."""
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

    async def release_pins(self, discovery: Discovery, call: Call) -> None:
        """Periodically release adopted pins. Never returns."""
        while True:
            await asyncio.sleep(RELEASE_INTERVAL_S)
            await self._release_some(discovery, call)

    async def _release_some(self, discovery: Discovery, call: Call) -> None:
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
            if not self._is_stopping():
                pinned_there = {key for key, state in states.items() if state.own_pin}
                table.unpin(pinned_there & table.adopted, ends_keep=False)


class Adopter:
    """Accepts the chunks that peers offer. Drain offers are serialized, so that two cannot claim the same free space.

    `describe(id, description)`: publishes a namespace to peers and disks.
    """

    def __init__(
        self,
        settings: AgentSettings,
        store: Store,
        disk: DiskTier,
        held: HeldChunks,
        fetcher: Fetcher,
        directory: Directory,
        describe: Callable[[bytes, bytes], None],
    ) -> None:
        self.is_stopping = False
        self.spills_taken = 0
        """The number of chunks that this node has fetched for spills."""

        self._settings = settings
        self._store = store
        self._order = store.order
        self._disk = disk
        self._held = held
        self._fetcher = fetcher
        self._directory = directory
        self._describe = describe

        self._turn = asyncio.Lock()
        self._through = WriteThrough(store, disk, held)
        self.terms = AdoptedTerms(store, held, self._turn, lambda: self.is_stopping)
        self.displacement = Displacement(held.get)

    @property
    def is_busy(self) -> bool:
        """Whether a drain's offer is in progress."""
        return self._turn.locked()

    async def stop(self) -> None:
        """Decline further offers, and wait for the one in progress."""
        self.is_stopping = True
        async with self._turn:
            pass

    async def adopt(self, query: AdoptQuery) -> AdoptAnswer:
        """Fetch the longest prefix of the offered chunks that fits."""
        now = time.monotonic()  # the offer's durations count from here
        if isinstance(query, SpillQuery):
            return AdoptAnswer(is_stopping=True) if self.is_stopping else await self._take_spill(query, now)

        self._order.duplicates.forget_readers()
        if self.is_stopping or not query.chunks:
            self._held.provenance.learn(query.facts)
            answer = AdoptAnswer(self.is_stopping)
        else:
            with self.displacement.offer(query) as written:
                answer = await self._take(query, now, written.update)
                answer.evicted = self.displacement.take()

        self._report_room(answer, query.chunk_bytes)
        return answer

    # --- drains ----------------------------------------------------------------------------------------------------
    async def _take(self, query: AdoptQuery, now: float, on_saving: OnSaving) -> AdoptAnswer:
        deadline = now + query.within_s
        passing: list[Chunk] = []
        try:
            async with self._in_turn(deadline):
                if self.is_stopping:
                    return AdoptAnswer(is_stopping=True)

                is_opening = self._has_loading_disk()  # it may finish during the fetch
                fit, waits_for_disks = await self._make_room(query, now, on_saving)
                offered = list(self.terms.within_shares(query.chunks[: fit.chunks], page_aligned(query.chunk_bytes)))
                new = await self._adopt_chunks(query, offered, now)
                count = self._held.prefix_length([chunk.key for chunk in offered])
                if waits_for_disks:
                    passing = self._through.begin(query, new, now)
                else:
                    self._through.write_behind(query, new, now, holds=self._settings.is_cache_node)

                # The next offer's check of the retention budget depends on the disks' usage.
                await self._through.wait_for_writes([chunk.key for chunk in offered if chunk.keep], deadline)
        except TimeoutError:
            return AdoptAnswer(has_failed=True)
        finally:
            await self._through.finish(passing, deadline)

        answer = AdoptAnswer(chunks=count, has_failed=count < len(offered))
        if count == fit.chunks:
            answer.is_full = fit.is_full and not is_opening
            answer.has_failed = fit.is_full and is_opening
            answer.is_at_bound = not (count or fit.is_full)
        return answer

    @contextlib.asynccontextmanager
    async def _in_turn(self, deadline: float) -> AsyncIterator[None]:
        """Wait for the earlier offers. Raises `TimeoutError` at `deadline`, so that the sender gets a response."""
        async with asyncio.timeout_at(deadline):
            await self._turn.acquire()
        try:
            yield
        finally:
            self._turn.release()

    async def _make_room(self, query: AdoptQuery, now: float, on_saving: OnSaving) -> tuple[Fit, bool]:
        """How much of an offer fits, and whether it must be on a disk before the response. Raises `TimeoutError` if the
        disks are slow."""
        self._held.provenance.learn(query.facts)  # quotas need the tenant

        for key, used_s in _last_uses(query, now).items():
            self._order.used_at(key, used_s)
            self._disk.used_at(key, used_s)

        if self._disk.usable:
            count = self._chunks_within(query, self._free_memory_bytes(query.chunk_bytes))
            if query.is_memory_only or count > self._chunks_within(query, 0):
                return Fit(count, []), False

        unpinned_bytes = self._store.capacity_bytes - self._store.pins.extent_bytes
        if self._disk.usable and query.chunk_bytes <= unpinned_bytes:
            fit = await self._through.prepare(query, now, on_saving)
            # An engine host's memory takes what is too cold for its disks. A cache node takes only what it writes.
            if fit.chunks or not fit.is_full or self._settings.is_cache_node:
                return fit._replace(is_full=fit.is_full and self._settings.is_cache_node), True

        if self._has_loading_disk():  # memory's victims would be lost, although the disk may soon have room for all
            count = self._chunks_within(query, self._free_memory_bytes(query.chunk_bytes))
            return Fit(count, [], is_full=count < len(query.chunks)), False

        return fitting_chunks(self._store, query, self._held.get, now), False

    def _has_loading_disk(self) -> bool:
        return any(disk.is_loading for disk in self._disk.opening)

    def _chunks_within(self, query: AdoptQuery, room_bytes: int) -> int:
        """How many of the first offered chunks are here already, or fit into `room_bytes`."""
        missing = [index for index, chunk in enumerate(query.chunks) if self._held.get(chunk.key) is None]
        fitting = room_bytes // page_aligned(query.chunk_bytes)
        return missing[fitting] if fitting < len(missing) else len(query.chunks)

    def _free_memory_bytes(self, chunk_bytes: int) -> int:
        """A cache node takes only what it will write, and reports the evictions of a full disk after the write."""
        free_bytes = self._store.extents.usable_bytes(chunk_bytes)
        if self._settings.is_cache_node and self._disk.usable:
            return min(free_bytes, self._through.free_bytes(chunk_bytes))
        return free_bytes

    def _is_persistent(self) -> bool:
        return bool(self._disk.usable) and not self._settings.has_ephemeral_disks

    async def _adopt_chunks(self, query: AdoptQuery, offered: Sequence[OfferedChunk], now: float) -> Sequence[bytes]:
        """Fetch the missing chunks of `offered`, and apply their ages and terms. Returns the keys that were missing."""
        keys = with_parents([query.parent, *(chunk.key for chunk in offered)])[1:]
        new = [key for key in keys if self._held.get(key) is None]
        last_uses = _last_uses(query, now)

        # While a disk opens, its usual admission rule applies: a cache node writes these chunks later.
        with self._disk.withholding(new if self._disk.usable else ()):
            await self._pull(query, keys, new, now, is_transient=bool(self._disk.usable))
            for chunk in filter(None, map(self._store.get, new)):
                self._order.set_last_use(chunk, last_uses[chunk.key])

            for offer in reversed(offered):  # so a prompt's last chunks lose retention first
                if self._held.get(offer.key) is not None:
                    self.terms.apply(offer, now, is_new=offer.key in new)
        return new

    def _report_room(self, answer: AdoptAnswer, chunk_bytes: int) -> None:
        """Add the room for further chunks of the offered size."""
        answer.free_memory_bytes = self._free_memory_bytes(chunk_bytes)
        answer.is_persistent = self._is_persistent()

        disks = self._disk.usable
        if disks:
            answer.free_bytes = self._through.free_bytes(chunk_bytes)
            answer.coldest_idle_s = max(coldest_idle_s(disk.index) for disk in disks)
        else:
            answer.free_bytes = answer.free_memory_bytes
            answer.coldest_idle_s = coldest_idle_s(self._store)

    # --- spills ----------------------------------------------------------------------------------------------------
    async def _take_spill(self, query: SpillQuery, now: float) -> AdoptAnswer:
        held = self._held
        keys = with_parents([query.parent, *(chunk.key for chunk in query.chunks)])[1:]
        new = [key for key in keys if held.get(key) is None]

        last_uses = _last_uses(query, now)
        oldest_s = min(last_uses.values())
        self._order.arrived([query.parent, *keys], oldest_s)
        with self._disk.withholding(new):
            await self._pull(query, keys, new, now)

        for chunk in filter(None, map(self._store.get, new)):
            chunk.used_s = last_uses[chunk.key]
            self._disk.admitted(chunk)
            self.spills_taken += 1

        self._order.arrived(keys, oldest_s)
        for key, used_s in last_uses.items():
            self._disk.used_at(key, used_s)
        return AdoptAnswer(chunks=held.prefix_length(keys), free_bytes=self._store.extents.free_bytes)

    # --- for all offers --------------------------------------------------------------------------------------------
    async def _pull(
        self, query: AdoptQuery, keys: Sequence[bytes], new: Sequence[bytes], now: float, *, is_transient: bool = False
    ) -> None:
        """Fetch the chunks `new` with their labels, without evicting the others of `keys`.

        `is_transient`: they may evict their own prefix from memory, since a disk has it.
        """
        if not keys:
            return

        owner = object()
        self._store.add_owner(owner)
        try:
            for key in keys:
                self._store.lease(owner, key, now)

            async with self._held.peers.asking_first(query.node, new) as labelled:
                # Right before the fetch: no purge misses a chunk, and no sweep drops the namespace as unused.
                self._held.provenance.learn(query.facts)
                self._describe(query.space_id, query.description)

                wanted = list(itertools.takewhile(labelled.__contains__, new))
                deadline = now + query.within_s
                await pull(
                    self._fetcher,
                    self._directory,
                    owner,
                    wanted,
                    query,
                    deadline,
                    is_transient=is_transient,
                    evicts_kept=bool(self._disk.usable),
                )
            await self._held.peers.settle()  # another holder may have sent some
        finally:
            self._store.drop_owner(owner)

        for chunk in filter(None, map(self._store.get, new)):
            chunk.fetched_from = ""
            chunk.may_end_prompt |= not self._disk.is_tail(query.space_id)
            chunk.is_transient = False  # until it is on a disk


def _last_uses(query: AdoptQuery, now: float) -> dict[bytes, float]:
    """The last use of each offered chunk, and first that of their parent, on this node's clock."""
    last_uses = {chunk.key: now - chunk.idle_s for chunk in query.chunks}
    return {query.parent: max(last_uses.values(), default=now)} | last_uses
