"""Drains an agent: before it leaves, its peers fetch the chunks that only it has.

Chunks go in *batches*, each a piece of one chain: first pinned and retained chunks with their prefixes, then the most
recently used. A batch goes to a peer that has it already, which moves no bytes but carries retention, labels and
recency. Otherwise it goes to the peer with its parent chunk, or to the one with the most free memory. If a peer
declines (`kvmesh.node.adoption`), the next one is tried. If a peer fails, its chunks are offered to others. Chunks
whose pin or retention no peer can honour are offered once more without it. Finally the peers are queried for the chunks
they hold, since later batches may have evicted earlier ones. A second copy whose original is on a peer is not offered.
Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from kvmesh.discovery import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.node.drain_ledger import DrainLedger
from kvmesh.node.offers import ANSWER_S, continues, facts_of
from kvmesh.protocol.queries import (
    DRAIN_FEATURE,
    SECONDS_MAX,
    AdoptAnswer,
    AdoptQuery,
    Call,
    OfferedChunk,
    ask_peer,
    ask_states,
)
from kvmesh.provenance.facts import Labelled
from kvmesh.store.chains import lineage
from kvmesh.store.chunk import Chunk
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.turns import in_turns

PROBE_S: Final = 1.0
BATCH_S: Final = 30.0
BATCHES_AT_ONCE: Final = 4
KEYS_AT_ONCE: Final = 2048
"""The number of chunk keys per message, when handing over labels and in the final verification."""
BATCHED_AT_ONCE: Final = 8192
"""The number of chunks that are planned and sent in one go. A disk may hold more than can be moved within the time
limit, so they are not all planned up front."""
VERIFY_SHARE: Final = 0.1
VERIFY_S_MAX: Final = 5.0
"""The final verification gets `VERIFY_SHARE` of the drain's time limit, capped at `VERIFY_S_MAX` seconds."""


@dataclass(slots=True)
class _Peer:
    address: str
    free_bytes: int
    member: Member | None
    full_from_s: float = math.inf
    """The peer has no room for chunks that have been idle this long or longer."""


