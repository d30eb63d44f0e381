"""The address on which a node listens, and the address that it advertises to peers.

`--bind` takes an IP address, ``localhost``, a wildcard, or the name of a network interface. With a wildcard, the node
advertises the source address of its route to the first `--join` peer. Without `--join`, it has to guess until its first
peer connects, and then advertises the address that this peer used. If the host loses the advertised address, the node
advertises another of the host's addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from ipaddress import ip_address
from typing import Any, Final

import psutil  # type: ignore[import-untyped]

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import NodeSettings, RouterSettings, is_loopback, parse_address

_OUTSIDE: Final = ((socket.AF_INET6, ("2001:db8::1", 9)), (socket.AF_INET, ("192.0.2.1", 9)))
"""Addresses reserved for documentation. No host has them, so they select the default route."""
ADDRESS_CHECK_INTERVAL_S: Final = 1.0
"""How often a node checks whether its host still has the advertised address. A check takes about 0.1 ms."""


log = logging.getLogger(__name__)


def is_movable(settings: NodeSettings, flag: str) -> bool:
    """Whether a free port may replace that of `flag`. Only routers do that: peers join the other nodes."""
    return isinstance(settings, RouterSettings) and flag in settings.movable_ports


async def open_port[T](settings: NodeSettings, flag: str, port: int, open_at: Callable[[int], Awaitable[T]]) -> T:
    """Listen on `port`, or on a free one if that is in use and movable. Raises `SettingsError`."""
    try:
        return await open_at(port)
    except SettingsError:
        if not is_movable(settings, flag):
            raise

    opened = await open_at(0)  # any fault other than the port's is raised again here
    log.warning("the default port %d is in use, so this router takes a free one: set %s to choose it", port, flag)
    return opened


def bind_address(text: str) -> str:
    """The IP address that ``--bind`` stands for. Raises `SettingsError`."""
    if text == "localhost":
        return "127.0.0.1"
    with contextlib.suppress(ValueError):
        return str(ip_address(text))

    interfaces = psutil.net_if_addrs()
    addresses = _addresses(interfaces.get(text, ()), is_v6=True)
    if not addresses:
        known = ", ".join(sorted(interfaces))
        raise SettingsError(f"--bind {text}: use an IP address, 0.0.0.0, ::, or an interface of this host: {known}")
    return addresses[0]


def advertised_address(join: Sequence[str], *, is_v6: bool) -> str | None:
    """The local IP address to advertise: the source address for reaching the first remote peer in `join`.

    Falls back to the default route's source address, then to any non-loopback address, then to None.
    `is_v6`: whether IPv6 addresses are allowed.
    """
    address = address_towards(join, is_v6=is_v6)
    if address is not None:
        return address

    destinations = _OUTSIDE if is_v6 else _OUTSIDE[1:]
    for family, destination in destinations:
        address = _source_address(family, destination)
        if address is not None:
            return address

    return next((address for address in _own_addresses(is_v6=is_v6) if not is_loopback(address)), None)


async def watch_address(
    told: str,
    peers: Callable[[], Sequence[str]],
    move: Callable[[str], None],
    *,
    is_v6: bool,
    reached_at: Callable[[], str | None] = lambda: None,
) -> None:
    """When this host loses the advertised address `told`, call `move` with the address from which it reaches the first
    of `peers`, as soon as there is one. Never returns.

    If `told` is a guess, `reached_at` returns the address that the first peer used, which then replaces it."""
    must_learn = True
    while True:
        await asyncio.sleep(ADDRESS_CHECK_INTERVAL_S)
        if must_learn and (reached := reached_at()) is not None:
            must_learn = False
            if reached != told:
                told = reached
                move(told)

        try:
            if told in _own_addresses(is_v6=True):
                continue
        except OSError:  # this process is out of file descriptors
            continue

        address = await asyncio.to_thread(address_towards, peers(), is_v6=is_v6)
        if address is not None:
            told = address
            move(told)


def address_towards(peers: Sequence[str], *, is_v6: bool) -> str | None:
    """The address from which this host reaches the first peer on another host."""
    for peer in peers:
        with contextlib.suppress(OSError, UnicodeError, SettingsError):  # a member may report any port
            host, port = parse_address(peer, flag="--join")
            for family, _, _, _, destination in socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM):
                if family != socket.AF_INET and not is_v6:
                    continue
                address = _source_address(family, destination)
                if address is not None:
                    return address
    return None


def _source_address(family: int, destination: Any) -> str | None:
    """The source address of packets to a destination. Sends nothing: a UDP connect only reads the routing table."""
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(destination)
        address = str(probe.getsockname()[0])
        if "." in address:
            address = address.removeprefix("::ffff:")  # an IPv6 socket's form of an IPv4 address

        if "%" not in address and not is_loopback(address):  # a link-local address can be used on one link only
            return address
    return None


def _own_addresses(*, is_v6: bool) -> list[str]:
    """The addresses of all interfaces."""
    interfaces = psutil.net_if_addrs().values()
    return [address for interface in interfaces for address in _addresses(interface, is_v6=is_v6)]


def _addresses(interface: Iterable[Any], *, is_v6: bool) -> list[str]:
    """The addresses of one interface, IPv4 first, without link-local ones."""
    families = (socket.AF_INET, socket.AF_INET6) if is_v6 else (socket.AF_INET,)
    entries = list(interface)
    addresses = [str(entry.address) for family in families for entry in entries if entry.family == family]
    return [address for address in addresses if "%" not in address]


def join_host_port(host: str, port: int | str) -> str:
    """HOST:PORT, as in a URL."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def reachable_address(host: str, port: int) -> str:
    """Where a program on this host reaches a node that has bound this IP address and port."""
    if ip_address(host).is_unspecified:
        host = "::1" if ":" in host else "127.0.0.1"
    return join_host_port(host, port)
