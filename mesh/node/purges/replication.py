"""Sends a node's purge log to its peers, and keeps its files. Runs on the event loop.

Each node sends each live peer the entries that this peer has not confirmed. So an entry reaches every node that any of
its holders can reach, and nothing is sent while nothing is new.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.tasks import spawn
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.node.purges.census import live_members
from kvmesh.node.purges.fact_log import FactLog
from kvmesh.node.purges.log import PurgeLog
from kvmesh.node.purges.log_file import LogFile
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.purge_log import LogEntry, PurgeLogAnswer, PurgeLogQuery, Tombstone, TombstonesAnswer

ANSWER_S: Final = 2.0
SENT_AT_ONCE: Final = 512
ROUND_S: Final = 1.0
"""What a node has learned from a peer waits for the next round, since that peer sends it to all nodes anyway."""
CATCH_UP_S: Final = 5.0
"""How long after its start an agent's disks wait for the logs of its peers."""
CATCH_UP_ROUND_S: Final = 0.1
WATCHED_MAX: Final = 8
"""How many failed members are checked after each event of discovery, the latest first. The others wait for a round."""
STAGGER_S: Final = 0.01
"""For each peer: the longest wait before a node sends a long log, so that a new node gets it from few of them."""


@dataclass(slots=True)
class _Peer:
    """The exchange with one start of a node."""

    member: Member
    version: int = -1
    """The peer has this node's entries up to this version."""
    sending: asyncio.Task[None] | None = None
    is_awaited: asyncio.Event = field(default_factory=asyncio.Event)


