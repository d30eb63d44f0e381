"""Checks a host that runs a router or a controller instead of an agent."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Final

from kvmesh.base.errors import KVMeshError
from kvmesh.cli.doctor.endpoints import why_taken
from kvmesh.cli.doctor.finding import Finding
from kvmesh.cli.doctor.host import DEV_SHM
from kvmesh.cli.doctor.running import check_running
from kvmesh.client.controller_client import ControllerClient, WrongKeyError
from kvmesh.config.addresses import reachable_address

AGENT_ADDRESSES: Final = ("agent", "mesh port", "gossip port", "other machines")
AGENT_RESOURCES: Final = (
    "socket directory", "shared memory", "memory", "numa", DEV_SHM, "locked memory", "gpus", "nixl",
)  # fmt: skip
"""The checks that mean nothing to a router or a controller."""


def with_local_router(findings: list[Finding], host: str, mesh_port: int, key_file: Path | None) -> list[Finding]:
    """The `findings` of a host without an agent, corrected for a node at its mesh port, and with that node's."""
    is_own_address = why_taken(host, 0, socket.SOCK_STREAM) is None
    if not is_own_address or why_taken(host, mesh_port, socket.SOCK_STREAM) is None:
        return findings

    address = reachable_address(host, mesh_port)
    try:
        with ControllerClient(address, key_file) as client:
            node = client.nodes()["nodes"][0]
            cluster = check_running(client)
    except WrongKeyError as error:
        what, _, advice = str(error).rpartition(": ")
        return [*_without(findings), Finding("cluster", "warning", f"not checked: the node at {what}", advice)]
    except KVMeshError:  # another program has the port
        return findings

    if node["role"] == "agent":
        what = f"{node['name']} runs at {address}, but with another socket"
        advice = "name that socket with --agent, and give it to the engines"
        return [*_without(findings), Finding("agent", "warning", what, advice), *cluster]

    what = f"{node['name']} responds at {address}; an agent on this host would need other ports"
    return [*_without(findings, AGENT_ADDRESSES + AGENT_RESOURCES), Finding(node["role"], "ok", what), *cluster]


def _without(findings: list[Finding], names: tuple[str, ...] = AGENT_ADDRESSES) -> list[Finding]:
    """Leave out the advice for an agent that nobody may want to start here, but not its problems."""
    return [finding for finding in findings if finding.name not in names or finding.status == "problem"]
