"""Drains an agent: before it leaves, its peers fetch the chunks that only it has.

Whenever a drain ends, what has moved is the hottest part. With room and time it loses nothing on any node.

Chunks go in batches (`drain_batches`): first pinned and retained chunks with their prefixes, then the most recently
used conversations (`drain_plan`). A batch goes to a peer that has it already, which moves no bytes but carries
retention, labels and recency. Otherwise `drain_peers` chooses. If a peer declines (`receiver.adoption`) or fails, the
next one is tried, and then the batch is retried in its place (`Retries`). Chunks whose pin or retention no peer
can honour move without it, in their ordinary turn.

The drain starts again from the hottest chunk whenever one that it has passed needs another offer: its peer has failed,
a new peer has room, or a stalled batch may work again. In the end it verifies the result (`DrainVerifier`).

A *copy* (`idle_copy`) is a slow drain to the cache nodes alone. This node keeps its chunks, and their pins and
retention. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from typing import Any, Final

import msgspec

from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.migration.displacement import DisplacedChunks
from kvmesh.agent.migration.offers import ANSWER_S, KEYS_AT_ONCE, facts_of
from kvmesh.agent.migration.sender.drain_batches import Batch, Batcher
from kvmesh.agent.migration.sender.drain_buffer import DrainBuffer
from kvmesh.agent.migration.sender.drain_ledger import DrainLedger
from kvmesh.agent.migration.sender.drain_peers import ANY_ROOM, FREE_ROOM, HUNG_S, DrainPeers, Peer, Room, Tries
from kvmesh.agent.migration.sender.drain_plan import PLANNED_AT_ONCE, conversations
from kvmesh.agent.store.chains import lineage
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.base.supervisor import supervised_task
from kvmesh.base.turns import in_turns
from kvmesh.base.units import MIB
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.node.zones import Zones
from kvmesh.protocol.queries.calls import Call, ask_states
from kvmesh.protocol.queries.member_meta import cache_bytes_of
from kvmesh.protocol.queries.migration import AdoptAnswer, AdoptQuery

BATCH_S: Final = 30.0
BATCHES_AT_ONCE: Final = 4
VERIFY_SHARE: Final = 0.1
VERIFY_S_MAX: Final = 5.0
"""The final verification gets `VERIFY_SHARE` of the drain's time limit, capped at `VERIFY_S_MAX` seconds."""
RETRY_S: Final = 0.25
COPY_STALL_S: Final = 60.0
"""A copy has no deadline. It gives up after this long in which no peer has taken a chunk."""
COPY_BYTES_PER_S: Final = 512 * MIB
"""A sixth of a 25 Gbit/s link. It copies 256 GiB within the ten minutes after which Kubernetes' Cluster Autoscaler
removes an unneeded node by default."""


FAILURES_MAX: Final = 3
"""The failures in a row after which a batch is stalled."""
RETRIES_MAX: Final = 3


SEARCHED_AT_ONCE: Final = 8192


class DrainVerifier:
    """Asks a drain's peers which chunks they hold in the end, and corrects the ledger. Runs on the agent's event loop.

    Later batches may have evicted earlier ones. The placed chunks come first, since the time may not suffice for all.

    One verification, which ends by `deadline`. `holders_of(key)`: the willing peers in the cluster index.
    """

    def __init__(
        self,
        ledger: DrainLedger,
        peers: DrainPeers,
        call: Call,
        holders_of: Callable[[bytes], list[str]],
        deadline: float,
    ) -> None:
        self._ledger = ledger
        self._peers = peers
        self._call = call
        self._holders_of = holders_of
        self._deadline = deadline
        self._lacking: set[tuple[str, bytes]] = set()

    async def run(self) -> None:
        """Verify the placed chunks, and then look for other copies of the rest."""
        await self._confirm(list(self._ledger.placed))

        async for keys in in_turns(list(self._ledger.chunks), SEARCHED_AT_ONCE):
            if time.monotonic() >= self._deadline:
                return
            while found := [key for key in keys if self._place_by_index(key)]:
                await self._confirm(found)

    def _place_by_index(self, key: bytes) -> bool:
        """Assign an unplaced chunk to a peer that seems to have it. Returns whether there is one."""
        if key in self._ledger.placed:
            return False

        holders = [name for name in self._holders_of(key) if (name, key) not in self._lacking]
        if holders:
            self._ledger.place([self._ledger.chunks[key]], holders[0], with_terms=False)
        return bool(holders)

    async def _confirm(self, keys: Sequence[bytes]) -> None:
        keys_by_peer: defaultdict[str, list[bytes]] = defaultdict(list)
        for key in keys:
            keys_by_peer[self._ledger.placed[key]].append(key)

        await asyncio.gather(*(self._ask(peer, keys_by_peer[name]) for name, peer in self._peers.willing.items()))

    async def _ask(self, peer: Peer, keys: Sequence[bytes]) -> None:
        """Chunks that there is no time to ask about count as the peer has confirmed them before."""
        for start in range(0, len(keys), KEYS_AT_ONCE):
            within_s = min(self._deadline - time.monotonic(), HUNG_S)
            if within_s <= 0:
                return

            ends_at = time.monotonic() + within_s
            states = await ask_states(self._call, peer.member.address, keys[start : start + KEYS_AT_ONCE], within_s)
            if states is None:
                is_cut_off = within_s < HUNG_S and time.monotonic() >= ends_at - min(ANSWER_S, within_s / 2)
                if not is_cut_off:
                    self._peers.lose(peer.name)
                return

            self._ledger.correct(states)
            self._lacking.update((peer.name, key) for key in states if self._ledger.is_unplaced(key))