class LogReplication:
    """The purge log of one node. `clusters`: see `LogFile`."""

    def __init__(self, discovery: Discovery, call: Call, clusters: Callable[[], list[str]]) -> None:
        self.log = PurgeLog()
        self._discovery = discovery
        self._call = call
        self._clusters = clusters
        self._files: list[LogFile] = []
        self._peers: dict[str, _Peer] = {}
        self._names: dict[str, str] = {}
        """The members' names, by address."""
        self._heard: set[str] | None = set()
        """Until the node has caught up: the peers whose whole log it has."""
        self._catch_up_until_s = time.monotonic() + CATCH_UP_S
        self._has_caught_up = asyncio.Event()
        self._is_due = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    async def read(self, file: FactLog, *, lasts: bool = False) -> LogFile:
        """Merge a file into the log."""
        copy = LogFile(file, self.log, self._clusters, lasts=lasts)
        await copy.read()
        return copy

    def keep(self, copy: LogFile) -> None:
        """Save the log in a file that was read."""
        self._files.append(copy)
        copy.follow()

    async def flush(self) -> bool:
        """Wait for the files. Returns whether one that lasts has the whole log."""
        files = list(self._files)
        are_whole = await asyncio.gather(*(copy.flush(ANSWER_S) for copy in files))
        return any(copy.lasts and is_whole for copy, is_whole in zip(files, are_whole, strict=True))

    def publish(self, entries: Iterable[LogEntry]) -> None:
        """Add entries that no peer has yet."""
        self.log.learn(entries)
        self._is_due.set()

    async def catch_up(self) -> None:
        """Return once this node has the logs of its peers, or has waited for `CATCH_UP_S` since its start."""
        self._is_due.set()
        await self._has_caught_up.wait()

    async def run(self) -> None:
        """Never returns."""
        while True:
            self._is_due.clear()
            members = self._live_peers()
            self._peers = {member.name: self._peer(member) for member in members}
            self._check_catch_up()

            for peer in self._peers.values():
                if peer.version < self.log.version or (self._heard is not None and peer.member.name not in self._heard):
                    self._send_soon(peer)
            for copy in self._files:
                copy.follow_keys()

            await self._wait_for_round()

    async def close(self) -> None:
        """Stop sending, and wait for the files."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.flush()

    def is_behind(self, address: str) -> bool:
        """Whether the node at `address` may lack a tombstone."""
        if not self.log.tombstones:
            return False
        peer = self._peer_at(address)
        return peer is None or peer.version < self.log.tombstone_version

    async def update(self, address: str) -> bool:
        """Send the node at `address` what it lacks. Returns whether it has all tombstones."""
        if peer := self._peer_at(address):
            peer.is_awaited.set()
            await asyncio.shield(self._send_soon(peer))
        return not self.is_behind(address)

    def answer(self, query: PurgeLogQuery) -> PurgeLogAnswer:
        """Take a page of a peer's log."""
        self.log.learn(query.entries)
        is_equal = query.digest == self.log.digest
        if query.is_last or is_equal:
            self._note_heard(query.node)

        sender = self._discovery.member(query.node)
        if sender is not None and self._peer(sender).version < 0:
            self._send_soon(self._peer(sender))  # it may have just started, and wait for this log
        return PurgeLogAnswer(self._discovery.identity.epoch, is_equal)

    def tombstones_for_engine(self, epoch: int, version: int) -> TombstonesAnswer:
        """The response to a `TombstonesQuery`."""
        own_epoch = self._discovery.identity.epoch
        page, reached = self._page_after(version if epoch == own_epoch else 0)
        tombstones = [(at, entry) for at, entry in page if isinstance(entry, Tombstone)]
        return TombstonesAnswer(own_epoch, reached, tombstones, is_last=reached == self.log.version)

    def _page_after(self, version: int) -> tuple[list[tuple[int, LogEntry]], int]:
        """The next entries, and the version that their receiver then has."""
        page = self.log.since(version)[:SENT_AT_ONCE]
        return page, page[-1][0] if len(page) == SENT_AT_ONCE else self.log.version

    async def _wait_for_round(self) -> None:
        """A node that was cut off gets the log as soon as it is back, and one that starts as soon as it has joined."""
        discovery = self._discovery
        members = sorted(discovery.members(), key=lambda member: member.last_seen)
        failed = [member.name for member in members if member.state == "failed"][-WATCHED_MAX:]
        round_s = ROUND_S if self._heard is None else CATCH_UP_ROUND_S

        def has_new_peer() -> bool:
            has_joined = self._heard is not None and len(discovery.members()) > len(members)
            return has_joined or any(map(discovery.reach, failed))

        waits: list[asyncio.Task[bool]] = [asyncio.create_task(self._is_due.wait())]
        if failed or self._heard is not None:
            waits.append(asyncio.create_task(discovery.wait_for(has_new_peer, timeout_s=round_s)))

        try:
            await asyncio.wait(waits, timeout=round_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    def _live_peers(self) -> list[Member]:
        own_name = self._discovery.identity.name
        members = live_members(self._discovery).values()
        return [member for member in members if member.name != own_name and member.has_own_protocol]

    def _peer(self, member: Member) -> _Peer:
        peer = self._peers.get(member.name)
        if peer is None or peer.member.epoch != member.epoch:
            peer = self._peers[member.name] = _Peer(member)
        peer.member = member  # its address may have changed
        return peer

    def _peer_at(self, address: str) -> _Peer | None:
        member = self._discovery.member(self._names.get(address, ""))
        if member is None or member.address != address or member.state not in ("alive", "suspect"):
            self._names = {member.address: member.name for member in self._live_peers()}
            member = self._discovery.member(self._names.get(address, ""))
        return None if member is None else self._peer(member)

    def _note_heard(self, name: str) -> None:
        if self._heard is not None:
            self._heard.add(name)
            self._check_catch_up()

    def _check_catch_up(self) -> None:
        if self._heard is None:
            return

        names = {member.name for member in self._live_peers()}
        has_heard_all = names <= self._heard and bool(names or self._discovery.view_gap is None)
        if has_heard_all or time.monotonic() >= self._catch_up_until_s:
            self._heard = None
            self._has_caught_up.set()

    def _send_soon(self, peer: _Peer) -> asyncio.Task[None]:
        if peer.sending is None or peer.sending.done():
            peer.sending = spawn(self._send(peer), self._tasks)
        return peer.sending

    async def _send(self, peer: _Peer) -> None:
        """Send pages until the peer has all entries, or does not respond."""
        if peer.version < 0 and self.log.version > SENT_AT_ONCE:  # most peers have the same log already
            if not await self._ask(peer, [], peer.version):
                return
            with contextlib.suppress(TimeoutError):
                delay_s = random.uniform(0, STAGGER_S * len(self._peers)) if peer.version < 0 else 0  # noqa: S311
                await asyncio.wait_for(peer.is_awaited.wait(), delay_s)

        while True:
            page, reached = self._page_after(peer.version)
            if not await self._ask(peer, [entry for _, entry in page], reached) or peer.version == self.log.version:
                return

    async def _ask(self, peer: _Peer, entries: list[LogEntry], reached: int) -> bool:
        """Send `entries`, which bring the peer to the version `reached`. Returns whether it has responded."""
        version = self.log.version
        query = PurgeLogQuery(self._discovery.identity.name, entries, self.log.digest, is_last=reached == version)
        answer = await ask_peer(self._call, peer.member.address, query, PurgeLogAnswer, ANSWER_S)
        if answer is None or answer.epoch != peer.member.epoch:
            return False

        peer.version = version if answer.is_equal else reached
        if answer.is_equal:
            self._note_heard(peer.member.name)
        return True
