"""The peers of one drain: which of them take chunks, how much room each has, and which is best for a batch.

Free memory comes first, since it takes chunks as fast as the link. Free disk space follows, persistent before
ephemeral. If no peer has any, the peer with the coldest chunks evicts them. Other hosts may be draining to the same
peers, so what a peer has reported may be stale. Each offer therefore says which `Room` the peer may use.

Peers in other zones get only what has no place in this one, and no conversation is split between two zones.

A *silent* peer is a live member that has not responded. It is probed again. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from kvmesh.base.throttle import Throttle
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.node.zones import Zones, are_apart
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.migration import SECONDS_MAX, AdoptAnswer, AdoptQuery

PROBE_S: Final = 1.0
PROBE_PAUSE_S: Final = 0.25
COLDEST_SHARE: Final = 0.8
"""A peer may evict chunks that have been idle for this share of the time of the coldest on any peer. An exact order
would scatter each conversation over the peers."""
FAILED_FETCHES_MAX: Final = 3
AVOIDED_S: Final = 5.0
"""A peer whose fetches have failed `FAILED_FETCHES_MAX` times in a row is the last choice for so long."""
HUNG_S: Final = 4.0
"""An offer may rightly take long. It is given up once its peer has left a probe unanswered for this long."""
WARNING_INTERVAL_S: Final = 60.0

log = logging.getLogger(__name__)


class Room(NamedTuple):
    """What a peer may use for an offer. See `AdoptQuery`."""

    evicts_idle_s: float
    is_memory_only: bool = False


FREE_MEMORY: Final = Room(SECONDS_MAX, is_memory_only=True)
FREE_ROOM: Final = Room(SECONDS_MAX)
ANY_ROOM: Final = Room(0.0)


@dataclass(slots=True, eq=False)
class Peer:
    """A peer that takes chunks. See `AdoptAnswer`."""

    member: Member
    free_bytes: int = 0
    free_memory_bytes: int = 0
    coldest_idle_s: float = 0.0
    is_persistent: bool = False
    full_from_s: float = math.inf
    """The peer has no room for chunks that have been idle this long or longer."""
    failed_fetches: int = 0
    avoided_until: float = -math.inf

    @property
    def name(self) -> str:
        """The peer's node name."""
        return self.member.name


@dataclass(slots=True)
class Tries:
    """The names of the peers that did not take the rest of one batch, by their reason."""

    excluded: set[str] = field(default_factory=set)
    """They have declined or failed, and get no further offer of it."""
    failed: set[str] = field(default_factory=set)
    without_memory: set[str] = field(default_factory=set)
    at_bound: set[str] = field(default_factory=set)

    def note(self, name: str, answer: AdoptAnswer, room: Room) -> None:
        """Record a peer's response."""
        if answer.chunks:
            self.at_bound.clear()

        if answer.is_at_bound and room.is_memory_only:
            self.without_memory.add(name)
        elif answer.is_at_bound and name not in self.at_bound:
            self.at_bound.add(name)
        elif answer.is_full or not answer.chunks:
            self.excluded.add(name)
            if answer.has_failed:
                self.failed.add(name)


