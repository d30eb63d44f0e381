"""A test cluster of gossip nodes on one event loop, using a simulated LAN in virtual time or loopback sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from kvmesh.discovery.driver import Gossip
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.opening import open_network
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, Profile
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Endpoint, format_endpoint
from kvmesh.discovery.messages import Identity
from kvmesh.transport.memory import MemoryNetwork
from tests.discovery.node import Node
from tests.support.lan import Lan
from tests.support.virtual_time import run_in_virtual_time

FAST = replace(
    KVMESH_LAN, probe_interval_s=0.05, probe_timeout_s=0.03, ping_interval_s=0.01, gossip_interval_s=0.02,
    suspect_ping_interval_s=0.02, reconnect_interval_s=0.1, push_pull_interval_s=0.5, stream_timeout_s=1.0,
)  # fmt: skip
"""A gossip profile with short intervals, for tests that wait for failure detection."""


class GossipNode(Node):
    """A node that finds its peers by gossip, once `discover` was called."""

    def __init__(self, network: GossipNetwork, mesh: MemoryNetwork, identity: Identity, peers: Sequence[str]) -> None:
        super().__init__(mesh, identity, peers)
        self.network = network

    async def kill(self) -> None:
        """Simulate a crash: close the network and the transport without announcing a leave."""
        await self.network.close()
        await self.transport.close()


class GossipCluster:
    """Starts a test's gossip nodes: on a simulated LAN if `kind` is "memory", otherwise on loopback sockets."""

    def __init__(self, kind: str = "memory") -> None:
        self.lan = Lan() if kind == "memory" else None
        self.mesh = MemoryNetwork()
        self.nodes: list[GossipNode] = []

    async def start(
        self,
        name: str,
        *join: GossipNode | str,
        host: str = "",
        role: str = "agent",
        epoch: int = 1000,
        profile: Profile = KVMESH_LAN,
        keyring: Keyring | None = None,
        key_file: Path | None = None,
        members_file: Path | None = None,
        known: Sequence[Endpoint] = (),
    ) -> GossipNode:
        """Start a node that joins the cluster through the seed nodes or addresses in `join`."""
        if self.lan is not None:
            network = self.lan.open(name, host=host, keyring=keyring, members_file=members_file)
        else:
            network = await open_network("127.0.0.1", 0, name=name, keyring=keyring, members_file=members_file)

        address = format_endpoint(Endpoint(network.endpoint.ip, len(self.nodes) + 1))
        identity = Identity(name, role, epoch, address)  # type: ignore[arg-type]
        seeds = [peer if isinstance(peer, str) else peer.network.address for peer in join]
        node = GossipNode(network, self.mesh, identity, seeds)
        gossip = Gossip(network, profile=profile, known=known, keyring=keyring)
        if keyring is not None and key_file is not None:
            gossip = replace(gossip, save_keys=lambda: keyring.save(key_file))

        node.discover(gossip)
        self.nodes.append(node)
        await node.discovery.start()
        return node

    async def end(self) -> None:
        await asyncio.gather(*(node.discovery.stop() for node in self.nodes))
        for node in self.nodes:
            await node.network.close()
            await node.transport.close()


@asynccontextmanager
async def open_cluster(kind: str) -> AsyncIterator[GossipCluster]:
    cluster = GossipCluster(kind)
    try:
        yield cluster
    finally:
        await cluster.end()


def play(scene: Callable[[GossipCluster], Awaitable[None]], kind: str = "memory") -> None:
    async def run() -> None:
        async with open_cluster(kind) as cluster:
            await scene(cluster)

    (run_in_virtual_time if kind == "memory" else asyncio.run)(run())
