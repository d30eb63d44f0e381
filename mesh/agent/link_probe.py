"""Measures the bandwidth from peers that no fetch has measured lately.

An engine loads, and a router moves a conversation, only if the link is fast enough, and only that would measure the
link. So a wrong estimate would never be corrected. A probe reads a few of the peer's chunks into scratch memory, and
discards them. It begins small, and grows until it uses all lanes and takes long enough to time. A read that times out
shows how fast the link is at most.

One peer alone does not show whether its link or this node's is the limit, and so whether several holders are faster
than one. So a probe of this node's link reads from several peers at once.

An idle cluster is quiet. While no node's cache changes, only paths that are new or in doubt are probed, and the other
rates do not expire. Scratch memory evicts only right after a client's put, and only cold chunks, so a full node waits
for both. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
import time
from collections.abc import Callable, Container, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from kvmesh.agent.fetch.rates import RATE_AGREES_FACTOR, RATE_SAMPLE_BYTES_MIN, RATE_STALE_S, PeerPath, Rates
from kvmesh.agent.fetch.survey import PLAN_HOLDERS_MAX
from kvmesh.agent.store.store import Store
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.node.zones import Zones
from kvmesh.protocol.arena import Arena
from kvmesh.protocol.queries.calls import ask_peer
from kvmesh.protocol.queries.fetches import PROBE_BYTES_MAX, PROBE_SHARE_MAX, ProbeAnswer, ProbeQuery
from kvmesh.transport.interface import Outcome, Transport, Want
from kvmesh.transport.limits import READ_GRACE_S
from kvmesh.transport.zmq.lanes import lane_count

INTERVAL_S: Final = 5.0
"""At most one peer is probed in this time."""
OLD_S: Final = 120.0
"""A path is probed if its bandwidth was not confirmed for this long. A failed read is repeated after the same time."""
IDLE_S: Final = OLD_S
"""The cluster is idle if no node's cache has changed for this long."""
PUT_WAIT_S: Final = 60.0
EMPTY_RETRY_S: Final = 15.0
"""A peer that names no chunks is asked again after this long."""
LONG_ENOUGH_S: Final = 0.02
GROWTH: Final = 4
READ_S_MAX: Final = 2.0
MEMORY_SHARE_MAX: Final = 1 / 16
"""The scratch memory of a probe evicts at most this share of the cache."""
HOT_S: Final = 30.0
"""A probe evicts no chunk that was used within this time."""
RTT_SHARE_MAX: Final = 0.75
"""At most this share of a read counts as its round trip, of which a busy peer gives too long an estimate."""
LINK_FULL_SHARE: Final = 0.8
"""This node's link is full if peers together reach less than this share of the sum of their bandwidths."""


class _Offer(NamedTuple):
    """The chunks that a peer has named for a probe, each with its size."""

    address: str
    chunks: Sequence[tuple[bytes, int]]
    rtt_s: float

    @property
    def size_bytes(self) -> int:
        return sum(size for _, size in self.chunks)


