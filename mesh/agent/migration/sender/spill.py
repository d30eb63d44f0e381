"""Moves chunks that are about to be evicted to cache nodes (``--cache-node``): this node offers, and they pull.

`kvmesh.agent.store.spill` chooses the chunks. The pull is an ordinary read, so this node then evicts its copy first. A
chunk evicted before the pull is lost, and counted. Cache nodes never spill, so no chunk moves in a loop.

Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from kvmesh.agent.migration.offers import ANSWER_S, BATCH_BYTES, continues, facts_of
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.spill import WINDOW_SHARE, Spill, SpillPlanner
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.discovery.driver import Discovery
from kvmesh.node.zones import Zones
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.member_meta import cache_bytes_of
from kvmesh.protocol.queries.migration import AdoptAnswer, OfferedChunk, SpillQuery

MEMBERS_FRESH_S: Final = 1.0
SCAN_PAUSE_PER_CHUNK_S: Final = 4e-5
"""The backoff per scanned chunk after a scan that spills nothing: about twenty times the scan's own duration."""
OFFER_S: Final = 5.0
SKIP_S: Final = 10.0
"""How long a cache node gets no offer after a failed one."""
INDEX_DELAY_S: Final = 2.0
"""How long this node remembers that a cache node has taken a chunk. By then the cluster index shows it."""

log = logging.getLogger(__name__)


