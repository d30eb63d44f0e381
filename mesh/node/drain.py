"""Drains an agent: before it leaves, its peers fetch the chunks that only it has.

Chunks go in *batches*, each a piece of one chain: first pinned and retained chunks with their prefixes, then the most
recently used. A batch goes to a peer that has it already, which moves no bytes but carries retention, labels and
recency. Otherwise it goes to the peer with its parent chunk, or to the one with the most free memory. If a peer
declines (`kvmesh.node.adoption`), the next one is tried. If a peer fails, its chunks are offered to others. Chunks
whose pin or retention no peer can honour are offered once more without it. Finally the peers are queried for the chunks
they hold, since later batches may have evicted earlier ones. Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from kvmesh.discovery import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.node.offers import ANSWER_S, continues, facts_of
from kvmesh.protocol.queries import (
    ADOPTED_CHUNKS_MAX,
    DRAIN_FEATURE,
    AdoptAnswer,
    AdoptQuery,
    Call,
    OfferedChunk,
    ask_peer,
    ask_states,
)
from kvmesh.provenance.facts import Labelled
from kvmesh.store.chunk import Chunk
from kvmesh.store.eviction import lineage
from kvmesh.tiers.held_chunks import HeldChunks

PROBE_S: Final = 1.0
BATCH_S: Final = 30.0
BATCHES_AT_ONCE: Final = 4
KEYS_AT_ONCE: Final = 2048
"""Keys in one message, both for late labels and for the final verification."""
VERIFY_SHARE, VERIFY_S_MAX = 0.1, 5.0
"""The fraction of the time limit, and the most seconds, reserved for the final verification."""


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
        """Agents of a release that cannot adopt. Chunks that they already hold do not count as lost."""
        self._failed: set[str] = set()
        self._chunks: dict[bytes, Chunk] = {}
        self._batch_of: dict[bytes, _Batch] = {}
        self._placed: dict[bytes, str] = {}
        self._pinned: set[bytes] = set()
        self._kept: set[bytes] = set()
        self._lost_terms: dict[str, set[bytes]] = {"pinned": set(), "kept": set()}
        """Chunks that a peer has taken, but without their pin or their retention."""
        self._offers_terms = True
        self._total_bytes = self._settled_bytes = 0
        self._is_late = False

    async def find_peers(self, within_s: float) -> bool:
        """Whether any peer takes chunks."""
        own = self._discovery.identity.name
        query = AdoptQuery(own, [msgspec.json.encode(fact) for fact in self._held.provenance.served])

        async def probe(name: str, address: str) -> None:
            member = self._discovery.member(name)
            if member is not None and not member.has_feature(DRAIN_FEATURE):
                self._old_peers.add(name)
                return
            answer = await ask_peer(self._call, address, query, AdoptAnswer, min(within_s, PROBE_S))
            if answer is not None and not answer.is_stopping:
                self._peers[name] = _Peer(address, answer.free_bytes, member)

        await asyncio.gather(*(probe(*one) for one in self._discovery.agents().items() if one[0] != own))
        return bool(self._peers)

    async def run(self, chunks: Sequence[Chunk], deadline: float) -> None:
        """Hand over `chunks`, which are ordered by their last use, the latest first."""
        table = self._held.retention
        self._chunks = {chunk.key: chunk for chunk in chunks if not chunk.whole and chunk.key not in table.finished}
        self._pinned, self._kept = table.pinned & self._chunks.keys(), table.kept.keys() & self._chunks.keys()
        self._total_bytes = sum(chunk.size_bytes for chunk in self._chunks.values())
        verifies_at = deadline - min(VERIFY_SHARE * (deadline - time.monotonic()), VERIFY_S_MAX)
        try:
            try:
                async with asyncio.timeout_at(verifies_at):
                    await self._hand_over_late_labels()
                    await self._hand_over_all(verifies_at)
                    if (self._pinned | self._kept) - self._placed.keys():
                        self._offers_terms = False
                        await self._hand_over_all(verifies_at)
            except TimeoutError:
                self._is_late = True
            await asyncio.gather(*(self._verify(name, peer.address, deadline) for name, peer in self._peers.items()))
        finally:
            self.is_done = True

    def document(self) -> dict[str, Any]:
        """The progress, and at the end where the chunks are."""
        progress = {"node": self._discovery.identity.name, "done": self.is_done, "bytes": self._total_bytes}
        if not self.is_done:
            return progress | {"settled_bytes": self._settled_bytes}
        totals: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for key, chunk in self._chunks.items():
            # A chunk that was deleted meanwhile is not lost. One that made room for a read from disk is.
            if key in self._placed or not chunk.doomed or self._held.get(key) is not None:
                name = self._placed.get(key, "")
                name = "" if name in self._failed else name
                totals[name].update(chunks=1, bytes=chunk.size_bytes)
                for term, keys in (("pinned", self._pinned), ("kept", self._kept)):
                    totals["" if key in self._lost_terms[term] else name][term] += key in keys

        def row(name: str) -> dict[str, int]:
            return {field: int(totals[name][field]) for field in ("chunks", "bytes", "pinned", "kept")}

        nodes = [{"name": name, **row(name)} for name in sorted(totals) if name]
        return progress | {"nodes": nodes, "lost": row(""), "timed_out": self._is_late}

    async def _hand_over_late_labels(self) -> None:
        """Late labels describe other nodes' copies, so any peer may keep them. If one fails or leaves, try the next."""
        pages: list[list[bytes]] = []
        room = 0
        for label, keys in [(label, list(keys)) for label, keys in self._held.provenance.late_labels.items()]:
            for start in range(0, len(keys), KEYS_AT_ONCE):
                if room <= 0:
                    room = KEYS_AT_ONCE
                    pages.append([])
                pages[-1].append(msgspec.json.encode(Labelled(label, some := keys[start : start + KEYS_AT_ONCE])))
                room -= len(some)
        for peer in self._peers.values():
            while pages:
                query = AdoptQuery(self._discovery.identity.name, pages[-1])
                answer = await ask_peer(self._call, peer.address, query, AdoptAnswer, PROBE_S)
                if answer is None or answer.is_stopping:
                    break
                pages.pop()

    async def _hand_over_all(self, deadline: float) -> None:
        async def work(batches: Iterator[_Batch]) -> None:
            for batch in batches:
                if (before := self._batch_of.get(batch.chunks[0].parent)) is not None and before is not batch:
                    await before.ended.wait()
                await self._hand_over(batch, deadline)
                self._settled_bytes += sum(chunk.size_bytes for chunk in batch.chunks)
                batch.ended.set()

        while True:  # once more after each round in which a peer has failed
            failed, batches = len(self._failed), iter(await self._batches())
            await asyncio.gather(*(work(batches) for _ in range(BATCHES_AT_ONCE)))
            if len(self._failed) == failed:
                return

    async def _verify(self, name: str, address: str, deadline: float) -> None:
        """Correct the report by the chunks that a peer still holds, as far as it responds before the deadline."""
        keys = [key for key, holder in self._placed.items() if holder == name]
        for start in range(0, len(keys), KEYS_AT_ONCE):
            within_s = min(deadline - time.monotonic(), VERIFY_S_MAX)
            some = keys[start : start + KEYS_AT_ONCE]
            if within_s <= 0 or (states := await ask_states(self._call, address, some, within_s)) is None:
                return
            for key, state in states.items():
                if state.tier is None:
                    del self._placed[key]
                for term, holds in (("pinned", state.pinned), ("kept", state.kept)):
                    (self._lost_terms[term].discard if holds else self._lost_terms[term].add)(key)

    async def _batches(self) -> list[_Batch]:
        """Batch the chunks that no peer has taken yet, in the order of handover. A chunk comes after its parent."""
        batches: list[_Batch] = []
        self._placed = {key: name for key, name in self._placed.items() if name not in self._failed}
        self._settled_bytes = sum(self._chunks[key].size_bytes for key in self._placed)
        self._batch_of.clear()
        met = set(self._placed)
        urgent = [key for some in (self._pinned, self._kept) for key in self._chunks if key in some]
        urgent = urgent if self._offers_terms else []
        for turn, key in enumerate([*urgent, *self._chunks]):
            if not turn % ADOPTED_CHUNKS_MAX:
                await asyncio.sleep(0)
            for chunk in reversed(list(lineage(self._chunks, key, met))):
                is_urgent, last = turn < len(urgent), self._batch_of.get(chunk.parent)
                holders = [run.node for run in self._discovery.map.runs([chunk.key])]
                willing = [name for name in holders if name in self._peers]
                if not (willing or is_urgent) and (old := self._old_peers.intersection(holders)):
                    self._placed[chunk.key] = min(old)
                    self._settled_bytes += chunk.size_bytes
                    continue
                holder = last.holder if last is not None and last.holder in willing else min(willing, default="")
                is_alike = last is not None and (last.holder, last.is_urgent) == (holder, is_urgent)
                if last is None or not is_alike or not continues(last.chunks, chunk):
                    batches.append(last := _Batch([], holder, is_urgent))
                last.chunks.append(chunk)
                self._batch_of[chunk.key] = last
        return batches

    async def _hand_over(self, batch: _Batch, deadline: float) -> None:
        chunks, tried = batch.chunks, set[str]()
        while (chunks := list(itertools.dropwhile(lambda one: not self._held.get(one.key), chunks))) and self._peers:
            now, first = time.monotonic(), chunks[0]
            idle_s = 0.0 if batch.is_urgent else max(0.0, now - first.used_s)
            is_orphan = first.parent in self._chunks and first.parent not in self._placed
            names = [
                name
                for name, peer in self._peers.items()
                if name not in tried and (name == batch.holder or (idle_s < peer.full_from_s and not is_orphan))
            ]
            if not names:
                await asyncio.sleep(0)
                return
            name = max(names, key=lambda one: self._preference(one, batch, first))
            peer, within_s = self._peers[name], min(BATCH_S, deadline - now)
            peer.free_bytes -= 0 if name == batch.holder else len(chunks) * first.size_bytes
            query = self._offer(peer, chunks, max(0.0, within_s - ANSWER_S), now, is_urgent=batch.is_urgent)
            answer = await ask_peer(self._call, peer.address, query, AdoptAnswer, within_s)
            # A timeout near the deadline is not the peer's fault.
            if answer is None and time.monotonic() < deadline - ANSWER_S:
                self._failed.add(name)
            if answer is None or answer.is_stopping:
                self._peers.pop(name, None)
                continue
            self._placed.update((chunk.key, name) for chunk in chunks[: answer.chunks])
            for lost in () if self._offers_terms else self._lost_terms.values():
                lost.update(chunk.key for chunk in chunks[: answer.chunks])
            chunks, peer.free_bytes = chunks[answer.chunks :], answer.free_bytes
            if answer.is_full and chunks:
                peer.full_from_s = min(peer.full_from_s, query.chunks[answer.chunks].idle_s)
            if answer.is_full or not answer.chunks:
                tried.add(name)

    def _preference(self, name: str, batch: _Batch, first: Chunk) -> tuple[bool, bool, int]:
        """Rank a peer for a batch: a conversation stays on one node, and the branches of a shared prefix spread out."""
        before, free_bytes = self._batch_of.get(first.parent), self._peers[name].free_bytes
        goes_on = before is not None and before.chunks[-1].key == first.parent and not before.holder
        is_home = goes_on and self._placed.get(first.parent) == name and free_bytes >= first.size_bytes
        return name == batch.holder, is_home, free_bytes

    def _offer(
        self, peer: _Peer, chunks: Sequence[Chunk], within_s: float, now: float, *, is_urgent: bool
    ) -> AdoptQuery:
        table, first = self._held.retention, chunks[0]
        offered = []
        for chunk in chunks:
            key, expires_s = bytes(chunk.key), table.expiring.get(chunk.key)
            keep = table.kept.get(key) if self._offers_terms else None
            offered.append(
                OfferedChunk(
                    key,
                    0.0 if is_urgent else min(max(0.0, now - chunk.used_s), now),
                    self._offers_terms and key in table.pinned,
                    None if expires_s is None else min(max(0.0, expires_s - now), 1e12),
                    None if keep is None else (max(0.0, keep.until_s - now), keep.until_used, keep.label),
                )
            )
        return AdoptQuery(
            node=self._discovery.identity.name,
            facts=facts_of(self._held, chunks, peer.member),
            chunks=offered,
            parent=bytes(first.parent),
            space_id=first.space_id,
            description=self._description_of(first.space_id),
            chunk_bytes=first.size_bytes,
            within_s=within_s,
        )
