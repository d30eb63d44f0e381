"""Finds a node that answers a client's queries about the cluster.

It tries this host's agent, then this host's router or controller, then the seeds of the configuration, and then the
nodes that an earlier client has seen. Any node will do, since all of them answer for the whole cluster. Synchronous;
for commands and scripts.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import islice
from pathlib import Path
from typing import Final

from kvmesh.base.errors import AgentUnavailableError, KVMeshError, SettingsError
from kvmesh.base.private_file import replace_private
from kvmesh.base.wording import listed
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import ControllerClient, WrongKeyError
from kvmesh.client.mesh import connect
from kvmesh.config.addresses import bind_address, join_host_port, reachable_address
from kvmesh.config.file import ClientSettings, client_settings
from kvmesh.config.settings import parse_address, state_dir_default, with_default_port
from kvmesh.config.user_key import user_key_for
from kvmesh.discovery.gossip.meta import NodeMeta, decode_meta
from kvmesh.discovery.gossip.visitor import ask_member
from kvmesh.discovery.gossip.wire.keyring import Keyring, read_private
from kvmesh.discovery.gossip.wire.messages import NodeState, PushPull
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec
from kvmesh.keys.descriptions import tag_of
from kvmesh.protocol.responses.nodes import NodesResponse

NODES_TRIED_MAX: Final = 8
"""Of the seeds, and of the nodes seen before. One that is down takes up to 2 s."""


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
        return _responding(address, key_path)[0]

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
    for source in (_own_address(settings), _seed_addresses(settings, key_file), _seen_before(settings)):
        for address in islice((address for address in source if address not in tried), NODES_TRIED_MAX):
            tried.append(address)
            try:
                client, view = _responding(address, key_file)
            except WrongKeyError as error:
                refusal = error
            except AgentUnavailableError:
                continue
            else:
                _remember(settings, view)
                return client

    raise refusal or AgentUnavailableError(
        f"{no_agent}. No node responds at {listed(tried)} either: pass --agent SOCKET or --controller HOST:PORT"
    )


def _responding(address: str, key_file: Path | None) -> tuple[ControllerClient, NodesResponse]:
    client = ControllerClient(address, key_file)
    try:
        return client, client.nodes()
    except BaseException:
        client.close()
        raise


def _seen_file(settings: ClientSettings) -> Path:
    """A cache of mesh addresses, so that a cluster's only seed may be drained or fail."""
    return state_dir_default() / f"cluster-{tag_of(f'{settings.seeds} {settings.label}')}.seen"


def _remember(settings: ClientSettings, view: NodesResponse) -> None:
    addresses = [node["address"] for node in view["nodes"] if node["epoch"] and node["state"] == "alive"]
    if settings.seeds and len(addresses) > 1:
        with contextlib.suppress(OSError):
            state_dir_default().mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_private(_seen_file(settings), "\n".join(addresses[: 2 * NODES_TRIED_MAX]).encode())


def _seen_before(settings: ClientSettings) -> Iterator[str]:
    with contextlib.suppress(SettingsError):  # another user may own the state folder's default in /tmp
        yield from read_private(_seen_file(settings), must_be_own=True).split()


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
