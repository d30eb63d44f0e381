"""What a node remembers of agents for a limited time, across its own restarts.

    a sighting         An agent without disks counts for a day after it was last seen: it may run behind a network
                       fault. That it has left in order is kept for longer, to overrule other nodes' sightings.
    an awaited agent   It was alive when this node stopped, and counts until it has had the time to find this node.

This module reads no clock and does no I/O. Times are on the wall clock, because they outlive the process.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from kvmesh.discovery import view
from kvmesh.discovery.limits import FAILED_FORGOTTEN_S
from kvmesh.protocol.queries import KnownAgent

KEPT_S: Final = 2 * FAILED_FORGOTTEN_S
"""Longer than a sighting counts, so that a member list that still has the agent does not start its day again."""


class Sighting(msgspec.Struct, frozen=True):
    """The newest record of an agent without disks, and when this node or a peer last saw that agent."""

    agent: KnownAgent
    seen_at: float


class Sightings:
    """The latest sighting of each agent without disks."""

    def __init__(self) -> None:
        self.by_name: dict[str, Sighting] = {}

    def add(self, agent: KnownAgent, seen_at: float) -> None:
        """Record that the agent was seen, unless a later sighting is known."""
        known = self.by_name.get(agent.name)
        if known is None or agent.supersedes(known.agent) or (agent == known.agent and seen_at > known.seen_at):
            self.by_name[agent.name] = Sighting(agent, seen_at)

    def add_undated(self, agent: KnownAgent, now: float) -> None:
        """Record an agent that was seen at an unknown time. Its day starts when this node first hears of it."""
        known = self.by_name.get(agent.name)
        if known is None or agent.supersedes(known.agent):
            self.by_name[agent.name] = Sighting(agent, now)

    def current(self, now: float) -> list[KnownAgent]:
        """The agents that were seen within a day, and those that have left in order."""
        return [
            sighting.agent
            for sighting in self.by_name.values()
            if sighting.agent.is_gone or now - sighting.seen_at < FAILED_FORGOTTEN_S
        ]

    def expire(self, now: float) -> None:
        """Drop the sightings that are older than `KEPT_S`."""
        self.by_name = {name: sighting for name, sighting in self.by_name.items() if now - sighting.seen_at < KEPT_S}


class AwaitedAgents:
    """The agents that were alive when this node stopped, and that it has not met since its start at `now`."""

    def __init__(self, agents: Iterable[KnownAgent], now: float) -> None:
        self._by_name = {agent.name: agent for agent in agents}
        self._until = now + view.FORMER_PEERS_WAIT_S

    def discard(self, name: str, epoch: int) -> None:
        """Stop waiting for a node that is a member or is gone, unless that is true only of an earlier start."""
        awaited = self._by_name.get(name)
        if awaited is not None and epoch >= awaited.epoch:
            del self._by_name[name]

    def current(self, now: float) -> list[KnownAgent]:
        """The agents that this node still waits for."""
        if now >= self._until:
            self._by_name.clear()
        return list(self._by_name.values())