class LinkProbe:
    """Keeps the confirmed rates in `rates` current. `is_wanted`: whether a probe is of use now."""

    def __init__(
        self,
        discovery: Discovery,
        transport: Transport,
        store: Store,
        arena: Arena,
        rates: Rates,
        is_wanted: Callable[[], bool],
    ) -> None:
        self._discovery = discovery
        self._zones = Zones(discovery)
        self._transport = transport
        self._store = store
        self._arena = arena
        self._rates = rates
        self._is_wanted = is_wanted
        self._retry_at: dict[str, float] = {}
        self._link_due_at = -math.inf
        self._link_peers = 0
        """The fewest measured peers since the last probe of this node's link. A further one may raise its rate."""

        self._journal_entries = 0
        self._active_at = -math.inf
        """When the sum of all nodes' journal entries last changed."""
        self._has_put = asyncio.Event()
        self._may_evict = False

    async def run(self) -> None:
        """Probe one peer after the other. Never returns."""
        while True:
            await asyncio.sleep(INTERVAL_S * random.uniform(1, 1.5))  # noqa: S311 - so that agents do not probe in step
            self._note_activity()
            if self._is_idle():
                self._rates.prolong(time.monotonic())

            self._may_evict = self._is_full()
            if self._may_evict and not (await self._wait_for_put() and self._has_room(RATE_SAMPLE_BYTES_MIN)):
                continue
            if time.monotonic() < self._rates.next_probe_at or not self._is_wanted():
                continue

            remote = self._remote_peers()
            self._link_peers = min(self._link_peers, len(remote))
            if self._is_link_due(len(remote)):
                await self._probe_link(remote)
                self._link_peers = len(remote)
                self._link_due_at = max(time.monotonic(), self._rates.next_probe_at) + OLD_S
            elif peer := self._next_peer():
                self._retry_at[peer.name] = time.monotonic() + EMPTY_RETRY_S
                await self._probe(peer)

    def keep_only(self, peers: Container[str]) -> None:
        """Forget all other peers."""
        self._retry_at = {peer: retry_at for peer, retry_at in self._retry_at.items() if peer in peers}

    def on_put(self) -> None:
        """Note that a client has stored chunks."""
        self._active_at = time.monotonic()
        self._has_put.set()

    def _note_activity(self) -> None:
        """Requests on other nodes count too: a router may be avoiding this node because of a wrong rate."""
        entries = sum(member.head.seq for member in self._discovery.members() if member.head)
        if entries != self._journal_entries:
            self._journal_entries = entries
            self._active_at = time.monotonic()

    def _is_idle(self) -> bool:
        return time.monotonic() - self._active_at > IDLE_S

    def _is_full(self) -> bool:
        usable_bytes = self._store.extents.usable_bytes(self._bytes_max())
        return usable_bytes < MEMORY_SHARE_MAX * self._store.capacity_bytes

    def _has_room(self, size_bytes: int) -> bool:
        """Whether this much scratch memory is free, or would evict only cold chunks. A duplicate is not cold: it goes
        first because a peer has just read it."""
        if self._store.extents.fits(size_bytes):
            return True
        if not self._may_evict:
            return False

        order = self._store.order
        order.settle()
        for victim in order.victims():
            if order.idle_s(victim) < HOT_S or order.duplicates.is_duplicate(victim):
                return False
            size_bytes -= victim.size_bytes
            if size_bytes <= 0:
                return True
        return False

    async def _wait_for_put(self) -> bool:
        self._has_put.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PUT_WAIT_S):
                await self._has_put.wait()
        return self._has_put.is_set()

    def _peers(self) -> list[Member]:
        """The peers that may be probed, alone or together."""
        agents = (peer for peer in self._discovery.members()[1:] if peer.role == "agent" and peer.state == "alive")
        return [peer for peer in agents if not self._zones.is_abroad(peer.name)]

    def _next_peer(self) -> Member | None:
        """A peer whose bandwidth is in doubt, the slower the sooner; otherwise the one that has waited longest."""
        now = time.monotonic()
        due = []
        for peer in self._peers():
            retry_at = self._retry_at.get(peer.name, -math.inf)
            if now < retry_at:
                continue

            path = self._path(peer)
            age_s = now - self._rates.confirmed_at(path)
            if age_s > RATE_STALE_S and self._rates.is_doubted(path, now):
                due.append(((0, (self._rates.bytes_per_s(path, now) or 0.0) / age_s), peer))
            elif age_s == math.inf or (age_s > OLD_S and not self._is_idle()):
                due.append(((1, retry_at), peer))

        random.shuffle(due)  # so that agents do not all begin with the same peer
        return min(due, key=itemgetter(0))[1] if due else None

    async def _probe(self, peer: Member) -> None:
        """The fastest read counts: a connection's set-up, a stall and other traffic only make a read slower."""
        path = self._path(peer)
        began_s = time.monotonic()
        expected = self._rates.bytes_per_s(path, began_s) or 0.0
        query = ProbeQuery(RATE_SAMPLE_BYTES_MIN, 0, expected)
        lanes = lane_count()

        rates: list[float] = []
        full_reads = 0
        rtt_s = math.inf
        while full_reads < 2:
            offer = await self._ask(peer, query, self._room_bytes())
            if offer is None:
                return

            rtt_s = min(rtt_s, offer.rtt_s)
            times_s = await self._read([offer._replace(rtt_s=rtt_s)])
            if times_s is None:
                self._retry_at[peer.name] = time.monotonic() + OLD_S
                return

            [took_s] = times_s
            if took_s == math.inf and not rates:
                self._rates.confirm_at_most(path, offer.size_bytes / READ_S_MAX, time.monotonic())
                return
            if took_s == math.inf:
                break

            rates.append(offer.size_bytes / took_s)
            size_bytes = query.size_bytes
            if took_s < LONG_ENOUGH_S and size_bytes < self._bytes_max():
                size_bytes = min(GROWTH * max(size_bytes, offer.size_bytes), self._bytes_max())
            elif query.lanes or lanes == 1:
                full_reads += 1
            query = ProbeQuery(size_bytes, lanes, rates[-1])

        if self._rates.is_link_used_since(began_s):
            return

        rate = max(rates[-2:])
        self._rates.confirm(path, rate, time.monotonic())
        if expected and not expected / RATE_AGREES_FACTOR < rate < expected * RATE_AGREES_FACTOR:
            self._link_peers = 0  # the link's rate rests on those of the paths

    def _remote_peers(self) -> list[tuple[Member, float]]:
        """Up to as many measured peers on other hosts as a fetch reads from, at random, each with its bandwidth."""
        now = time.monotonic()
        peers = []
        for peer in self._peers():
            path = self._path(peer)
            rate = self._rates.bytes_per_s(path, now)
            if rate and path.is_remote and self._rates.confirmed_at(path) > -math.inf:
                peers.append((peer, rate))

        return random.sample(peers, min(len(peers), PLAN_HOLDERS_MAX))

    def _is_link_due(self, peers: int) -> bool:
        """Paths in doubt go first, but only for a while: where loads are refused, some always are."""
        now = time.monotonic()
        has_doubts = any(self._rates.is_doubted(self._path(peer), now) for peer in self._peers())
        due_at = self._link_due_at + (OLD_S if has_doubts else 0.0)
        return peers > 1 and (peers > self._link_peers or (now >= due_at and not self._is_idle()))

    async def _probe_link(self, peers: Sequence[tuple[Member, float]]) -> None:
        """Read from twice as many of these peers each time, until they slow each other down."""
        count = 1
        while count < len(peers):
            count = min(2 * count, len(peers))
            full_below = LINK_FULL_SHARE * sum(alone for _, alone in peers[:count])
            rate = await self._read_together(peers[:count])
            if rate < full_below:  # that may have been a stall
                rate = max(rate, await self._read_together(peers[:count]))

            if not rate:
                return
            if rate < full_below:
                break

        self._rates.confirm_link(rate, time.monotonic())

    async def _read_together(self, peers: Sequence[tuple[Member, float]]) -> float:
        """The bandwidth from these peers at once; 0 if the read fails, or a fetch has got in its way."""
        offers = []
        for peer, rate in peers:
            size_bytes = min(max(int(rate * LONG_ENOUGH_S), RATE_SAMPLE_BYTES_MIN), self._bytes_max())
            offer = await self._ask(peer, ProbeQuery(size_bytes, lane_count(), rate), self._room_bytes() / len(peers))
            if offer is None:
                return 0.0
            offers.append(offer)

        began_s = time.monotonic()
        times_s = await self._read(offers)
        if times_s is None or math.inf in times_s or self._rates.is_link_used_since(began_s):
            return 0.0
        return _joint_rate([offer.size_bytes for offer in offers], times_s, [rate for _, rate in peers])

    def _path(self, peer: Member) -> PeerPath:
        return PeerPath(peer.name, self._transport.backend(peer.address))

    async def _ask(self, peer: Member, query: ProbeQuery, room_bytes: float) -> _Offer | None:
        call = self._transport.call
        began_s = time.monotonic()
        answer = await ask_peer(call, peer.address, query, ProbeAnswer, READ_S_MAX)
        rtt_s = min(time.monotonic() - began_s, peer.rtt_s or math.inf)
        if answer is None or not answer.chunks:
            return None

        ends = itertools.accumulate(size for _, size in answer.chunks)
        fitting = sum(end <= room_bytes for end in ends)
        return _Offer(peer.address, answer.chunks[: max(fitting, 1)], rtt_s)

    def _bytes_max(self) -> int:
        return min(PROBE_BYTES_MAX, int(MEMORY_SHARE_MAX * self._store.capacity_bytes))

    def _room_bytes(self) -> float:
        return max(MEMORY_SHARE_MAX * self._store.capacity_bytes, self._store.extents.free_bytes)

    async def _read(self, offers: Sequence[_Offer]) -> list[float] | None:
        """Read these offers at once. Returns how long the bytes of each took; infinite if its read timed out. None if
        the chunks are too few, there is no room for them, or a read fails."""
        store = self._store
        sizes = [offer.size_bytes for offer in offers]
        if min(sizes) < RATE_SAMPLE_BYTES_MIN / 2 or sum(sizes) > self._room_bytes():
            return None

        store.add_owner(self)
        try:
            wants: list[list[Want]] = [[] for _ in offers]
            for number, offer in enumerate(offers):
                for key, size in offer.chunks:
                    if not self._has_room(size):
                        return None

                    scratch_key = b"probe %d " % number + key  # peers may name the same chunk
                    offset = store.reserve_copy(self, scratch_key, b"", size, evicts_kept=False)
                    if offset < 0:
                        return None
                    wants[number].append(Want(key, self._arena.view(offset, size)))
            return await self._timed_together(offers, wants)
        finally:
            store.drop_owner(self)

    async def _timed_together(self, offers: Sequence[_Offer], wants: Sequence[Sequence[Want]]) -> list[float] | None:
        began_s = time.monotonic()
        longest_rtt_s = max(offer.rtt_s for offer in offers)
        async with asyncio.TaskGroup() as group:  # it ends only when nothing writes to the scratch memory any more
            reads = [
                group.create_task(self._timed(offer, wanted, longest_rtt_s - offer.rtt_s))
                for offer, wanted in zip(offers, wants, strict=True)
            ]

        pause_s = (time.monotonic() - began_s) / PROBE_SHARE_MAX
        self._rates.next_probe_at = max(self._rates.next_probe_at, began_s) + pause_s

        times_s = [took_s for read in reads if (took_s := read.result())]
        return times_s if len(times_s) == len(offers) else None

    async def _timed(self, offer: _Offer, wants: Sequence[Want], delay_s: float) -> float | None:
        """The time of a read without its round trip. After `delay_s`, its bytes arrive with those of farther peers."""
        await asyncio.sleep(delay_s)

        began_s = time.monotonic()
        reading = self._transport.read(offer.address, wants, deadline_s=READ_S_MAX)
        try:
            outcomes = [landing.outcome async for landings in reading for landing in landings]
            took_s = time.monotonic() - began_s
        finally:
            await reading.close()

        if len(outcomes) < len(wants) and took_s >= READ_S_MAX - READ_GRACE_S:
            return math.inf
        if outcomes.count(Outcome.LANDED) < len(wants):
            return None
        return took_s - min(offer.rtt_s, RTT_SHARE_MAX * took_s)


def _joint_rate(sizes: Sequence[int], times_s: Sequence[float], rates: Sequence[float]) -> float:
    """The highest total bandwidth that simultaneous reads must have had. `rates`: that of each alone.

    The link is no longer full once some reads have ended, and chunks are seen only when they are whole. But when one
    read ends, each other one lacks at most what its own rate brings in its remaining time.
    """
    best = 0.0
    for end_s in times_s:
        arrived_bytes = 0.0
        for size_bytes, took_s, rate in zip(sizes, times_s, rates, strict=True):
            later_bytes = rate * max(took_s - end_s, 0.0)
            arrived_bytes += max(size_bytes - later_bytes, 0.0)
        best = max(best, arrived_bytes / end_s)
    return best
