"""Drains an agent: before it leaves, its peers fetch the chunks that only it has.

With room and time, a drain loses nothing on any node. Without room, the cluster loses its coldest chunks.

Chunks go in batches (`drain_batches`): first pinned and retained chunks with their prefixes, then the most recently
used. A batch goes to a peer that has it already, which moves no bytes but carries retention, labels and recency.
Otherwise `drain_peers` chooses. If a peer declines (`receiver.adoption`), the next one is tried. If a peer fails,
its chunks are offered to others, and it is tried again while it is alive and chunks are left. Chunks whose pin or
retention no peer can honour are offered once more without it. Finally the peers are queried for the chunks they hold,
since later batches may have evicted earlier ones.

A *copy* (`idle_copy`) is a slow drain to the cache nodes alone. This node keeps its chunks, and their pins and
retention. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from kvmesh.discovery import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.disk.tier import DiskTier
from kvmesh.migration.displacement import DisplacedChunks
from kvmesh.migration.offers import ANSWER_S, KEYS_AT_ONCE, facts_of, late_label_pages
from kvmesh.migration.sender.drain_batches import Batch, Batcher
from kvmesh.migration.sender.drain_buffer import DrainBuffer
from kvmesh.migration.sender.drain_ledger import DrainLedger
from kvmesh.migration.sender.drain_peers import PROBE_S, DrainPeers, Peer, Tries
from kvmesh.protocol.queries import AdoptQuery, BoundedAdoptAnswer, Call, ask_states, cache_bytes_of
from kvmesh.store.chains import lineage
from kvmesh.store.chunk import Chunk
from kvmesh.store.store import Store
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.transport.limits import MIB
from kvmesh.transport.supervisor import supervised_task
from kvmesh.turns import in_turns

BATCH_S: Final = 30.0
BATCHES_AT_ONCE: Final = 4
BATCHED_AT_ONCE: Final = 8192
"""The number of chunks that are planned and sent in one go. A disk may hold more than can be moved within the time
limit, so they are not all planned up front."""
VERIFY_SHARE: Final = 0.1
VERIFY_S_MAX: Final = 5.0
"""The final verification gets `VERIFY_SHARE` of the drain's time limit, capped at `VERIFY_S_MAX` seconds."""
RETRY_S: Final = 0.25
COPY_RETRY_S: Final = 10.0
PATIENCE_SHARE: Final = 0.25
PATIENCE_S_MAX: Final = 10.0
"""For this share of its time limit, and at most this long, a drain rather waits for a peer that has failed than evicts
chunks on the others."""
COPY_BYTES_PER_S: Final = 512 * MIB
"""A sixth of a 25 Gbit/s link. It copies 256 GiB within the ten minutes after which Kubernetes' Cluster Autoscaler
removes an unneeded node by default."""


