"""The peers of one drain: which of them take chunks, how much room each has, and which is best for a batch.

Free space comes first, that of persistent disks before memory and ephemeral disks. If no peer has any, the peer with
the coldest chunks evicts them. Other hosts may be draining to the same peers, so what a peer has reported may be stale.
Each offer therefore says how cold a chunk must be for the peer to evict it.

A *silent* peer is a live member that has not responded. It is probed again, and may have room. So for a while no other
peer evicts anything. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from kvmesh.discovery import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.protocol.queries import (
    DRAIN_FEATURE,
    ROOM_FEATURE,
    SECONDS_MAX,
    AdoptQuery,
    BoundedAdoptAnswer,
    BoundedAdoptQuery,
    Call,
    ask_peer,
)
from kvmesh.transport.throttle import Throttle

PROBE_S: Final = 1.0
PROBE_PAUSE_S: Final = 0.25
COLDEST_SHARE: Final = 0.8
"""A peer may evict chunks that have been idle for this share of the time of the coldest on any peer. An exact order
would scatter each conversation over the peers."""
FAILED_FETCHES_MAX: Final = 3
"""A peer whose fetches fail this often in a row counts as silent."""
WARNING_INTERVAL_S: Final = 60.0

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class Peer:
    """A peer that takes chunks. See `BoundedAdoptAnswer`."""

    member: Member
    free_bytes: int = 0
    coldest_idle_s: float = 0.0
    is_persistent: bool = False
    full_from_s: float = math.inf
    """The peer has no room for chunks that have been idle this long or longer."""
    failed_fetches: int = 0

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
    at_bound: set[str] = field(default_factory=set)

    def note(self, name: str, answer: BoundedAdoptAnswer) -> None:
        """Record a peer's response."""
        if answer.chunks:
            self.at_bound.clear()

        if answer.is_at_bound and name not in self.at_bound:
            self.at_bound.add(name)
        elif answer.is_full or not answer.chunks:
            self.excluded.add(name)
            if answer.has_failed:
                self.failed.add(name)


