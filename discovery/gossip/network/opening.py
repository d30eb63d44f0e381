"""Binds gossip's UDP and TCP sockets to one port, and determines the advertised address."""

from __future__ import annotations

import contextlib
import errno
import socket
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from kvmesh.base.errors import SettingsError
from kvmesh.discovery.gossip.network.addresses import endpoint_of, parse_endpoint, parse_ip
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.sockets import SocketCarrier
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.limits import STREAM_BACKLOG

PORT_TRIES_MAX: Final = 16
"""The maximum number of attempts to find an ephemeral port that is free for both UDP and TCP."""


async def open_network(
    host: str,
    port: int,
    *,
    name: str,
    advertise: str | None = None,
    keyring: Keyring | None = None,
    label: str = "",
    members_file: Path | None = None,
) -> GossipNetwork:
    """Open the network of the node `name`, listening at (`host`, `port`) on UDP and TCP.

    Port 0 picks one that is free for both. The IPv6 wildcard also accepts IPv4. `advertise` overrides the address that
    peers are given: ``IP``, ``IP:PORT`` or ``[IPv6]:PORT``. Raises a `SettingsError` that names the flag at fault.
    """
    udp, tcp = _bind(host, port)
    try:
        endpoint = _advertised(advertise, endpoint_of(udp.getsockname()))
        carrier = SocketCarrier(udp, tcp)
        return GossipNetwork(
            carrier, name=name, endpoint=endpoint, keyring=keyring, label=label, members_file=members_file
        )
    except BaseException:
        udp.close()
        tcp.close()
        raise


def _bind(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    try:
        family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE)[0]
    except (OSError, UnicodeError) as error:
        raise SettingsError(f"--bind {host}: {getattr(error, 'strerror', None) or error}") from None

    tries = PORT_TRIES_MAX if port == 0 else 1
    for tries_left in reversed(range(tries)):
        with contextlib.ExitStack() as stack:
            try:
                udp = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                tcp = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
                if family is socket.AF_INET6:
                    udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
                    tcp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
                # Allows a restart on this port while old connections linger. Two listeners still conflict.
                tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                udp.bind(address)
                tcp.bind(udp.getsockname())
                tcp.listen(STREAM_BACKLOG)
            except OSError as error:
                if error.errno == errno.EADDRINUSE and tries_left:
                    continue  # free for UDP but not for TCP: try another port
                raise SettingsError(_bind_error_message(host, port, error)) from None

            stack.pop_all()
            return udp, tcp
    raise AssertionError("unreachable: the last attempt returns or raises")


def _bind_error_message(host: str, port: int, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE and port:
        return f"--gossip-port: port {port} on {host} is in use; choose another, or 0 for any free port"
    if error.errno == errno.EADDRINUSE:
        return f"--gossip-port: found no port on {host} that is free for both UDP and TCP; specify one"
    if error.errno == errno.EADDRNOTAVAIL:
        return f"--bind {host}: this host does not have that address"
    return f"--gossip-port: cannot listen on port {port} of {host}: {error.strerror}"


def _advertised(advertise: str | None, bound: Endpoint) -> Endpoint:
    endpoint = _parse_advertise(advertise, bound.port) if advertise else bound
    if ip_address(endpoint.ip).is_unspecified:
        raise SettingsError("cannot advertise a wildcard address: give --advertise")
    return endpoint


def _parse_advertise(text: str, port: int) -> Endpoint:
    try:
        if text.startswith("[") and text.endswith("]"):
            return Endpoint(parse_ip(text[1:-1]), port)
        is_ip_alone = text.count(":") != 1 and not text.startswith("[")
        return Endpoint(parse_ip(text), port) if is_ip_alone else parse_endpoint(text)
    except ValueError:
        raise SettingsError(
            f"--advertise {text!r} is not an address: write IP or IP:PORT, for example 10.0.0.5:7951"
        ) from None
