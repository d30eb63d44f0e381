"""Keeps purges true for the slots of a shared folder (`kvmesh.disk.slots`).

Slots change hands, so an agent's name does not tell which of them a purge has reached. Instead each agent with a slot
reads all slots' holders during a purge, and reports those that no live agent has. It also enters what it reads into
the roster, for the purges that run while no such agent does.

Does no I/O. Runs on the agent's event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from kvmesh.discovery import Discovery
from kvmesh.disk.holder import DiskUser
from kvmesh.disk.slots import Slot
from kvmesh.protocol.queries import KnownAgent
from kvmesh.provenance.known_agents import KnownAgents
from kvmesh.purge.roster import Roster

LOCK_EXPIRY_S: Final = 120.0
"""How long an agent waits for a dead host's lock before it adds a slot. NFS 4's usual lease is 90 s (nfsd(7))."""


class SlotCensus:
    """What the agent `own` knows of the slots beside its own. `clock` returns monotonic seconds."""

    def __init__(
        self, own: DiskUser, discovery: Discovery, roster: Roster, known: KnownAgents, clock: Callable[[], float]
    ) -> None:
        self._own = own
        self._discovery = discovery
        self._roster = roster
        self._known = known
        self._clock = clock
        self._waits_until_s = clock() + LOCK_EXPIRY_S

    def may_be_dead(self) -> Callable[[str], bool]:
        """A function for `open_slot`. It keeps today's view of the cluster, so any thread may call it."""
        if self._clock() > self._waits_until_s:
            return lambda _name: False

        alive = {member.name for member in self._discovery.members() if member.state == "alive"}
        expected = set(self._roster.expected())
        is_complete = self._roster.is_complete
        return lambda name: name not in alive and (name in expected or not is_complete)

    def opened(self, path: Path, earlier: Sequence[DiskUser], slots: Sequence[Slot]) -> None:
        """Record that this agent has opened the slot at `path` after the agents `earlier`, beside the other `slots`."""
        for user in earlier:
            if user.name != self._own.name and user.disks == 1:
                self._known.add_former_name(user.name, user.epoch, self._own.name)

        self._known.announce(_record(self._own, path))
        self._note(slots)

    def idle(self, slots: Sequence[Slot]) -> dict[str, str]:
        """By the folder of each slot that no live agent has: the name of its last agent, or an empty string."""
        self._note(slots)
        members = self._discovery.members()
        live = {(member.name, member.epoch) for member in members if member.state in ("alive", "suspect")}

        idle = {}
        for path, users in slots:
            if not users:
                idle[str(path)] = ""
            elif (users[-1].name, users[-1].epoch) not in live:
                idle[str(path)] = users[-1].name
        return idle

    def _note(self, slots: Sequence[Slot]) -> None:
        """Record each slot's last agent, and that it has replaced the earlier ones. It may have failed to tell that."""
        for path, users in slots:
            if not users:
                continue

            *earlier, last = users
            if (record := _record(last, path)).supersedes(self._known.by_name.get(last.name)):
                self._known.announce(record)

            for user in earlier:
                known = self._known.not_gone.get(user.name)
                if known and known.epoch <= user.epoch and user.name != last.name and user.disks == 1:
                    self._known.add_former_name(user.name, user.epoch, last.name)


def _record(user: DiskUser, path: Path) -> KnownAgent:
    return KnownAgent(user.name, user.epoch, has_disks=True, slot=str(path))
