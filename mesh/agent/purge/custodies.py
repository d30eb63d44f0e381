"""Tells the cluster which disks an agent has, so that a purge can name those that are absent.

An agent also answers for the disks that it had before, and for those of an agent whose disks it has all opened: they
are gone. None of this decides what is served. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.disk.holder import DiskUser
from kvmesh.agent.disk.slots import Members
from kvmesh.discovery.driver import Discovery
from kvmesh.node.purges.replication import LogReplication
from kvmesh.protocol.queries.purge_log import Custody, LogEntry

LOCK_EXPIRY_S: Final = 120.0
"""How long an agent waits for a dead host's lock before it adds a slot. NFS 4's usual lease is 90 s (nfsd(7))."""


class DiskCustodies:
    """The custodies of one agent's `disks`."""

    def __init__(
        self, disks: Sequence[Disk], purges: LogReplication, discovery: Discovery, *, are_ephemeral: bool
    ) -> None:
        self._disks = disks
        self._purges = purges
        self._discovery = discovery
        self._own = discovery.identity
        self._are_ephemeral = are_ephemeral
        self._open: dict[str, Disk] = {}
        self._earlier_users: Counter[DiskUser] = Counter()
        self._waits_until_s = time.monotonic() + LOCK_EXPIRY_S

        purges.log.listeners.append(self._on_entries)
        self._review()

    @property
    def has_loading_disk(self) -> bool:
        """Whether a disk is about to open."""
        return any(disk.is_loading for disk in self._disks)

    def opened(self, disk: Disk, disk_id: str) -> None:
        """Record that this agent has the disk now."""
        self._open[disk_id] = disk
        earlier = [] if disk.claim is None else disk.claim.earlier
        self._earlier_users.update(set(earlier))

        # A local lock shows that the last agent has exited. A share's may have expired while that agent was frozen.
        exited = [] if disk.is_slot else [user for user in earlier[-1:] if user.name != self._own.name]
        memories = [Custody(user.name, user.name, user.epoch, is_gone=True) for user in exited]
        self._purges.publish([self._claim(disk_id), *memories])

    def absent(self) -> list[str]:
        """The disks that may have chunks, and that no live agent has open."""
        live = {member.name for member in self._discovery.members() if member.state == "alive"}
        custodies = (custody for custody in self._purges.log.custodies.values() if not custody.is_gone)
        others = {custody.slot or f"the disk of {custody.agent}" for custody in custodies if custody.agent not in live}
        return sorted(others) + [str(disk.path) for disk in self._disks if disk.may_keep_deleted]

    def members(self) -> Members:
        """Today's view of the cluster, for the search of a slot."""
        states = {member.name: member.state for member in self._discovery.members()}
        custodies = self._purges.log.custodies.values()
        with_disks = {custody.agent for custody in custodies if not custody.is_gone}
        return Members(
            alive={name for name, state in states.items() if state == "alive"},
            suspect={name for name, state in states.items() if state == "suspect"},
            gone={custody.agent for custody in custodies} - with_disks,
            is_patient=time.monotonic() <= self._waits_until_s,
        )

    def _claim(self, disk_id: str) -> Custody:
        disk = self._open[disk_id]
        known = self._purges.log.custodies.get(disk_id)
        turn = max(self._own.epoch, 0 if known is None else known.turn + 1)
        return Custody(disk_id, self._own.name, turn, str(disk.path) if disk.is_slot else "", self._are_ephemeral)

    def _on_entries(self, entries: Sequence[LogEntry]) -> None:
        if any(isinstance(entry, Custody) for entry in entries):
            asyncio.get_running_loop().call_soon(self._review)  # after the other listeners have had these entries

    def _review(self) -> None:
        """Correct the custodies of which this agent knows better."""
        answers_until = {user.name: user.epoch for user, count in self._earlier_users.items() if count >= user.disks}
        if len(self._open) == len(self._disks):
            answers_until[self._own.name] = self._own.epoch - 1

        corrected = []
        for custody in self._purges.log.custodies.values():
            disk = self._open.get(custody.id)
            if disk is None and not custody.is_gone and custody.turn <= answers_until.get(custody.agent, -1):
                corrected.append(replace(custody, is_gone=True))
            elif disk is not None and custody.is_gone and not disk.is_out:
                corrected.append(self._claim(custody.id))
        if corrected:
            self._purges.publish(corrected)
