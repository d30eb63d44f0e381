"""Binding the gossip sockets: one port for UDP and TCP, the advertised address, and the errors when binding fails."""

from __future__ import annotations

import asyncio
import errno
import socket
from typing import Any

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.discovery.gossip.network import opening
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.opening import PORT_TRIES_MAX, open_network
from kvmesh.discovery.gossip.wire.messages import Endpoint


def opened(*arguments: Any, **more: Any) -> Endpoint:
    """Open a network, close it without starting it, and return its endpoint."""

    async def play() -> Endpoint:
        network: GossipNetwork = await open_network(*arguments, name="a", **more)
        await network.close()
        return network.endpoint

    return asyncio.run(play())


def refusal(*arguments: Any, **more: Any) -> str:
    with pytest.raises(SettingsError) as caught:
        opened(*arguments, **more)
    return str(caught.value)


def test_port_zero_binds_same_port_for_udp_and_tcp() -> None:
    async def play() -> None:
        network = await open_network("127.0.0.1", 0, name="a")
        port = network.endpoint.port
        assert network.address == f"127.0.0.1:{port}"
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            with socket.socket(socket.AF_INET, kind) as other, pytest.raises(OSError, match="in use"):
                other.bind(("127.0.0.1", port))
        await network.close()
        again = await open_network("127.0.0.1", port, name="a")
        assert again.endpoint.port == port
        await again.close()

    asyncio.run(play())


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_port_in_use_error_names_the_flag(kind: socket.SocketKind) -> None:
    with socket.socket(socket.AF_INET, kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind is socket.SOCK_STREAM:
            taken.listen(1)
        port = taken.getsockname()[1]
        assert refusal("127.0.0.1", port).startswith(f"--gossip-port: port {port} on 127.0.0.1 is in use")


@pytest.mark.parametrize("tries", [1, PORT_TRIES_MAX // 2, PORT_TRIES_MAX])
def test_port_free_for_only_one_protocol_is_skipped(monkeypatch: pytest.MonkeyPatch, tries: int) -> None:
    left = tries

    class Taken(socket.socket):
        def bind(self, address: Any) -> None:
            nonlocal left
            if self.type is socket.SOCK_STREAM and left:
                left -= 1
                raise OSError(errno.EADDRINUSE, "Address already in use")
            super().bind(address)

    monkeypatch.setattr(opening.socket, "socket", Taken)
    if tries < PORT_TRIES_MAX:
        assert opened("127.0.0.1", 0).port > 0
    else:
        assert refusal("127.0.0.1", 0) == (
            "--gossip-port: found no port on 127.0.0.1 that is free for both UDP and TCP; specify one"
        )


def test_unbindable_address_is_refused() -> None:
    assert refusal("192.0.2.77", 0) == "--bind 192.0.2.77: this host does not have that address"
    assert refusal("no-such-host.invalid", 0).startswith("--bind no-such-host.invalid: ")
    assert refusal("a" * 300, 0).startswith("--bind aaa")


@pytest.mark.parametrize(
    ("advertise", "ip", "port"),
    [
        ("10.1.2.3", "10.1.2.3", None),
        ("10.1.2.3:99", "10.1.2.3", 99),
        ("2001:db8::7", "2001:db8::7", None),
        ("[2001:db8::7]", "2001:db8::7", None),
        ("[2001:db8::7]:99", "2001:db8::7", 99),
        ("::ffff:10.1.2.3", "10.1.2.3", None),
    ],
)
def test_advertise_option_sets_the_nodes_gossip_endpoint(advertise: str, ip: str, port: int | None) -> None:
    async def play() -> None:
        network = await open_network("127.0.0.1", 0, name="a", advertise=advertise)
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        assert network.endpoint.ip == socket.inet_pton(family, ip)
        assert port is None or network.endpoint.port == port
        shown = f"[{ip}]" if ":" in ip else ip
        assert network.address == f"{shown}:{network.endpoint.port}"
        await network.close()

    asyncio.run(play())


@pytest.mark.parametrize(
    "advertise", ["host", "10.1.2.3:", "10.1.2.3:0", "10.1.2.3:70000", "[::1", "[::1]9", "[1.2.3.4]:5", "1.2.3:5"]
)
def test_invalid_advertise_address_is_refused(advertise: str) -> None:
    assert refusal("127.0.0.1", 0, advertise=advertise).startswith(f"--advertise {advertise!r} is not an address")


V4, V6 = b"\x0a\0\0\7", b"\x20\1" + bytes(14)


def test_wildcard_address_cannot_be_advertised() -> None:
    assert refusal("0.0.0.0", 0).endswith("give --advertise")
    assert opened("0.0.0.0", 0, advertise="10.0.0.7").ip == V4