class Spiller:
    """Offers a node's soon-to-be-evicted chunks to cache nodes, one offer at a time. Idle without a live cache node."""

    def __init__(
        self, store: Store, held: HeldChunks, discovery: Discovery, call: Call, description_of: Callable[[bytes], bytes]
    ) -> None:
        self.counts: Counter[str] = Counter(spilled=0, unspilled=0)
        """`spilled`: chunks that cache nodes have taken. `unspilled`: last copies evicted before they were spilled."""
        self._store = store
        self._held = held
        self._discovery = discovery
        self._zones = Zones(discovery)
        self._call = call
        self._description_of = description_of
        self._planner = SpillPlanner(store, self._is_safe, self._has)

        self._sizes: dict[str, int] = {}
        """The capacity in bytes of each live cache node that this node fetches from."""
        self._skipped_until: dict[str, float] = {}
        self._taken: OrderedDict[bytes, tuple[str, float]] = OrderedDict()
        """Key of a recently spilled chunk -> (its cache node, expiry time). Covers the lag of the cluster index."""
        self._knows_served: dict[str, tuple[int, int]] = {}
        """By cache node: its epoch, and a hash of the served model names that were last sent to it."""
        self._has_admitted = asyncio.Event()

    def admitted(self, chunk: Chunk) -> None:
        """Count a chunk that was admitted to memory, and wake `run`."""
        if self._sizes:
            self._planner.admitted(chunk.size_bytes, time.monotonic())
            self._has_admitted.set()

    def evicting(self, chunk: Chunk) -> None:
        """Count an eviction as unspilled if it drops the chunk's last copy."""
        if self._sizes and not chunk.is_duplicate and self._planner.is_last_copy(chunk):
            self.counts["unspilled"] += 1

    async def run(self) -> None:
        """Offer chunks to cache nodes until this node drains."""
        refresh_at = 0.0
        while not self._store.is_draining:
            now = time.monotonic()
            if now >= refresh_at:
                refresh_at = now + MEMBERS_FRESH_S
                self._sizes = self._cache_nodes()

            self._has_admitted.clear()
            has_spilled = await self._spill_window(refresh_at)

            wake_at = now if has_spilled else refresh_at
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(wake_at):
                    await self._has_admitted.wait()

    async def _spill_window(self, until: float) -> bool:
        """Offer the chunks that are next to be evicted. Returns whether a cache node took any."""
        while self._taken and next(iter(self._taken.values()))[1] <= time.monotonic():
            self._taken.popitem(last=False)

        scanned_chunks = 0
        if self._willing():
            scanned_chunks = self._planner.scan(time.monotonic())

        has_spilled = False
        while time.monotonic() < until:
            spill = self._planner.next(self._willing())
            if spill is None:
                break
            has_spilled |= await self._spill(spill)

        if not has_spilled:
            await asyncio.sleep(scanned_chunks * SCAN_PAUSE_PER_CHUNK_S)
        return has_spilled

    async def _spill(self, spill: Spill) -> bool:
        """Offer a chain in small batches, since a hung cache node blocks the eviction of the batch in flight. Returns
        whether any batch was taken in full."""
        bytes_max = min(BATCH_BYTES, WINDOW_SHARE * self._store.capacity_bytes)
        start = 0
        while start < len(spill.chunks) and not self._store.is_draining:
            batch: list[Chunk] = []
            for chunk in spill.chunks[start:]:
                if self._store.get(chunk.key) is not chunk or (batch and not continues(batch, chunk, bytes_max)):
                    break
                batch.append(chunk)

            if not batch or not await self._offer(spill.node, batch):
                break
            start += len(batch)
        return start > 0

    async def _offer(self, node: str, chunks: Sequence[Chunk]) -> bool:
        """Offer one batch. Returns whether all its chunks were taken."""
        member = self._discovery.member(node)
        if member is None:
            return False

        facts = facts_of(self._held, chunks)
        served = tuple(self._held.provenance.served)
        served_version = (member.epoch, hash(served))
        if self._knows_served.get(node) != served_version:
            facts += map(msgspec.json.encode, served)

        taken = await self._send_offer(member.address, chunks, facts)
        now = time.monotonic()
        self.counts["spilled"] += len(taken)
        for chunk in taken:
            self._taken.pop(chunk.key, None)
            self._taken[chunk.key] = node, now + INDEX_DELAY_S

        if taken:
            self._knows_served[node] = served_version
        elif not chunks[0].doomed:  # do not penalize the cache node if the chunk was deleted here
            self._skipped_until[node] = now + SKIP_S
            log.info("the cache node %s accepted none of the offered chunks, so it is skipped for %g s", node, SKIP_S)
        return len(taken) == len(chunks)

    async def _send_offer(self, address: str, chunks: Sequence[Chunk], facts: list[bytes]) -> Sequence[Chunk]:
        """Send one offer, and return the chunks that the peer has taken.

        The chunks are protected from eviction until the response, so that the peer can still read their labels.
        """
        now = time.monotonic()
        first = chunks[0]
        query = SpillQuery(
            node=self._discovery.identity.name,
            facts=facts,
            chunks=[OfferedChunk(bytes(chunk.key), idle_s=min(max(0.0, now - chunk.used_s), now)) for chunk in chunks],
            parent=bytes(first.parent),
            space_id=first.space_id,
            description=self._description_of(first.space_id),
            chunk_bytes=first.size_bytes,
            within_s=OFFER_S - ANSWER_S,
        )

        keys = [chunk.key for chunk in chunks]
        self._held.peer_reads.expect(keys, "move")
        for key in keys:
            self._store.begin_copy(key)
        try:
            answer = await ask_peer(self._call, address, query, AdoptAnswer, OFFER_S)
        finally:
            self._held.peer_reads.expect(keys, "request")
            for chunk in chunks:
                self._store.end_copy(chunk)

        return [] if answer is None else chunks[: answer.chunks]

    def _cache_nodes(self) -> dict[str, int]:
        members = self._discovery.members()
        agents = (member for member in members if member.role == "agent" and member.state == "alive")
        sizes = {agent.name: cache_bytes_of(agent.meta) for agent in agents}
        return {name: size for name, size in sizes.items() if size and self._zones.is_source(name)}

    def _willing(self) -> dict[str, int]:
        """The capacities of the cache nodes that are not skipped after a failed offer."""
        now = time.monotonic()
        return {node: size for node, size in self._sizes.items() if self._skipped_until.get(node, now) <= now}

    def _is_safe(self, key: bytes) -> bool:
        if key in self._taken or self._zones.memory_mask(key):
            return True
        return not self._sizes.keys().isdisjoint(self._discovery.map.index.holders(key))

    def _has(self, node: str, key: bytes) -> bool:
        return self._taken.get(key, ("",))[0] == node or node in self._discovery.map.index.holders(key)
