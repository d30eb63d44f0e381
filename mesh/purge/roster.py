"""Which agents a purge must reach: the members, and offline agents that may have chunks on their disks.

Membership forgets a node after a day, and a new node never hears of one that left before its start. So each agent saves
the agents it has seen with disks, and merges its peers' rosters at startup. An entry stays until known to be gone.
Only a renamed agent can tell from its disks that its former name is gone, so it announces that to its peers.

Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from dataclasses import dataclass, field
from typing import Final

from kvmesh.discovery import Discovery, Member
from kvmesh.protocol.queries import DISKS_META, LABELS_FEATURE, Call, KnownAgent, RosterAnswer, RosterQuery, ask_peer
from kvmesh.provenance.known_agents import KnownAgents

log = logging.getLogger(__name__)

NOTE_INTERVAL_S: Final = 1.0
ANSWER_S: Final = 2.0
ASKED_PEERS: Final = 3
"""How many peers' rosters to merge at startup. More than one, because a peer may itself have just started."""
QUICK_TRIES: Final = 10
SLOW_RETRY_S: Final = 30.0
"""After `QUICK_TRIES` failures in a row, a peer is logged, and retried at this interval while it is alive."""


@dataclass(slots=True)
class _Peer:
    """The state of the exchanges with one live agent, for one epoch."""

    member: Member
    announced: set[KnownAgent] = field(default_factory=set)
    """The set of permanently gone agents that was last announced to this peer and acknowledged."""
    failures: int = 0
    retry_at: float = 0.0


class Roster:
    """Keeps the `KnownAgents` of one agent up to date, and reports them."""

    def __init__(self, discovery: Discovery, call: Call, known: KnownAgents) -> None:
        self._discovery = discovery
        self._call = call
        self._known = known
        self._live: dict[tuple[str, int], _Peer] = {}
        """The live peers, by name and epoch."""

    def answer(self, query: RosterQuery) -> RosterAnswer:
        """Report the roster to a purge or a starting peer, after recording the agents that the query lists as gone."""
        for agent in query.gone:
            self._known.add(agent)

        members = self._note_members()
        saved = self._known.by_name
        others = [member for member in members if member.name not in saved]

        gap = self._discovery.view_gap
        is_open = gap is not None and not gap.is_closed_by({name for name, agent in saved.items() if agent.is_gone})
        return RosterAnswer(list(saved.values()), others, is_open, gap)

    async def run(self) -> None:
        """Keep the roster up to date. Never returns."""
        has_learnt = False
        while True:
            self._note_members()
            if has_learnt or self._peers():
                has_learnt = has_learnt or await self._learn()
                await self._announce()
                await asyncio.sleep(NOTE_INTERVAL_S)
            else:
                await self._discovery.wait_for(lambda: bool(self._peers()), timeout_s=NOTE_INTERVAL_S)

    def _peers(self) -> list[_Peer]:
        """The live agents that keep a roster. The state of all others is dropped."""
        before = self._live
        self._live = {}
        for member in self._discovery.members()[1:]:
            if member.role == "agent" and member.state == "alive" and member.has_feature(LABELS_FEATURE):
                peer = before.get((member.name, member.epoch)) or _Peer(member)
                peer.member = member  # its address may have changed
                self._live[member.name, member.epoch] = peer
        return list(self._live.values())

    async def _ask(self, peer: _Peer, gone: list[KnownAgent]) -> RosterAnswer | None:
        """Tell the peer which agents are `gone`, and return its roster. None on failure, or during retry backoff."""
        if time.monotonic() < peer.retry_at:
            return None

        name = peer.member.name
        address = peer.member.address
        answer = await ask_peer(self._call, address, RosterQuery(name, gone), RosterAnswer, ANSWER_S)
        # An agent lists at least itself. An empty answer is from another node that has taken over the address.
        if answer is not None and (answer.agents or answer.members):
            peer.failures = 0
            return answer

        peer.failures += 1
        if peer.failures >= QUICK_TRIES:
            peer.retry_at = time.monotonic() + SLOW_RETRY_S
        if peer.failures == QUICK_TRIES:
            log.warning(
                "cannot exchange the list of nodes that purges must reach with agent %r: "
                "check that its mesh port %s is reachable; retrying every %g s",
                name,
                address,
                SLOW_RETRY_S,
            )
        return None

    async def _learn(self) -> bool:
        """Merge the rosters of a few peers. Returns whether any has responded."""
        peers = self._peers()
        random.shuffle(peers)
        peers.sort(key=lambda peer: (peer.retry_at, peer.failures))
        asked = (self._ask(peer, []) for peer in peers[:ASKED_PEERS])
        answers = [answer for answer in await asyncio.gather(*asked) if answer is not None]

        for agent in (agent for answer in answers for agent in answer.agents):
            self._known.add(agent)
            saved = self._known.by_name.get(agent.name)
            if saved and saved.is_gone and saved.supersedes(agent):
                self._known.unannounced.add(saved)  # the peer missed it: we stopped before announcing it
        return bool(answers)

    async def _announce(self) -> None:
        """Tell each live peer which agents are gone for good. Nodes that start later learn it from those peers."""
        gone = set(self._known.unannounced)
        if not gone:
            return

        async def tell(peer: _Peer) -> bool:
            if peer.announced != gone and await self._ask(peer, list(gone)) is not None:
                peer.announced = gone
            return peer.announced == gone

        peers = self._peers()
        if peers and all(await asyncio.gather(*map(tell, peers))):
            self._known.unannounced -= gone

    def _note_members(self) -> list[KnownAgent]:
        """Save the members that have disks, or are saved already. Returns all members that are agents."""
        agents = []
        for member in self._discovery.members():
            if member.role != "agent":
                continue
            agent = KnownAgent.of_member(member.name, member.epoch, member.state, member.meta)
            agents.append(agent)
            if member.meta.get(DISKS_META, "0") != "0" or agent.name in self._known.by_name:
                self._known.add(agent)
        return agents
