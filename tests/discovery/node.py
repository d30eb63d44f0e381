"""The node of discovery's tests, on the in-memory transport."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from random import Random

from kvmesh.discovery.driver import CALL_PREFIX, Discovery, Gossip
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.membership import Member
from kvmesh.discovery.messages import Identity
from kvmesh.transport.memory import MemoryNetwork, MemoryTransport
from tests.discovery.support import SIZE, SPACE, key

WAIT_S = 20.0
"""The timeout when waiting for a membership or index update. Generous, to allow for a busy machine."""


class Node:
    """A test node: a `Discovery` with its transport and chunk journal, wired as in a kvmesh agent."""

    def __init__(self, mesh: MemoryNetwork, identity: Identity, peers: Sequence[str]) -> None:
        ip, _, port = identity.address.rpartition(":")
        self.identity = identity
        self.peers = peers
        self.transport: MemoryTransport = mesh.open(ip, None, self._on_call, port=int(port))
        self.journal = Journal(identity.name, identity.epoch) if identity.role == "agent" else None
        self.ahead_s = 0.0
        self.discovery: Discovery

    def discover(self, gossip: Gossip | None = None) -> None:
        self.discovery = Discovery(
            self.identity, self.transport.call, self.journal, self.peers, gossip=gossip, clock=self.clock,
            random=Random(self.identity.name),
        )  # fmt: skip

    def clock(self) -> float:
        return time.monotonic() + self.ahead_s

    async def _on_call(self, request: bytes) -> bytes:
        assert request[:1] == CALL_PREFIX
        return await self.discovery.handle(request[1:])

    def admit(self, number: int) -> None:
        assert self.journal is not None
        self.journal.admit(key(number), SPACE, SIZE, "ram")

    def sees(self, name: str) -> Member:
        member = self.discovery.member(name)
        assert member is not None
        return member

    def states(self) -> dict[str, str]:
        return {member.name: str(member.state) for member in self.discovery.members()}

    async def until(self, condition: Callable[[], bool]) -> None:
        assert await self.discovery.wait_for(condition, timeout_s=WAIT_S), self.states()

    async def until_holds(self, name: str, number: int) -> None:
        await self.until(lambda: self.discovery.map.has(name, key(number)))

    async def until_sees(self, **states: str) -> None:
        await self.until(lambda: self.states() == {self.identity.name: "alive", **states})
