"""Agents on hosts that change their address at runtime, are on several networks, or have only IPv6."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvmesh.transport.limits import HEARTBEAT_TIMEOUT_S
from tests.cluster.views import get, holders, nodes, put, wait_alive
from tests.hosts.cables import Cables
from tests.support.hosts import GOSSIP_PORT, MESH_PORT, HostCluster
from tests.support.waiting import wait_until

LOST_S = 5 * HEARTBEAT_TIMEOUT_S
"""Time for a node's connections from its old address to time out, and for the node to reconnect."""

pytestmark = pytest.mark.slow  # each test starts two real agents


@pytest.mark.parametrize("bind", ["0.0.0.0", "::"])
def test_agent_advertises_new_address_after_its_hosts_ip_changes(tmp_path: Path, bind: str) -> None:
    """Covers both the joining node and the seed node, which knows its peers only through gossip."""
    with Cables([2, 3]) as cables, HostCluster(tmp_path, cables) as cluster:

        def address(host: int, port: int) -> str:
            return f"{cables.address(host)}:{port}" if bind == "0.0.0.0" else f"[{cables.address_v6(host)}]:{port}"

        flags = ("--bind", bind, "--insecure")
        a = cluster.start("a", 2, flags=flags)
        b = cluster.start("b", 3, join=[address(2, GOSSIP_PORT)], flags=flags)
        wait_alive([a, b])
        for seed, (moved, host, other) in enumerate([(b, 3, a), (a, 2, b)]):
            put(moved, seed, 3)
            wait_until(lambda other=other, seed=seed: get(other, seed, 3, 1.0) == 3, LOST_S, "they have connections")
            chain = put(moved, seed + 2, 3)
            cables.move(host, host * 10)
            for viewer in (moved, other):
                wait_until(
                    lambda viewer=viewer, name=moved.name, host=host: (
                        nodes(viewer)[name]["address"] == address(host, MESH_PORT)
                    ),
                    10.0,
                    f"{viewer.name} sees {moved.name} at its new address",
                )
            wait_until(
                lambda other=other, chain=chain, name=moved.name: holders(other, chain) == {name: 3},
                LOST_S,
                f"{other.name} knows what {moved.name} holds",
            )
            wait_until(lambda other=other, seed=seed: get(other, seed + 2, 3, 1.0) == 3, LOST_S, "chunks come again")
        wait_alive([a, b])


def test_seed_node_learns_its_own_address_when_a_peer_joins(tmp_path: Path) -> None:
    """The first node has no peer to look up a route to, and its default route leads to another network."""
    with Cables([2, 3]) as cables, HostCluster(tmp_path, cables) as cluster:
        for host in (2, 3):
            cables.add_docker(host)
        flags = ("--bind", "0.0.0.0", "--insecure")
        a = cluster.start("a", 2, flags=flags)
        assert a.address == f"172.17.0.1:{MESH_PORT}"
        b = cluster.start("b", 3, join=[f"{cables.address(2)}:{GOSSIP_PORT}"], flags=flags)
        for viewer in (a, b):
            wait_until(
                lambda viewer=viewer: nodes(viewer).get("a", {}).get("address") == f"{cables.address(2)}:{MESH_PORT}",
                10.0,
                f"{viewer.name} knows the address",
            )
        put(a, 1, 3)
        wait_until(lambda: get(b, 1, 3, 1.0) == 3, LOST_S, "they share")


def test_agents_share_chunks_in_an_ipv6_only_cluster(tmp_path: Path) -> None:
    """As in deploy/kubernetes.yaml, each agent binds to its own pod's address."""
    with Cables([2, 3]) as cables, HostCluster(tmp_path, cables) as cluster:
        for host in (2, 3):
            cables.lose_ipv4(host)
        a = cluster.start("a", 2, flags=("--bind", cables.address_v6(2), "--insecure"))
        join = [f"[{cables.address_v6(2)}]:{GOSSIP_PORT}"]
        b = cluster.start("b", 3, join=join, flags=("--bind", cables.address_v6(3), "--insecure"))
        wait_alive([a, b])
        put(a, 1, 3)
        wait_until(lambda: get(b, 1, 3, 1.0) == 3, LOST_S, "they share")
