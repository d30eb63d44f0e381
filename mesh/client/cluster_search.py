"""Finds a node that answers a client's queries about the cluster.

It tries this host's agent, then this host's router or controller, and then the seeds of the configuration. Any node
will do, since all of them answer for the whole cluster. Synchronous; for commands and scripts.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import chain
from pathlib import Path
from typing import Final

from kvmesh.addresses import bind_address, join_host_port, reachable_address
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import ControllerClient, WrongKeyError
from kvmesh.client.mesh import connect
from kvmesh.config_file import ClientSettings, client_settings
from kvmesh.discovery.gossip.meta import NodeMeta, decode_meta
from kvmesh.discovery.gossip.visitor import ask_member
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import NodeState, PushPull
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec
from kvmesh.settings import parse_address, with_default_port
from kvmesh.transport.errors import AgentUnavailableError, KVMeshError, SettingsError
from kvmesh.user_key import user_key_for
from kvmesh.wording import listed

NODES_TRIED_MAX: Final = 8
"""A node that is down takes up to 2 s."""


def connect_cluster(
    node: str | None = None,
    *,
    key_file: str | os.PathLike[str] | None = None,
    config: str | os.PathLike[str] | None = None,
) -> ClusterClient:
    """Connect to a cluster from any host, and return a `ClusterClient`, which queries and manages it.

    `node`: `HOST` or `HOST:PORT`, the mesh port of any node. By default this host's node, or else a seed (`join`).
    `key_file`: the cluster key, or a read-only key. By default `KVMESH_KEY_FILE`, or else that of the configuration.
    `config`: the TOML file. By default the one that commands read.

    Raises `AgentUnavailableError` if no node responds, and `SettingsError` for an invalid address or file.
    """
    settings = client_settings(Path(config) if config else None)
    key = key_file or settings.key_file
    key_path = Path(key) if key else None
    if node is not None:
        address = with_default_port(node, settings.port)
        parse_address(address, flag="the node")
        return _responding(address, key_path)

    try:
        return connect(settings.socket or None)
    except AgentUnavailableError as error:
        no_agent = error

    # Whoever names an agent wants no other node's response. But kvmesh's image names one in all its containers.
    if os.environ.get("KVMESH_SOCKET") and not os.environ.get("KVMESH_BIND"):
        raise AgentUnavailableError(f"{no_agent}. To query another node, pass --controller HOST:PORT")
    return _any_node(settings, key_path, no_agent)


def _any_node(settings: ClientSettings, key_file: Path | None, no_agent: AgentUnavailableError) -> ClusterClient:
    tried: list[str] = []
    refusal = None
    for address in chain(_own_address(settings), _seed_addresses(settings, key_file)):
        if address in tried:
            continue

        tried.append(address)
        try:
            return _responding(address, key_file)
        except WrongKeyError as error:
            refusal = error
        except AgentUnavailableError:
            pass
        if len(tried) == NODES_TRIED_MAX:
            break

    raise refusal or AgentUnavailableError(
        f"{no_agent}. No node responds at {listed(tried)} either: pass --agent SOCKET or --controller HOST:PORT"
    )


def _responding(address: str, key_file: Path | None) -> ControllerClient:
    client = ControllerClient(address, key_file)
    try:
        client.nodes()
    except BaseException:
        client.close()
        raise
    return client


def _own_address(settings: ClientSettings) -> Iterator[str]:
    with contextlib.suppress(SettingsError):  # only the nodes' hosts may have the interface that the file names
        yield reachable_address(bind_address(settings.bind), settings.port)


def _seed_addresses(settings: ClientSettings, key_file: Path | None) -> Iterator[str]:
    """A seed's address has its gossip port. Its mesh port is most likely ours; if not, gossip tells."""
    if settings.membership == "static":
        yield from settings.seeds
        return

    seeds = [parse_address(seed, flag="--join") for seed in settings.seeds]
    for host, _ in seeds:
        yield join_host_port(host, settings.port)

    for host, port in seeds:
        with contextlib.suppress(OSError, UnicodeError, KVMeshError):  # a read-only key cannot gossip
            keyring = user_key_for(host) if key_file is None else Keyring.load(key_file)
            yield from _members_of(host, port, StreamCodec(keyring, settings.label))


def _members_of(host: str, port: int, codec: StreamCodec) -> Iterator[str]:
    """The mesh addresses of the live members that a seed knows. Its name may stand for several hosts."""
    for family, _, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[:NODES_TRIED_MAX]:
        try:
            answer = ask_member(family, address, codec)
        except OSError:
            continue

        for member in answer.nodes if isinstance(answer, PushPull) else ():
            meta = decode_meta(member.meta)
            if member.state == NodeState.ALIVE and isinstance(meta, NodeMeta):
                yield join_host_port(str(ip_address(member.ip)), meta.mesh_port)
