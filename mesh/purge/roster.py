"""Which agents a purge must reach: the members, and those that are away with chunks on their disks.

Membership forgets a node after a day, and a new node never hears of one that left before its start. So each agent saves
the agents it has seen with disks, and merges its peers' rosters at startup. An entry stays until known to be gone.
Only a renamed agent can tell from its disks that its former name is gone, so it announces that to its peers.

Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import random
from typing import Final

from kvmesh.discovery import Discovery
from kvmesh.protocol.queries import DISKS_META, LABELS_FEATURE, Call, KnownAgent, RosterAnswer, RosterQuery, ask_peer
from kvmesh.provenance.facts import Provenance

NOTE_INTERVAL_S: Final = 1.0
ANSWER_S: Final = 2.0
ASKED_PEERS: Final = 3
"""Peers whose rosters are read at startup. Several, since one may have just started, too."""


class Roster:
    """The agents that one agent knows of."""

    def __init__(self, discovery: Discovery, call: Call, facts: Provenance) -> None:
        self._discovery, self._call, self._facts = discovery, call, facts
        self._confirmed: dict[str, set[KnownAgent]] = {}
        """By peer: what it has received of the current announcement."""

    def answer(self, query: RosterQuery) -> RosterAnswer:
        """Report the roster to a purge or a starting peer, after recording the agents that the query lists as gone."""
        for agent in query.gone:
            self._facts.knows(agent)
        members = self._note_members()
        saved = self._facts.agents
        others = [one for one in members if one.name not in saved]
        return RosterAnswer(list(saved.values()), others, self._discovery.is_joining)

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

    def _peers(self) -> list[tuple[str, str]]:
        others = [one for one in self._discovery.members()[1:] if one.role == "agent" and one.state == "alive"]
        return [(one.name, one.address) for one in others if one.has_feature(LABELS_FEATURE)]

    async def _learn(self) -> bool:
        peers = random.sample(peers := self._peers(), min(len(peers), ASKED_PEERS))
        asked = (ask_peer(self._call, address, RosterQuery(name), RosterAnswer, ANSWER_S) for name, address in peers)
        answers = [answer for answer in await asyncio.gather(*asked) if answer is not None]
        for agent in (agent for answer in answers for agent in answer.agents):
            self._facts.knows(agent)
            if (own := self._facts.agents.get(agent.name)) and own.is_gone and own.supersedes(agent):
                self._facts.unannounced.add(own)  # this agent stopped before it could announce it
        return bool(answers)

    async def _announce(self) -> None:
        """Tell each live peer of the agents that are gone. Peers that start later read it from those."""
        gone = set(self._facts.unannounced)

        async def tell(name: str, address: str) -> bool:
            if self._confirmed.get(name) != gone:
                if await ask_peer(self._call, address, RosterQuery(name, list(gone)), RosterAnswer, ANSWER_S) is None:
                    return False
                self._confirmed[name] = gone
            return True

        if gone and (peers := self._peers()) and all(await asyncio.gather(*(tell(*peer) for peer in peers))):
            self._facts.unannounced -= gone
            self._confirmed.clear()

    def _note_members(self) -> list[KnownAgent]:
        found = []
        for member in self._discovery.members():
            if member.role == "agent":
                found.append(agent := KnownAgent.of_member(member.name, member.epoch, member.state, member.meta))
                if member.meta.get(DISKS_META, "0") != "0" or agent.name in self._facts.agents:
                    self._facts.knows(agent)
        return found
