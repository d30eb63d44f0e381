"""The saved roster of a node: the agents that may come back with chunks on their disks, so a purge must reach them.

`kvmesh.purge.roster` keeps it up to date, and `kvmesh.provenance.facts` saves an agent's. Runs on the event loop.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container
from typing import Final

from kvmesh import limits_reached
from kvmesh.protocol.queries import KnownAgent
from kvmesh.provenance.ephemeral_hosts import EphemeralFact, EphemeralHosts

AGENTS_MAX: Final = 4096
"""The most agents to remember as gone for good. The others are never dropped: they may have chunks."""

log = logging.getLogger(__name__)


class KnownAgents:
    """The newest record of each agent. `on_change` is called with each new record, to persist it."""

    def __init__(self, on_change: Callable[[KnownAgent | EphemeralFact], None] = lambda _: None) -> None:
        self.by_name: dict[str, KnownAgent] = {}
        self.not_gone: dict[str, KnownAgent] = {}
        self.unannounced: set[KnownAgent] = set()
        """What only this node knows from its disks: its former names, and slots' agents. `Roster` announces them."""
        self.ephemeral = EphemeralHosts(self.by_name, on_change)
        self._on_change = on_change
        self._trimmed_epoch = 0

    def add(self, agent: KnownAgent) -> None:
        """Remember an agent, unless a newer record of it is known."""
        known = self.by_name.get(agent.name)
        was_trimmed = known is None and agent.is_gone and agent.has_disks and 0 < agent.epoch <= self._trimmed_epoch
        if was_trimmed or not agent.supersedes(known):
            return

        self.by_name[agent.name] = self.not_gone[agent.name] = agent
        if agent.is_gone:
            del self.not_gone[agent.name]
        self._on_change(agent)

        if len(self.not_gone) > AGENTS_MAX and not agent.is_gone:
            limits_reached.reached("roster", AGENTS_MAX, log)

    def trim(self, members: Container[str]) -> None:
        """Drop the oldest agents that are gone, beyond `AGENTS_MAX`. One of `members` would be recorded anew."""
        excess = len(self.by_name) - len(self.not_gone) - AGENTS_MAX
        if excess <= 0:
            return

        gone = [agent for agent in self.by_name.values() if agent.is_gone and agent.name not in members]
        for agent in sorted(gone, key=lambda agent: agent.epoch)[:excess]:
            del self.by_name[agent.name]
            self._trimmed_epoch = max(self._trimmed_epoch, agent.epoch)

    def current_name(self, name: str) -> str:
        """The name of the agent that has the disks of `name`, after all known renames."""
        former_names = set()
        while name not in former_names and (agent := self.by_name.get(name)) and agent.renamed_to:
            former_names.add(name)
            name = agent.renamed_to
        return name

    def add_former_name(self, name: str, epoch: int, new_name: str) -> None:
        """Record that the agent `name` is gone, since another has opened all its disks."""
        self.announce(KnownAgent(name, epoch, has_disks=False, is_gone=True, renamed_to=new_name))

    def announce(self, agent: KnownAgent) -> None:
        """Remember an agent, and have the peers told of it."""
        self.add(agent)
        self.unannounced.add(agent)
