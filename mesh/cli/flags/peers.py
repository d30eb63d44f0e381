"""Resolves the value of ``--peer`` to a node. This may block on a DNS lookup."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Sequence

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import parse_address
from kvmesh.protocol.responses.nodes import MemberRow


def find_peer(peer: str, nodes: Sequence[MemberRow]) -> MemberRow:
    """Find the live peer agent that matches `peer`: a node name, HOST, or HOST:PORT (its mesh or gossip port).

    `nodes`: as `Mesh.nodes` lists them, the queried node first. Raises `SettingsError` unless exactly one matches.
    """
    others = [node for node in nodes[1:] if node["role"] == "agent" and node["state"] == "alive"]
    matches = [node for node in others if node["name"] == peer] or _nodes_at(peer, others)
    if len(matches) == 1:
        return matches[0]

    known = ", ".join(f"{node['name']} ({node['address']})" for node in matches or others)
    if matches:
        raise SettingsError(f"--peer {peer}: several agents match; pass the name of one: {known}")
    raise SettingsError(f"--peer {peer} matches no agent; this agent knows {known or 'no other'}")


def _nodes_at(peer: str, nodes: Sequence[MemberRow]) -> list[MemberRow]:
    host, port = _split(peer)
    hosts = {host}
    with contextlib.suppress(OSError, UnicodeError):
        hosts |= {str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}

    def is_there(node: MemberRow) -> bool:
        # A host name may resolve to an address outside the mesh's network, so compare node names, too.
        addresses = [_split(address) for address in (node["address"], node["gossip_address"]) if address]
        return any((ip in hosts or node["name"] == host) and port in (None, its_port) for ip, its_port in addresses)

    return list(filter(is_there, nodes))


def _split(address: str) -> tuple[str, int | None]:
    """The host, and the port if there is one."""
    try:
        return parse_address(address, flag="--peer")
    except SettingsError:
        return address.strip("[]"), None
