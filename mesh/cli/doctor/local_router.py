"""Checks a host that runs a router or a controller instead of an agent."""

from __future__ import annotations

import socket
from ipaddress import ip_address
from pathlib import Path

from kvmesh.cli.doctor.endpoints import why_taken
from kvmesh.cli.doctor.finding import Finding
from kvmesh.cli.doctor.running import check_running
from kvmesh.client.controller_client import ControllerClient, WrongKeyError
from kvmesh.node.addresses import join_host_port
from kvmesh.transport.errors import KVMeshError


def with_local_router(findings: list[Finding], host: str, mesh_port: int, key_file: Path | None) -> list[Finding]:
    """The `findings` of a host without an agent, corrected for a node at its mesh port, and with that node's."""
    is_own_address = why_taken(host, 0, socket.SOCK_STREAM) is None
    if not is_own_address or why_taken(host, mesh_port, socket.SOCK_STREAM) is None:
        return findings

    if ip_address(host).is_unspecified:
        host = "::1" if ":" in host else "127.0.0.1"
    address = join_host_port(host, mesh_port)

    try:
        with ControllerClient(address, key_file) as client:
            node = client.nodes()["nodes"][0]
            cluster = check_running(client)
    except WrongKeyError as error:
        what, _, advice = str(error).rpartition(": ")
        return [*_without_agent(findings), Finding("cluster", "warning", f"not checked: the node at {what}", advice)]
    except KVMeshError:  # another program has the port
        return findings

    if node["role"] == "agent":
        what = f"{node['name']} runs at {address}, but with another socket"
        advice = "name that socket with --agent, and give it to the engines"
        return [*_without_agent(findings), Finding("agent", "warning", what, advice), *cluster]

    what = f"{node['name']} responds at {address}; an agent on this host would need other ports"
    return [*_without_agent(findings), Finding(node["role"], "ok", what), *cluster]


def _without_agent(findings: list[Finding]) -> list[Finding]:
    """Leave out the advice to start an agent on other ports."""
    about_agent = ("agent", "mesh port", "gossip port", "other machines")
    return [finding for finding in findings if finding.name not in about_agent or finding.status == "problem"]
