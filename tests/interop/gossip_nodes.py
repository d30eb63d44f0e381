"""Runs many discovery nodes in one process, because a test host can run only a few kvmesh agent processes.

Each node gossips on its own sockets. The nodes replicate their chunk journals as agents do, but through direct function
calls instead of a transport.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from kvmesh.base.errors import UnreachableError
from kvmesh.discovery.driver import CALL_PREFIX, Discovery, Gossip
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.opening import open_network
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.messages import Identity
from tests.discovery.support import SIZE, SPACE, key
from tests.support.waiting import wait_until_async


class GossipNodes:
    """A group of `Discovery` nodes that share one event loop and gossip over loopback."""

    def __init__(self, keyring: bytes) -> None:
        self._key = keyring
        self.nodes: dict[str, Discovery] = {}
        self.journals: dict[str, Journal] = {}
        self.networks: dict[str, GossipNetwork] = {}
        self._by_address: dict[str, Discovery] = {}

    async def start(self, name: str, join: Sequence[str]) -> Discovery:
        """Start a node that joins the gossip addresses in `join`."""
        keyring = Keyring([self._key]) if self._key else None
        network = self.networks[name] = await open_network("127.0.0.1", 0, name=name, keyring=keyring)
        journal = self.journals[name] = Journal(name, 1)
        address = f"127.0.0.1:{len(self.nodes) + 1}"
        node = Discovery(
            Identity(name, "agent", 1, address),
            self._call,
            journal,
            join,
            gossip=Gossip(network=network, keyring=keyring),
        )
        self.nodes[name] = self._by_address[address] = node
        await node.start()
        return node

    async def stop(self, name: str) -> None:
        """Make a node leave the cluster gracefully."""
        await self.nodes.pop(name).stop()

    async def stop_all(self) -> None:
        """Stop all nodes, one at a time."""
        for name in list(self.nodes):
            await self.stop(name)

    def admit(self, name: str, number: int) -> None:
        """Record in the journal of node `name` that it holds test chunk `number` in RAM."""
        self.journals[name].admit(key(number), SPACE, SIZE, "ram")

    def states(self, name: str) -> dict[str, str]:
        """Return each member's state as node `name` sees it."""
        return {member.name: member.state.value for member in self.nodes[name].members()}

    async def wait_states(self, wanted: dict[str, str], timeout_s: float) -> None:
        """Wait until every node sees the member states in `wanted`."""
        for name in self.nodes:
            with suppress(AssertionError):
                await wait_until_async(lambda name=name: self.states(name) == wanted, timeout_s, "")
            assert not (differ := self.states(name).items() ^ wanted.items()), f"{name} after {timeout_s} s: {differ}"

    async def _call(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        node = self._by_address.get(address)
        if node is None or node not in self.nodes.values():
            raise UnreachableError(f"nobody is at {address}")
        return await node.handle(request.removeprefix(CALL_PREFIX))