class DrainPeers:
    """The other agents for which `is_target` holds. `facts`: provenance records that each probe carries."""

    def __init__(
        self, discovery: Discovery, call: Call, facts: list[bytes], is_target: Callable[[Member], bool]
    ) -> None:
        self.willing: dict[str, Peer] = {}
        self.silent: set[str] = set()
        self.stopping: set[str] = set()
        self.old: set[str] = set()
        """Peers too old to accept drained chunks. Chunks that they already hold do not count as lost."""
        self.changed = asyncio.Event()
        """Set when a peer begins to take chunks, falls silent, or is given up."""
        self.patience_s = 0.0
        """How long a failed peer keeps the others from evicting, from the drain's first failure on."""

        self._failed_at = math.inf
        self._warnings = Throttle(WARNING_INTERVAL_S)
        self._lost: set[str] = set()
        self._discovery = discovery
        self._call = call
        self._probe = AdoptQuery(discovery.identity.name, facts)
        self._is_target = is_target

    def is_patient(self) -> bool:
        """Whether a peer that has failed is still worth waiting for. The first call starts `patience_s`."""
        self._failed_at = min(self._failed_at, time.monotonic())
        return time.monotonic() < self._failed_at + self.patience_s

    def take_lost(self) -> set[str]:
        """The peers that have failed since the last call. One that has left in order has handed its chunks on."""
        lost = {name for name in self._lost if not (member := self._discovery.member(name)) or member.state != "left"}
        self._lost = set()
        return lost

    async def keep_probing(self) -> None:
        """Look for peers that return or join. Never returns."""
        while True:
            await asyncio.sleep(PROBE_PAUSE_S)
            await self.probe()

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
        agents = (member for member in self._discovery.members() if member.role == "agent" and self._is_target(member))
        live = [agent for agent in agents if agent.state in ("alive", "suspect") and agent.name != self._probe.node]
        self.old = {agent.name for agent in live if not agent.has_feature(DRAIN_FEATURE)}
        if gone := self.silent - {agent.name for agent in live}:
            self.silent -= gone
            self.changed.set()

        async def probe(peer: Peer) -> bool:
            if await self.ask(peer, self._probe, min(within_s, PROBE_S)) is None:
                return False

            self.willing[peer.name] = peer
            self.silent.discard(peer.name)
            self.changed.set()
            return True

        settled = {*self.willing, *self.stopping, *self.old}
        return any(await asyncio.gather(*(probe(Peer(agent)) for agent in live if agent.name not in settled)))

    async def ask(
        self, peer: Peer, query: AdoptQuery, within_s: float, evicts_idle_s: float = 0.0
    ) -> BoundedAdoptAnswer | None:
        """Send an offer, and record the peer's room. None if the peer is stopping, or does not respond."""
        if peer.member.has_feature(ROOM_FEATURE):
            query = BoundedAdoptQuery(**msgspec.structs.asdict(query), evicts_idle_s=evicts_idle_s)

        answer = await ask_peer(self._call, peer.member.address, query, BoundedAdoptAnswer, within_s)
        if answer is None:
            self.lose(peer.name)
            return None
        if answer.is_stopping:
            self.willing.pop(peer.name, None)
            self.silent.discard(peer.name)
            self.stopping.add(peer.name)
            self.changed.set()
            return None

        peer.free_bytes = answer.free_bytes
        peer.coldest_idle_s = answer.coldest_idle_s
        peer.is_persistent = answer.is_persistent
        if answer.is_full and answer.chunks < len(query.chunks):
            peer.full_from_s = min(peer.full_from_s, query.chunks[answer.chunks].idle_s)

        peer.failed_fetches = peer.failed_fetches + 1 if answer.has_failed and not answer.chunks else 0
        if peer.failed_fetches >= FAILED_FETCHES_MAX:
            self._suspend(peer.name, "cannot fetch or store chunks")
        return answer

    def lose(self, name: str) -> None:
        """Record that a peer does not respond, so that it may have lost what it has taken."""
        if name in self.willing:
            self._lost.add(name)
        self._suspend(name, "does not respond")

    def choose(
        self, size_bytes: int, idle_s: float, home: str, tries: Tries, *, may_evict: bool
    ) -> tuple[Peer | None, float]:
        """The best peer for a chunk, and the `evicts_idle_s` of its offer.

        `home`: the peer with the preceding chunks of the same conversation. The branches of a shared prefix have none,
        so they spread out.
        """
        open_peers = (peer for name, peer in self.willing.items() if name not in tries.excluded)
        peers = [peer for peer in open_peers if idle_s < peer.full_from_s]

        with_room = [peer for peer in peers if peer.free_bytes >= size_bytes and peer.name not in tries.at_bound]
        if with_room:
            best = max(with_room, key=lambda peer: (peer.is_persistent, peer.name == home, peer.free_bytes))
            return best, SECONDS_MAX
        if not (peers and may_evict):
            return None, 0.0

        cold_s = COLDEST_SHARE * max(peer.coldest_idle_s for peer in peers)
        cold = (peer for peer in peers if peer.coldest_idle_s >= cold_s)
        best = max(cold, key=lambda peer: (peer.is_persistent, peer.name == home, peer.coldest_idle_s))

        # A peer that has met a bound just now may need several victims for one chunk. Its coldest is still the best.
        others = [] if best.name in tries.at_bound else [peer for peer in peers if peer is not best]
        return best, COLDEST_SHARE * max((peer.coldest_idle_s for peer in others), default=0.0)

    def _suspend(self, name: str, why: str) -> None:
        """Make no offers to a peer until it responds to a probe."""
        if self.willing.pop(name, None) is not None:
            self.changed.set()
        if name in self.stopping:
            return

        self.silent.add(name)
        if self._warnings.is_due(name, time.monotonic()):
            log.warning("the peer %s %s; it is tried again while it is alive", name, why)