class Drain:
    """One drain or copy. Call `find_peers`, then `run`."""

    def __init__(
        self,
        discovery: Discovery,
        call: Call,
        store: Store,
        disk: DiskTier,
        held: HeldChunks,
        description_of: Callable[[bytes], bytes],
        *,
        is_copy: bool = False,
    ) -> None:
        self.is_done = False
        self._discovery = discovery
        self._call = call
        self._held = held
        self._description_of = description_of
        self._is_copy = is_copy

        served = [msgspec.json.encode(fact) for fact in held.provenance.served]
        self._peers = DrainPeers(discovery, call, served, self._is_target)
        self._buffer = DrainBuffer(store, disk, self._hand_over_early)
        self._ledger = DrainLedger(held)
        self._displaced = DisplacedChunks(self._ledger.chunks, discovery.map.index.holders)
        self._batcher = Batcher(self._willing_holders)
        self._label_pages: list[list[bytes]] = []

        self._deadline = math.inf
        """When the offers must end."""
        self._offers_terms = not is_copy
        self._has_deferred = False
        """The current round has left chunks for a reason that may pass."""
        self._settled_bytes = 0
        self._is_late = False
        self._summary: dict[str, Any] | None = None

    async def find_peers(self, within_s: float) -> bool:
        """See `DrainPeers.find`."""
        return await self._peers.find(within_s)

    async def run(self, chunks: Sequence[Chunk], deadline: float) -> None:
        """Hand over `chunks`, the most valuable first."""
        within_s = deadline - time.monotonic()
        self._deadline = deadline - min(VERIFY_SHARE * within_s, VERIFY_S_MAX)
        self._peers.patience_s = min(PATIENCE_SHARE * within_s, PATIENCE_S_MAX)
        self._label_pages = late_label_pages(self._held)
        try:
            async for some in in_turns(chunks, BATCHED_AT_ONCE):
                self._ledger.add(some)

            is_confirmed = False
            while not (is_confirmed or self._is_late):
                await self._hand_over_in_time()
                is_confirmed = await self._verify(deadline)
        finally:
            self.is_done = True

    def document(self) -> dict[str, Any]:
        """The drain's status report: its progress or, once it is done, the totals per peer and the losses."""
        progress = {"node": self._discovery.identity.name, "done": self.is_done, "bytes": self._ledger.total_bytes}
        if not self.is_done:
            return progress | {"settled_bytes": self._settled_bytes}

        if self._summary is None:
            self._summary = self._ledger.summary()
        return progress | self._summary | {"displaced": self._displaced.summary(), "timed_out": self._is_late}

    # --- rounds ----------------------------------------------------------------------------------------------------
    async def _hand_over_in_time(self) -> None:
        probing = supervised_task("probing a drain's peers", self._peers.keep_probing)
        try:
            async with asyncio.timeout_at(self._deadline if math.isfinite(self._deadline) else None):
                while await self._hand_over_all():
                    await asyncio.sleep(COPY_RETRY_S if self._is_copy else RETRY_S)
                    if not self._has_deferred:
                        await self._peers.changed.wait()
        except TimeoutError:
            self._is_late = True
        finally:
            probing.cancel()
            await asyncio.wait([probing])

    async def _hand_over_all(self) -> bool:
        """Offer the chunks that no peer has. Returns whether a later try may do better."""
        ledger = self._ledger
        peers = self._peers
        peers.changed.clear()
        ledger.forget_peers(peers.take_lost())
        self._has_deferred = False
        self._offers_terms = not self._is_copy

        await self._hand_over_late_labels()
        await self._round()

        may_keep_terms = (self._has_deferred or peers.silent or peers.changed.is_set()) and peers.is_patient()
        if self._offers_terms and ledger.has_unplaced_terms:
            if may_keep_terms:
                self._has_deferred = True
            else:
                self._offers_terms = False
                await self._round()

        ledger.forget_peers(peers.take_lost())
        may_improve = self._has_deferred or bool(peers.silent) or peers.changed.is_set()
        return may_improve and (ledger.has_unplaced_chunks or bool(self._label_pages))

    async def _hand_over_late_labels(self) -> None:
        """Hand over the records of labels that were attached to chunks after they were stored (`late_labels`).

        They describe other nodes' copies, so any peer may keep them. If a peer fails or is stopping, try the next.
        """
        pages = self._label_pages
        name = self._discovery.identity.name
        for peer in list(self._peers.willing.values()):
            while pages and await self._peers.ask(peer, AdoptQuery(name, pages[-1]), PROBE_S) is not None:
                pages.pop()

    async def _round(self) -> None:
        ledger = self._ledger
        self._settled_bytes = sum(ledger.chunks[key].size_bytes for key in ledger.placed)
        self._batcher.batch_of.clear()

        async def work(batches: Iterator[Batch]) -> None:
            for batch in batches:
                before = self._batcher.batch_of.get(batch.chunks[0].parent)
                if before is not None and before is not batch:
                    await before.ended.wait()

                await self._hand_over(batch)
                self._settled_bytes += sum(chunk.size_bytes for chunk in batch.chunks)
                batch.ended.set()

        met = set(ledger.placed)
        urgent = [*ledger.pinned, *ledger.kept] if self._offers_terms else []
        for keys, is_urgent in ((urgent, True), (list(ledger.chunks), False)):
            async for some in in_turns(keys, BATCHED_AT_ONCE):
                batches = iter(self._batches(some, met, is_urgent=is_urgent))
                await asyncio.gather(*(work(batches) for _ in range(1 if self._is_copy else BATCHES_AT_ONCE)))

    def _batches(self, keys: Sequence[bytes], met: set[bytes], *, is_urgent: bool) -> list[Batch]:
        """Group the chunks of `keys` and their ancestors into batches, parents first. Skips the keys in `met`, the set
        of already visited keys, which it extends."""
        batches: list[Batch] = []
        for key in keys:
            moving = []
            for chunk in reversed(list(lineage(self._ledger.chunks, key, met))):
                if not is_urgent and (holder := self._sufficient_holder(chunk)):
                    self._ledger.place([chunk], holder)
                    self._settled_bytes += chunk.size_bytes
                else:
                    moving.append(chunk)

            if moving:
                batches += self._batcher.add(moving, math.inf if is_urgent else self._held.last_use(key))
        return batches

    # --- one batch -------------------------------------------------------------------------------------------------
    async def _hand_over_early(self, victims: list[Chunk]) -> None:
        """Hand over chunks that memory must evict, ahead of their turn and of their prefixes."""
        unplaced = [chunk for chunk in reversed(victims) if self._ledger.is_unplaced(chunk.key)]
        moving = [chunk for chunk in unplaced if not self._sufficient_holder(chunk)]
        for batch in Batcher(self._willing_holders).add(moving, -math.inf):
            await self._hand_over(batch, is_early=True)

    async def _hand_over(self, batch: Batch, *, is_early: bool = False) -> None:
        chunks = batch.chunks
        tries = Tries()
        while chunks := list(itertools.dropwhile(self._is_settled, chunks)):
            peer, evicts_idle_s = self._choose_peer(batch, chunks[0], tries, is_early=is_early)
            if peer is None:
                break

            moves_bytes = peer.name != batch.holder
            run = list(itertools.takewhile(lambda chunk: not self._is_settled(chunk), chunks))
            async with self._buffer.holding(run, loads=moves_bytes and not is_early) as offered:
                answer = await self._offer_to(peer, batch, offered, evicts_idle_s)
            if answer is None:
                continue

            self._ledger.place(offered[: answer.chunks], peer.name, with_terms=self._offers_terms)
            self._displaced.add(peer.name, answer.evicted)
            tries.note(peer.name, answer)
            if self._is_copy and moves_bytes:
                await asyncio.sleep(answer.chunks * chunks[0].size_bytes / COPY_BYTES_PER_S)

        await asyncio.sleep(0)

    def _is_settled(self, chunk: Chunk) -> bool:
        return chunk.key in self._ledger.placed or self._held.get(chunk.key) is None

    def _choose_peer(self, batch: Batch, first: Chunk, tries: Tries, *, is_early: bool) -> tuple[Peer | None, float]:
        """The best peer for the rest of a batch, which begins with `first`, and the `evicts_idle_s` of its offer."""
        holder = self._peers.willing.get(batch.holder)
        if holder is not None and holder.name not in tries.excluded:
            return holder, 0.0

        self._has_deferred |= bool(tries.failed)
        if not is_early and self._ledger.is_unplaced(first.parent) and not self._willing_holders(first.parent):
            return None, 0.0  # useless without its prefix

        awaits_peer = bool(self._peers.silent or tries.failed) and not is_early and self._peers.is_patient()
        self._has_deferred |= awaits_peer

        idle_s = batch.idle_s(self._held, first, time.monotonic())
        home = self._ledger.placed.get(first.parent, "") if self._batcher.is_continuation(first) else ""
        return self._peers.choose(first.size_bytes, idle_s, home, tries, may_evict=not awaits_peer)

    async def _offer_to(
        self, peer: Peer, batch: Batch, chunks: Sequence[Chunk], evicts_idle_s: float
    ) -> BoundedAdoptAnswer | None:
        """The peer's response to an offer; see `DrainPeers.ask`."""
        now = time.monotonic()
        first = chunks[0]
        within_s = min(BATCH_S, self._deadline - now)
        query = AdoptQuery(
            node=self._discovery.identity.name,
            facts=facts_of(self._held, chunks, peer.member),
            chunks=[batch.offered(self._held, chunk, now, with_terms=self._offers_terms) for chunk in chunks],
            parent=bytes(first.parent),
            space_id=first.space_id,
            description=self._description_of(first.space_id),
            chunk_bytes=first.size_bytes,
            within_s=max(0.0, within_s - ANSWER_S),
        )

        # If this is cancelled, the peer still reads the chunks, so their purpose stays.
        keys = [chunk.key for chunk in chunks]
        self._held.peer_reads.expect(keys, "copy")

        # The call outlasts the deadline, since a timeout there would not be the peer's fault.
        answer = await self._peers.ask(peer, query, max(0.0, within_s) + ANSWER_S, evicts_idle_s)
        self._held.peer_reads.expect(keys, "request")
        return answer

    # --- who has a chunk -------------------------------------------------------------------------------------------
    def _is_target(self, agent: Member) -> bool:
        return not self._is_copy or cache_bytes_of(agent.meta) > 0

    def _holders(self, key: bytes) -> list[str]:
        """The peers that have a chunk according to the cluster index, and are not known to fail or stop."""
        peers = self._peers
        names = (run.node for run in self._discovery.map.runs([key], exclude={self._discovery.identity.name}))
        return [name for name in names if name not in peers.silent and name not in peers.stopping]

    def _willing_holders(self, key: bytes) -> list[str]:
        return [name for name in self._holders(key) if name in self._peers.willing]

    def _sufficient_holder(self, chunk: Chunk) -> str:
        """A peer whose existing copy makes it unnecessary to offer the chunk; empty if there is none."""
        if not self._peers.old or self._willing_holders(chunk.key):
            return ""
        return min(self._peers.old.intersection(self._holders(chunk.key)), default="")

    async def _verify(self, deadline: float) -> bool:
        """Ask the peers which of the chunks they hold, and correct the ledger. Returns False if one has failed."""
        ledger = self._ledger
        ledger.forget_peers(self._peers.take_lost())

        unconfirmed = list(ledger.chunks)
        lacking: dict[bytes, set[str]] = {}
        while unconfirmed:  # if a peer has evicted a chunk, another one may still have it
            keys_by_peer = await self._keys_by_holder(unconfirmed, lacking, deadline)
            peers = list(self._peers.willing.values())
            missing = await asyncio.gather(
                *(self._verify_peer(peer, keys_by_peer[peer.name], deadline) for peer in peers)
            )

            unconfirmed = list(itertools.chain.from_iterable(missing))
            for peer, keys in zip(peers, missing, strict=True):
                for key in keys:
                    lacking.setdefault(key, set()).add(peer.name)

        lost = self._peers.take_lost()
        ledger.forget_peers(lost)
        return not lost

    async def _keys_by_holder(
        self, keys: Sequence[bytes], lacking: Mapping[bytes, set[str]], deadline: float
    ) -> defaultdict[str, list[bytes]]:
        """Group `keys` by their peer in the ledger. A chunk without one is assigned to a holder from the cluster index,
        except the peers that are known to be `lacking` it."""
        ledger = self._ledger
        keys_by_peer: defaultdict[str, list[bytes]] = defaultdict(list)
        async for some in in_turns(keys, BATCHED_AT_ONCE):
            if time.monotonic() >= deadline:
                break

            for key in some:
                if key not in ledger.placed:
                    holders = [name for name in self._willing_holders(key) if name not in lacking.get(key, ())]
                    if not holders:
                        continue
                    ledger.place([ledger.chunks[key]], holders[0], with_terms=False)
                keys_by_peer[ledger.placed[key]].append(key)
        return keys_by_peer

    async def _verify_peer(self, peer: Peer, keys: Sequence[bytes], deadline: float) -> list[bytes]:
        """Returns the keys that the peer lacks. Chunks that there is no time to ask about count as the peer has
        confirmed them before."""
        missing: list[bytes] = []
        for start in range(0, len(keys), KEYS_AT_ONCE):
            within_s = min(deadline - time.monotonic(), VERIFY_S_MAX)
            if within_s <= 0:
                break

            states = await ask_states(self._call, peer.member.address, keys[start : start + KEYS_AT_ONCE], within_s)
            if states is None:
                if not start or time.monotonic() < deadline:
                    self._peers.lose(peer.name)
                break

            self._ledger.correct(states)
            missing += filter(self._ledger.is_unplaced, states)
        return missing