class Retries:
    """Bounds the retries of a drain's batches. A batch is named by the key of its first chunk that has not moved. No
    I/O.

    A failure does not say whether the batch is at fault, or the network. So a batch that keeps failing is *stalled*,
    and the next ones try. Only if one of those succeeds has it spent a retry; the drain then goes back to it at once.
    """

    def __init__(self) -> None:
        self._failures: Counter[bytes] = Counter()
        self._spent: Counter[bytes] = Counter()
        self._stalled: set[bytes] = set()

    def allows(self, key: bytes) -> bool:
        """Whether the batch may be offered now."""
        return key not in self._stalled and self._spent[key] < RETRIES_MAX

    def note_failure(self, key: bytes) -> None:
        """No peer has taken the batch, for a reason that may pass."""
        self._failures[key] += 1
        if self._failures[key] >= FAILURES_MAX:
            del self._failures[key]
            self._stalled.add(key)

    def resume(self, *, has_another_moved: bool) -> bool:
        """Allow the stalled batches again, and return whether there were any.

        Unless `has_another_moved`, only those spend a retry that have failed beside working batches before.
        """
        stalled, self._stalled = self._stalled, set()
        self._spent.update([key for key in stalled if has_another_moved or self._spent[key]])
        return bool(stalled)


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
        may_evict: bool = True,
    ) -> None:
        """`may_evict`: False if peers are to take only what fits into their free space."""
        self.is_done = False
        self._discovery = discovery
        self._zones = Zones(discovery)
        self._call = call
        self._held = held
        self._description_of = description_of
        self._is_copy = is_copy
        self._may_evict = may_evict

        served = [msgspec.json.encode(fact) for fact in held.provenance.served]
        self._peers = DrainPeers(discovery, call, served, self._is_target, self._on_found, self._on_lost)
        self._buffer = DrainBuffer(store, disk, self._hand_over_early)
        self._ledger = DrainLedger(held)
        self._displaced = DisplacedChunks(self._ledger.chunks, discovery.map.index.holders)
        self._retries = Retries()

        self._deadline = math.inf
        """When the offers must end."""
        self._must_restart = False
        self._has_passed_over = False
        """Since the last start, a batch has found no room."""
        self._settled_bytes = 0
        self._is_late = False
        self._summary: dict[str, Any] | None = None

    async def find_peers(self, within_s: float) -> bool:
        """See `DrainPeers.find`."""
        return await self._peers.find(within_s)

    async def run(self, chunks: Sequence[Chunk], deadline: float) -> None:
        """Hand over `chunks`, the most valuable first."""
        verify_s = min(VERIFY_SHARE * (deadline - time.monotonic()), VERIFY_S_MAX)
        self._deadline = deadline - verify_s
        self._extend_copy()
        try:
            async for some in in_turns(chunks, PLANNED_AT_ONCE):
                self._ledger.add(some)

            self._must_restart = True
            while self._must_restart and not self._is_late:
                await self._hand_over_until(deadline - verify_s / 2)  # late responses still count
                await DrainVerifier(self._ledger, self._peers, self._call, self._willing_holders, deadline).run()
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

    # --- the order -------------------------------------------------------------------------------------------------
    async def _hand_over_until(self, cancelled_at: float) -> None:
        probing = supervised_task("probing a drain's peers", self._peers.keep_probing)
        try:
            async with asyncio.timeout_at(cancelled_at if math.isfinite(cancelled_at) else None):
                while self._must_restart and self._has_time():
                    await self._hand_over_all()
                    await self._wait_for_another_try()
        except TimeoutError:
            self._is_late = True
        finally:
            probing.cancel()
            await asyncio.wait([probing])

    async def _hand_over_all(self) -> None:
        """Offer the chunks that no peer has, from the most valuable one on, until a restart is due."""
        ledger = self._ledger
        self._must_restart = False
        self._has_passed_over = False
        self._settled_bytes = sum(ledger.chunks[key].size_bytes for key in ledger.placed)

        if not self._is_copy:
            await self._send([*ledger.pinned, *ledger.kept], is_urgent=True)
        await self._send(list(ledger.chunks), is_urgent=False)

    async def _wait_for_another_try(self) -> None:
        """After the last batch: retry the stalled ones, or wait for a silent peer that may have room for the rest."""
        if self._must_restart or self._retries.resume(has_another_moved=False):
            self._must_restart = True
            return

        if self._has_passed_over and self._ledger.has_unplaced_chunks:
            while self._peers.silent and self._may_continue():  # noqa: ASYNC110 - also ends at the deadline
                await asyncio.sleep(RETRY_S)

    def _on_found(self) -> None:
        self._must_restart |= self._has_passed_over

    def _on_lost(self, peer: str) -> None:
        self._must_restart |= self._ledger.forget_peer(peer)

    def _extend_copy(self) -> None:
        if self._is_copy:
            self._deadline = time.monotonic() + COPY_STALL_S

    def _has_time(self) -> bool:
        """Whether another offer can be made. Call it only if there is one to make: otherwise the drain is not late."""
        self._is_late |= time.monotonic() + ANSWER_S >= self._deadline
        return not self._is_late

    def _may_continue(self) -> bool:
        return not self._must_restart and self._has_time()

    async def _send(self, keys: Sequence[bytes], *, is_urgent: bool) -> None:
        """Hand over the unplaced chunks of `keys` with their prefixes, a few batches at a time."""
        batcher = Batcher(self._willing_holders)
        slots = asyncio.Semaphore(1 if self._is_copy else BATCHES_AT_ONCE)
        plan = conversations(self._unplaced(keys), self._held.last_use, self._owner_of)

        async def send(batch: Batch) -> None:
            if batch.before is not None:
                await batch.before.ended.wait()
            await self._hand_over(batch)

            self._settled_bytes += sum(chunk.size_bytes for chunk in batch.chunks)
            batch.ended.set()
            slots.release()

        async with asyncio.TaskGroup() as sending, contextlib.aclosing(plan):
            async for strands in plan:
                for batch in batcher.interleaved(strands, is_urgent=is_urgent):
                    await slots.acquire()
                    if not self._may_continue():
                        return
                    sending.create_task(send(batch))

    async def _unplaced(self, keys: Sequence[bytes]) -> AsyncIterator[list[Chunk]]:
        """The chunks of `keys` and their ancestors that need an offer, parents first."""
        met = set(self._ledger.placed)
        async for some in in_turns(keys, PLANNED_AT_ONCE):
            yield [chunk for key in some for chunk in reversed(list(lineage(self._ledger.chunks, key, met)))]

    def _owner_of(self, space_id: bytes) -> Hashable:
        origin = self._held.provenance.origins.get(space_id)
        return origin and (origin.model, origin.revision, origin.tenant, origin.salt)

    # --- one batch -------------------------------------------------------------------------------------------------
    async def _hand_over_early(self, victims: list[Chunk]) -> None:
        """Hand over chunks that memory must evict, ahead of their turn and of their prefixes."""
        unplaced = [chunk for chunk in reversed(victims) if self._ledger.is_unplaced(chunk.key)]
        for batch in Batcher(self._willing_holders).add(unplaced, -math.inf):
            await self._hand_over(batch)

    async def _hand_over(self, batch: Batch) -> None:
        """Offer a batch until it has moved, all peers have declined it, or it is stalled."""
        chunks = batch.chunks
        tries = Tries()
        while chunks := list(itertools.dropwhile(self._is_settled, chunks)):
            first = chunks[0]
            may_continue = self._has_time() if batch.is_early else self._may_continue()
            if not (may_continue and self._retries.allows(first.key)):
                return

            peer, room = self._choose_peer(batch, first, tries)
            if peer is not None:
                await self._try_peer(peer, room, batch, chunks, tries)
            elif tries.failed or (self._peers.silent and not self._peers.willing):
                tries = Tries()
                await asyncio.sleep(RETRY_S)
            else:
                self._has_passed_over = True
                return

    async def _try_peer(self, peer: Peer, room: Room, batch: Batch, chunks: list[Chunk], tries: Tries) -> None:
        moves_bytes = peer.name != batch.holder
        run = list(itertools.takewhile(lambda chunk: not self._is_settled(chunk), chunks))
        async with self._buffer.holding(run, loads=moves_bytes and not batch.is_early) as offered:
            answer = await self._offer_to(peer, batch, offered, room)

        if answer is not None:
            self._ledger.place(offered[: answer.chunks], peer.name, with_terms=batch.has_terms and not self._is_copy)
            self._displaced.add(peer.name, answer.evicted)
        elif peer.name in self._peers.stopping:
            return
        else:
            answer = AdoptAnswer(has_failed=True)

        had_failed = bool(tries.failed)
        tries.note(peer.name, answer, room)
        if tries.failed and not had_failed:
            self._retries.note_failure(run[0].key)
        if answer.chunks:
            self._extend_copy()
        if answer.chunks and moves_bytes:
            self._must_restart |= self._retries.resume(has_another_moved=True)
        if self._is_copy and moves_bytes:
            await asyncio.sleep(answer.chunks * run[0].size_bytes / COPY_BYTES_PER_S)

    def _is_settled(self, chunk: Chunk) -> bool:
        return chunk.key in self._ledger.placed or self._held.get(chunk.key) is None

    def _choose_peer(self, batch: Batch, first: Chunk, tries: Tries) -> tuple[Peer | None, Room]:
        """The best peer for the rest of a batch, which begins with `first`, and the room that it may use there."""
        holder = self._peers.willing.get(batch.holder)
        if holder is not None and holder.name not in tries.excluded:
            return holder, ANY_ROOM if self._may_evict else FREE_ROOM
        if not batch.is_early and self._ledger.is_unplaced(first.parent) and not self._willing_holders(first.parent):
            return None, FREE_ROOM  # useless without its prefix

        idle_s = batch.idle_s(self._held, first, time.monotonic())
        home = self._ledger.placed.get(first.parent, "") if batch.is_continuation(first) else ""
        return self._peers.choose(first.size_bytes, idle_s, home, tries, may_evict=self._may_evict)

    async def _offer_to(self, peer: Peer, batch: Batch, chunks: Sequence[Chunk], room: Room) -> AdoptAnswer | None:
        """The peer's response to an offer; see `DrainPeers.ask`."""
        now = time.monotonic()
        first = chunks[0]
        within_s = min(BATCH_S, self._deadline - now)
        query = AdoptQuery(
            node=self._discovery.identity.name,
            facts=facts_of(self._held, chunks),
            chunks=[
                batch.offered(self._held, chunk, now, with_terms=batch.has_terms and not self._is_copy)
                for chunk in chunks
            ],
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
        answer = await self._peers.offer(peer, query, max(0.0, within_s) + VERIFY_S_MAX, room)
        self._held.peer_reads.expect(keys, "request")
        return answer

    # --- who has a chunk -------------------------------------------------------------------------------------------
    def _is_target(self, agent: Member) -> bool:
        if cache_bytes_of(agent.meta):
            return self._zones.is_source(agent.name)  # otherwise the chunks could not come back
        return not self._is_copy

    def _holders(self, key: bytes) -> list[str]:
        """The peers that have a chunk according to the cluster index, and are not known to fail or stop."""
        if self._discovery.map.index.holders(key) in ([], [self._discovery.identity.name]):
            return []  # the usual case, which needs no ranking

        peers = self._peers
        names = (run.node for run in self._discovery.map.runs([key], exclude={self._discovery.identity.name}))
        return [name for name in names if name not in peers.silent and name not in peers.stopping]

    def _willing_holders(self, key: bytes) -> list[str]:
        """A copy in another zone counts only if this zone has no peer to take the chunk."""
        holders = [name for name in self._holders(key) if name in self._peers.willing]
        near = [name for name in holders if self._zones.is_source(name)]
        if len(near) < len(holders) and any(map(self._zones.is_source, self._peers.willing)):
            return near
        return holders
