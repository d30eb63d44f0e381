"""The addresses that a node advertises when it discovers its peers by gossip."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvmesh.base.errors import ProtocolError
from kvmesh.config.settings import ControllerSettings
from kvmesh.node.controller import open_controller
from kvmesh.node.process import MeshProcess
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.views import NodesQuery


def facts(tmp_path: Path, advertise: str = "", port: int = 0, **given: Any) -> tuple[dict[str, object], str]:
    settings = ControllerSettings(
        "c",
        mesh_port=0,
        gossip_port=0,
        http_port="off",
        advertise=advertise,
        advertise_mesh_port=port,
        state_dir=tmp_path,
        **given,
    )

    async def scene() -> tuple[dict[str, object], str]:
        async with open_controller(settings) as node:
            return node.facts(), node.discovery.members()[0].address

    return asyncio.run(scene())


@pytest.mark.slow  # the node leaves the cluster gracefully
def test_advertised_address_applies_to_gossip_and_the_mesh_port(tmp_path: Path) -> None:
    said, own_address = facts(tmp_path, "127.0.0.9:7000")
    assert said["gossip_address"] == "127.0.0.9:7000"
    assert str(said["mesh_address"]).startswith("127.0.0.9:")
    assert said["mesh_address"] == own_address


@pytest.mark.slow  # the node leaves the cluster gracefully
def test_advertised_address_defaults_to_listen_address(tmp_path: Path) -> None:
    said, own_address = facts(tmp_path)
    assert str(said["gossip_address"]).startswith("127.0.0.1:")
    assert str(said["mesh_address"]).startswith("127.0.0.1:")
    assert said["mesh_address"] == own_address


@pytest.mark.slow  # the node leaves the cluster gracefully
@pytest.mark.parametrize("membership", ["gossip", "static"])
def test_advertised_mesh_port_may_differ_from_the_listening_port(tmp_path: Path, membership: str) -> None:
    said, own_address = facts(tmp_path, port=7777, membership=membership)
    assert said["mesh_address"] == own_address == "127.0.0.1:7777"


@pytest.mark.slow  # the node leaves the cluster gracefully
def test_address_and_port_are_advertised_together(tmp_path: Path) -> None:
    said, own_address = facts(tmp_path, "127.0.0.9", 7777)
    assert said["mesh_address"] == own_address == "127.0.0.9:7777"


def test_call_to_a_node_that_is_still_starting_is_refused() -> None:
    """Peers know the address of a restarting node, and may call it when only its transport is running."""
    node = MeshProcess("c", "controller", 1, dict, lambda: True, str)
    for request in (b"D", calls.CALL_PREFIX + calls.encode(NodesQuery()), b"?"):
        with pytest.raises(ProtocolError, match="this node is starting"):
            asyncio.run(node.handle(request))
