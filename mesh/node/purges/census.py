"""Which disks and memories a purge has not reached, as far as any live node knows. No I/O.

This decides only what the purge reports. Whoever it misses applies the tombstone on return, like those that it names.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from kvmesh.base.errors import CallerError
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.gossip.meta import ROLES
from kvmesh.discovery.membership import Member
from kvmesh.discovery.view import ViewGap
from kvmesh.node.purges.log import PurgeLog
from kvmesh.protocol.queries.purge_log import Custody
from kvmesh.protocol.queries.purges import CensusAnswer, CensusQuery

NAMES_SHOWN_MAX: Final = 20


def live_members(discovery: Discovery) -> dict[str, Member]:
    """The agents, routers and controllers that run, this node included, by name."""
    members = (member for member in discovery.members() if member.role in ROLES)
    return {member.name: member for member in members if member.state in ("alive", "suspect")}


def census_of(query: CensusQuery, discovery: Discovery, log: PurgeLog) -> CensusAnswer:
    """What a node knows that the coordinator may not."""
    log.learn(query.entries)
    asked = set(query.live)
    agents = (member for member in discovery.members() if member.role == "agent" and member.name not in asked)
    return CensusAnswer(
        custodies=[] if query.digest == log.digest else list(log.custodies.values()),
        memories=[Custody(agent.name, agent.name, agent.epoch, is_gone=agent.state == "left") for agent in agents],
        newest=max(log.tombstones, default=""),
        view_gap=discovery.view_gap,
    )


class Census:
    """The merged answers of all live nodes. Their custodies go into `log`."""

    def __init__(self, log: PurgeLog) -> None:
        self.newest = ""
        """The last id of a tombstone."""
        self.recorded: set[str] = set()
        """The nodes that have the log in a place that lasts."""
        self._log = log
        self._memories: dict[str, Custody] = {}
        self._gaps: dict[str, tuple[Member, ViewGap]] = {}

    def add(self, member: Member, answer: CensusAnswer) -> None:
        """Merge the answer of a node, in place of its earlier one."""
        name = member.name
        self._log.learn(answer.custodies)
        self.newest = max(self.newest, answer.newest)
        for memory in answer.memories:
            if memory.supersedes(self._memories.get(memory.id)):
                self._memories[memory.id] = memory

        self.recorded.discard(name)
        if answer.is_recorded:
            self.recorded.add(name)
        self._gaps.pop(name, None)
        if answer.view_gap is not None:
            self._gaps[name] = member, answer.view_gap

    def absent(self, agents: Collection[str]) -> list[Custody]:
        """The memories, and then the disks, that none of these live agents answers for."""
        custodies = self._log.custodies
        memories = [memory for memory in self._memories.values() if memory.supersedes(custodies.get(memory.id))]
        return [each for each in (*memories, *custodies.values()) if not each.is_gone and each.agent not in agents]

    def check_gone(self, names: Collection[str], agents: Collection[str]) -> None:
        """Raises `CallerError` if a node of ``--gone`` is alive or unknown."""
        known = {custody.agent for custody in (*self._memories.values(), *self._log.custodies.values())}
        known.update(name for _, gap in self._gaps.values() for name in gap.absent or ())
        for name in names:
            if name in agents:
                raise CallerError(f"--gone {name}: that node is alive")
            if name not in known:
                raise CallerError(f"--gone {name}: no node knows it")

    def declarations(self, names: Collection[str], agents: Collection[str]) -> list[Custody]:
        """The entries that declare these agents gone."""
        entries = [replace(custody, is_gone=True) for custody in self.absent(agents) if custody.agent in names]
        for member, gap in self._gaps.values():
            entries += (Custody(name, name, member.epoch, is_gone=True) for name in gap.absent or () if name in names)
        return entries

    def doubts(self, gone: Collection[str]) -> dict[str, str]:
        """By the name of a node of any role: why there may be more agents than it knows of."""
        doubts = {}
        for member, gap in self._gaps.values():
            memories = filter(None, map(self._log.custodies.get, gap.absent or ()))
            declared = (memory.agent for memory in memories if memory.turn >= member.epoch)
            if not gap.is_closed_by({*gone, *declared}):
                flags = " ".join(f"--gone {absent}" for absent in (gap.absent or ())[:NAMES_SHOWN_MAX])
                doubts[member.name] = f"{gap.reason}; if they are gone for good, add {flags}" if flags else gap.reason
        return doubts
