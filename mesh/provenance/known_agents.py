"""The saved roster of a node: the agents that may come back with chunks on their disks, so a purge must reach them.

`kvmesh.purge.roster` keeps it up to date, and `kvmesh.provenance.facts` saves an agent's. Runs on the event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvmesh.protocol.queries import KnownAgent

AGENTS_MAX: Final = 4096
"""Beyond this, the oldest agents that are gone for good are dropped. The others never are: they may have chunks."""


class KnownAgents:
    """The newest record of each agent. `on_change` is called with each new record, to persist it."""

    def __init__(self, on_change: Callable[[KnownAgent], None] = lambda _: None) -> None:
        self.by_name: dict[str, KnownAgent] = {}
        self.unannounced: set[KnownAgent] = set()
        """This node's former names, which peers may not yet know to be gone. `Roster` announces them."""
        self._on_change = on_change

    def add(self, agent: KnownAgent) -> None:
        """Remember an agent, unless a newer record of it is known."""
        if not agent.supersedes(self.by_name.get(agent.name)):
            return

        self.by_name[agent.name] = agent
        self._on_change(agent)

        if len(self.by_name) > AGENTS_MAX:
            oldest = min(self.by_name.values(), key=lambda known: (not known.is_gone, known.epoch))
            if oldest.is_gone:
                del self.by_name[oldest.name]

    def add_former_name(self, name: str, epoch: int) -> None:
        """Record that this node was renamed, so the agent `name` is gone."""
        former = KnownAgent(name, epoch, has_disks=False, is_gone=True)
        self.add(former)
        self.unannounced.add(former)