@dataclass(slots=True)
class _Batch:
    chunks: list[Chunk]
    holder: str
    """A peer that already has these chunks, according to the cluster index; empty if none has."""
    is_urgent: bool
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Drain:
    """One drain. Call `find_peers`, then `run`."""

    def __init__(
        self, discovery: Discovery, call: Call, held: HeldChunks, description_of: Callable[[bytes], bytes]
    ) -> None:
        self.is_done = False
        self._discovery = discovery
        self._call = call
        self._held = held
        self._description_of = description_of

        self._peers: dict[str, _Peer] = {}
        self._old_peers: set[str] = set()
        """Peers too old to accept drained chunks. Chunks that they already hold do not count as lost."""
        self._failed: set[str] = set()

        self._ledger = DrainLedger(held)
        self._batch_of: dict[bytes, _Batch] = {}
        self._offers_terms = True
        self._settled_bytes = 0
        self._is_late = False
        self._summary: dict[str, Any] | None = None

    async def find_peers(self, within_s: float) -> bool:
        """Probe all other agents, and record those willing to accept chunks. Returns whether there are any."""
        own_name = self._discovery.identity.name
        query = AdoptQuery(own_name, [msgspec.json.encode(fact) for fact in self._held.provenance.served])

        async def probe(name: str, address: str) -> None:
            member = self._discovery.member(name)
            if member is not None and not member.has_feature(DRAIN_FEATURE):
                self._old_peers.add(name)
                return

            answer = await ask_peer(self._call, address, query, AdoptAnswer, min(within_s, PROBE_S))
            if answer is not None and not answer.is_stopping:
                self._peers[name] = _Peer(address, answer.free_bytes, member)

        agents = self._discovery.agents()
        await asyncio.gather(*(probe(name, address) for name, address in agents.items() if name != own_name))
        return bool(self._peers)

    async def run(self, chunks: Sequence[Chunk], deadline: float) -> None:
        """Hand over `chunks`, the most valuable first."""
        verifies_at = deadline - min(VERIFY_SHARE * (deadline - time.monotonic()), VERIFY_S_MAX)
        try:
            async for some in in_turns(chunks, BATCHED_AT_ONCE):
                self._ledger.add(some)

            try:
                async with asyncio.timeout_at(verifies_at):
                    await self._hand_over_late_labels()
                    await self._hand_over_all(verifies_at)
                    if self._ledger.has_unplaced_terms:
                        self._offers_terms = False
                        await self._hand_over_all(verifies_at)
            except TimeoutError:
                self._is_late = True

            await asyncio.gather(*(self._verify(name, peer.address, deadline) for name, peer in self._peers.items()))
        finally:
            self.is_done = True

    def document(self) -> dict[str, Any]:
        """The drain's status report: its progress or, once it is done, the totals per peer and the losses."""
        progress = {"node": self._discovery.identity.name, "done": self.is_done, "bytes": self._ledger.total_bytes}
        if not self.is_done:
            return progress | {"settled_bytes": self._settled_bytes}

        if self._summary is None:
            self._ledger.forget_peers(self._failed)
            self._summary = self._ledger.summary()
        return progress | self._summary | {"timed_out": self._is_late}

    async def _hand_over_late_labels(self) -> None:
        """Hand over the records of labels that were attached to chunks after they were stored (`late_labels`).

        They describe other nodes' copies, so any peer may keep them. If a peer fails or is stopping, try the next.
        """
        pages = self._late_label_pages()
        for peer in self._peers.values():
            while pages:
                query = AdoptQuery(self._discovery.identity.name, pages[-1])
                answer = await ask_peer(self._call, peer.address, query, AdoptAnswer, PROBE_S)
                if answer is None or answer.is_stopping:
                    break
                pages.pop()

    def _late_label_pages(self) -> list[list[bytes]]:
        """Serialize the labels attached to already stored chunks, in pages of about `KEYS_AT_ONCE` keys."""
        pages: list[list[bytes]] = []
        room = 0
        for label, labelled in self._held.provenance.late_labels.items():
            keys = list(labelled)
            for start in range(0, len(keys), KEYS_AT_ONCE):
                if room <= 0:
                    room = KEYS_AT_ONCE
                    pages.append([])

                fact = Labelled(label, keys[start : start + KEYS_AT_ONCE])
                pages[-1].append(msgspec.json.encode(fact))
                room -= len(fact.keys)
        return pages

    async def _hand_over_all(self, deadline: float) -> None:
        """Offer the chunks that no peer has, and repeat until a round completes without a peer failure."""
        while True:
            failures = len(self._failed)
            await self._round(deadline)
            if len(self._failed) == failures:
                return

    async def _round(self, deadline: float) -> None:
        ledger = self._ledger
        ledger.forget_peers(self._failed)
        self._settled_bytes = sum(ledger.chunks[key].size_bytes for key in ledger.placed)
        self._batch_of.clear()

        async def work(batches: Iterator[_Batch]) -> None:
            for batch in batches:
                before = self._batch_of.get(batch.chunks[0].parent)
                if before is not None and before is not batch:
                    await before.ended.wait()

                await self._hand_over(batch, deadline)
                self._settled_bytes += sum(chunk.size_bytes for chunk in batch.chunks)
                batch.ended.set()

        met = set(ledger.placed)
        urgent = [*ledger.pinned, *ledger.kept] if self._offers_terms else []
        for keys, is_urgent in ((urgent, True), (list(ledger.chunks), False)):
            async for some in in_turns(keys, BATCHED_AT_ONCE):
                batches = iter(self._batches(some, met, is_urgent=is_urgent))
                await asyncio.gather(*(work(batches) for _ in range(BATCHES_AT_ONCE)))

    async def _verify(self, name: str, address: str, deadline: float) -> None:
        """Ask a peer which of its assigned chunks it still holds, and update the ledger. Stops at the deadline."""
        keys = [key for key, holder in self._ledger.placed.items() if holder == name]
        for start in range(0, len(keys), KEYS_AT_ONCE):
            within_s = min(deadline - time.monotonic(), VERIFY_S_MAX)
            if within_s <= 0:
                return

            states = await ask_states(self._call, address, keys[start : start + KEYS_AT_ONCE], within_s)
            if states is None:
                return
            self._ledger.correct(states)

    def _batches(self, keys: Sequence[bytes], met: set[bytes], *, is_urgent: bool) -> list[_Batch]:
        """Group the chunks of `keys` and their ancestors into batches, parents first. Skips the keys in `met`, the set
        of already visited keys, which it extends."""
        batches: list[_Batch] = []
        for key in keys:
            for chunk in reversed(list(lineage(self._ledger.chunks, key, met))):
                holders = [run.node for run in self._discovery.map.runs([chunk.key])]
                if not is_urgent and (holder := self._sufficient_holder(chunk, holders)):
                    self._ledger.place([chunk], holder)
                    self._settled_bytes += chunk.size_bytes
                    continue

                batch = self._batch_of.get(chunk.parent)
                willing = [name for name in holders if name in self._peers]
                holder = batch.holder if batch is not None and batch.holder in willing else min(willing, default="")

                is_open = batch is not None and batch.holder == holder and not batch.ended.is_set()
                if batch is None or not is_open or not continues(batch.chunks, chunk):
                    batch = _Batch([], holder, is_urgent)
                    batches.append(batch)
                batch.chunks.append(chunk)
                self._batch_of[chunk.key] = batch
        return batches

    def _sufficient_holder(self, chunk: Chunk, holders: Sequence[str]) -> str:
        """A peer whose existing copy makes it unnecessary to offer the chunk; empty if there is none."""
        willing = [name for name in holders if name in self._peers]
        if willing:
            return min(willing) if self._held.is_second_copy(chunk) else ""
        return min(self._old_peers.intersection(holders), default="")

    async def _hand_over(self, batch: _Batch, deadline: float) -> None:
        chunks = batch.chunks
        tried: set[str] = set()
        while True:
            chunks = list(itertools.dropwhile(lambda chunk: self._held.get(chunk.key) is None, chunks))
            name = self._choose_peer(batch, chunks[0], tried) if chunks else None
            if name is None:
                await asyncio.sleep(0)
                return

            answer = await self._offer_to(name, batch, chunks, deadline)
            if answer is None:
                continue

            self._ledger.place(chunks[: answer.chunks], name, with_terms=self._offers_terms)
            chunks = chunks[answer.chunks :]
            if answer.is_full or not answer.chunks:
                tried.add(name)

    def _choose_peer(self, batch: _Batch, first: Chunk, tried: set[str]) -> str | None:
        """The best peer for the rest of a batch, which begins with `first`."""
        idle_s = self._idle_s(first, time.monotonic(), is_urgent=batch.is_urgent)
        is_orphan = first.parent in self._ledger.chunks and first.parent not in self._ledger.placed
        names = [
            name
            for name, peer in self._peers.items()
            if name not in tried and (name == batch.holder or (idle_s < peer.full_from_s and not is_orphan))
        ]
        return max(names, key=lambda name: self._preference(name, batch, first), default=None)

    def _preference(self, name: str, batch: _Batch, first: Chunk) -> tuple[bool, bool, int]:
        """Rank a peer for a batch: a conversation stays on one node, and the branches of a shared prefix spread out."""
        before = self._batch_of.get(first.parent)
        free_bytes = self._peers[name].free_bytes
        is_continuation = before is not None and before.chunks[-1].key == first.parent and not before.holder
        has_parent = self._ledger.placed.get(first.parent) == name
        return name == batch.holder, is_continuation and has_parent and free_bytes >= first.size_bytes, free_bytes

    async def _offer_to(self, name: str, batch: _Batch, chunks: Sequence[Chunk], deadline: float) -> AdoptAnswer | None:
        """The peer's response to an offer. None if it has failed or is stopping; it gets no further offer then."""
        peer = self._peers[name]
        if name != batch.holder:  # concurrent batches must not count on the same free memory
            peer.free_bytes -= len(chunks) * chunks[0].size_bytes

        within_s = min(BATCH_S, deadline - time.monotonic())
        query = self._offer(peer, chunks, max(0.0, within_s - ANSWER_S), is_urgent=batch.is_urgent)
        answer = await ask_peer(self._call, peer.address, query, AdoptAnswer, within_s)

        # A timeout near the deadline is not the peer's fault.
        if answer is None and time.monotonic() < deadline - ANSWER_S:
            self._failed.add(name)
        if answer is None or answer.is_stopping:
            self._peers.pop(name, None)
            return None

        peer.free_bytes = answer.free_bytes
        if answer.is_full and answer.chunks < len(chunks):
            peer.full_from_s = min(peer.full_from_s, query.chunks[answer.chunks].idle_s)
        return answer

    def _offer(self, peer: _Peer, chunks: Sequence[Chunk], within_s: float, *, is_urgent: bool) -> AdoptQuery:
        now = time.monotonic()
        first = chunks[0]
        return AdoptQuery(
            node=self._discovery.identity.name,
            facts=facts_of(self._held, chunks, peer.member),
            chunks=[self._offered(chunk, now, is_urgent=is_urgent) for chunk in chunks],
            parent=bytes(first.parent),
            space_id=first.space_id,
            description=self._description_of(first.space_id),
            chunk_bytes=first.size_bytes,
            within_s=within_s,
        )

    def _offered(self, chunk: Chunk, now: float, *, is_urgent: bool) -> OfferedChunk:
        table = self._held.retention
        key = bytes(chunk.key)
        expires_s = table.expiring.get(key)
        keep = table.kept.get(key) if self._offers_terms else None

        return OfferedChunk(
            key,
            idle_s=self._idle_s(chunk, now, is_urgent=is_urgent),
            pinned=self._offers_terms and key in table.pinned,
            ttl_s=None if expires_s is None else min(max(0.0, expires_s - now), SECONDS_MAX),
            keep=None if keep is None else (max(0.0, keep.until_s - now), keep.until_used, keep.label),
        )

    def _idle_s(self, chunk: Chunk, now: float, *, is_urgent: bool) -> float:
        """The idle time to report in an offer, by which peers rank the chunk. A spare (second) copy ranks lowest,
        because its original may still exist on a node that is missing from this node's index."""
        if is_urgent:
            return 0.0
        if self._held.is_second_copy(chunk):
            return SECONDS_MAX
        return min(max(0.0, now - chunk.used_s), SECONDS_MAX)