class DrainPeers:
    """The other agents for which `is_target` holds. `facts`: provenance records that each probe carries.

    `on_found()`: a peer begins to take chunks. `on_lost(name)`: a peer may have lost what it has taken.
    """

    def __init__(
        self,
        discovery: Discovery,
        call: Call,
        facts: list[bytes],
        is_target: Callable[[Member], bool],
        on_found: Callable[[], None],
        on_lost: Callable[[str], None],
    ) -> None:
        self.willing: dict[str, Peer] = {}
        self.silent: set[str] = set()
        self.stopping: set[str] = set()

        self._warnings = Throttle(WARNING_INTERVAL_S)
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._on_found = on_found
        self._on_lost = on_lost
        self._discovery = discovery
        self._zones = Zones(discovery)
        self._call = call
        self._probe = AdoptQuery(discovery.identity.name, facts)
        self._is_target = is_target

    async def keep_probing(self) -> None:
        """Look for peers that return or join. Never returns. It must run while offers are made."""
        try:
            while True:
                await asyncio.sleep(PROBE_PAUSE_S)
                await self.probe()
        finally:
            for watching in self._watches.values():
                watching.cancel()
            self._watches.clear()

    async def find(self, within_s: float) -> bool:
        """Probe until a peer takes chunks. False if none is left that might, or after `within_s`."""
        deadline = time.monotonic() + within_s
        while not await self.probe(deadline - time.monotonic()):
            if not self.silent or time.monotonic() + 2 * PROBE_PAUSE_S >= deadline:
                return False
            await asyncio.sleep(PROBE_PAUSE_S)
        return True

    async def probe(self, within_s: float = PROBE_S) -> bool:
        """Probe the live agents that are not known to take chunks. Returns whether one of them does."""
        members = (member for member in self._discovery.members() if member.has_own_protocol)
        agents = (member for member in members if member.role == "agent" and self._is_target(member))
        live = [agent for agent in agents if agent.state in ("alive", "suspect") and agent.name != self._probe.node]
        self.silent &= {agent.name for agent in live}

        async def probe(peer: Peer) -> bool:
            if await self.ask(peer, self._probe, min(within_s, PROBE_S)) is None:
                return False

            self.willing[peer.name] = peer
            self.silent.discard(peer.name)
            self._on_found()
            return True

        settled = {*self.willing, *self.stopping}
        return any(await asyncio.gather(*(probe(Peer(agent)) for agent in live if agent.name not in settled)))

    async def offer(self, peer: Peer, query: AdoptQuery, within_s: float, room: Room) -> AdoptAnswer | None:
        """Like `ask`, but it ends early if the peer hangs. The peer stays watched afterwards."""
        watching = self._watches.get(peer.name)
        if watching is None or watching.done():
            watching = self._watches[peer.name] = asyncio.create_task(self._watch(peer))

        asking = asyncio.create_task(self.ask(peer, query, within_s, room))
        try:
            await asyncio.wait([asking, watching], return_when=asyncio.FIRST_COMPLETED)
            return asking.result() if asking.done() else None
        finally:
            asking.cancel()

    async def ask(self, peer: Peer, query: AdoptQuery, within_s: float, room: Room = ANY_ROOM) -> AdoptAnswer | None:
        """Send an offer, and record the peer's room. None if the peer is stopping, or does not respond."""
        query = msgspec.structs.replace(query, **room._asdict())
        ends_at = time.monotonic() + query.within_s
        answer = await ask_peer(self._call, peer.member.address, query, AdoptAnswer, within_s)
        if answer is None:
            self.lose(peer.name)
            return None
        if answer.is_stopping:
            self._note_stopping(peer.name)
            return None

        peer.free_bytes = answer.free_bytes
        peer.free_memory_bytes = answer.free_memory_bytes
        peer.coldest_idle_s = answer.coldest_idle_s
        peer.is_persistent = answer.is_persistent
        if answer.is_full and answer.chunks < len(query.chunks):
            peer.full_from_s = min(peer.full_from_s, query.chunks[answer.chunks].idle_s)

        # The offers that the drain's deadline cuts off say nothing about the peer.
        has_failed = answer.has_failed and not answer.chunks and time.monotonic() < ends_at
        peer.failed_fetches = peer.failed_fetches + 1 if has_failed else 0
        if peer.failed_fetches >= FAILED_FETCHES_MAX:
            peer.avoided_until = time.monotonic() + AVOIDED_S
            self._warn(peer.name, "cannot fetch or store chunks")
        return answer

    def lose(self, name: str) -> None:
        """Record that a peer does not respond, so that it may have lost what it has taken."""
        self.willing.pop(name, None)
        member = self._discovery.member(name)
        if name in self.stopping or (member is not None and member.state == "left"):
            return  # it has handed its chunks on

        self.silent.add(name)
        self._warn(name, "does not respond")
        self._on_lost(name)

    def choose(
        self, size_bytes: int, idle_s: float, home: str, tries: Tries, *, may_evict: bool
    ) -> tuple[Peer | None, Room]:
        """The best peer for a chunk, and the room that it may use there.

        `home`: the peer with the preceding chunks of the same conversation. The branches of a shared prefix have none,
        so they spread out.
        """
        open_peers = (peer for name, peer in self.willing.items() if name not in tries.excluded)
        peers = [peer for peer in open_peers if idle_s < peer.full_from_s]

        home_zone = self._zones.of(home) if home else ""
        peers = [peer for peer in peers if not are_apart(home_zone, self._zones.of(peer.name))]
        near = [peer for peer in peers if not self._zones.is_abroad(peer.name)]

        best, room = self._choose_among(near, size_bytes, home, tries, may_evict=may_evict)
        if best is None and len(near) < len(peers):
            return self._choose_among(peers, size_bytes, home, tries, may_evict=may_evict)
        return best, room

    def _choose_among(
        self, peers: list[Peer], size_bytes: int, home: str, tries: Tries, *, may_evict: bool
    ) -> tuple[Peer | None, Room]:
        peers = [peer for peer in peers if peer.avoided_until <= time.monotonic()] or peers

        untried = (peer for peer in peers if peer.name not in tries.without_memory)
        if with_memory := [peer for peer in untried if peer.free_memory_bytes >= size_bytes]:
            best = max(with_memory, key=lambda peer: (peer.is_persistent, peer.name == home, peer.free_memory_bytes))
            return best, FREE_MEMORY

        with_room = [peer for peer in peers if peer.free_bytes >= size_bytes and peer.name not in tries.at_bound]
        if with_room:
            best = max(with_room, key=lambda peer: (peer.is_persistent, peer.name == home, peer.free_bytes))
            return best, FREE_ROOM
        if not (peers and may_evict):
            return None, FREE_ROOM

        cold_s = COLDEST_SHARE * max(peer.coldest_idle_s for peer in peers)
        cold = (peer for peer in peers if peer.coldest_idle_s >= cold_s)
        best = max(cold, key=lambda peer: (peer.is_persistent, peer.name == home, peer.coldest_idle_s))

        # A peer that has met a bound just now may need several victims for one chunk. Its coldest is still the best.
        others = [] if best.name in tries.at_bound else [peer for peer in peers if peer is not best]
        return best, Room(COLDEST_SHARE * max((peer.coldest_idle_s for peer in others), default=0.0))

    async def _watch(self, peer: Peer) -> None:
        """Returns when a peer hangs, or has gone."""
        while True:
            await asyncio.sleep(PROBE_S)
            answer = await ask_peer(self._call, peer.member.address, self._probe, AdoptAnswer, HUNG_S)
            if answer is None:
                self.lose(peer.name)
                return
            if answer.is_stopping:
                self._note_stopping(peer.name)

    def _note_stopping(self, name: str) -> None:
        self.willing.pop(name, None)
        self.silent.discard(name)
        self.stopping.add(name)

    def _warn(self, name: str, why: str) -> None:
        if self._warnings.is_due(name, time.monotonic()):
            log.warning("the peer %s %s; it is tried again while it is alive", name, why)
