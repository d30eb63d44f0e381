"""The flags that ``kvmesh agent``, ``controller`` and ``router`` share, and the start of their processes.

typer merges the sources in this order of precedence: flag, environment variable, TOML file (`kvmesh.cli.flags.config`),
default. `kvmesh.config.settings` checks the values, so a mistake gets the same message wherever it was made.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any

import typer

from kvmesh.base.errors import KVMeshError, SettingsError
from kvmesh.cli.flags.config import load
from kvmesh.cli.flags.options import AsJson, config_option
from kvmesh.cli.output.logs import LOG_FORMATS, start_logging
from kvmesh.cli.output.printing import ERROR, human_bytes, print_json, print_json_error, print_line
from kvmesh.config.settings import (
    BULK,
    CONTROLLER_MAP_ENTRIES,
    GOSSIP_PORT_DEFAULT,
    HTTP_PORT_DEFAULT,
    LOG_LEVELS,
    MEMBERSHIPS,
    MESH_PORT_DEFAULT,
    OWN_PORT,
    PROFILES,
    NodeSettings,
    name_default,
    parse_http_port,
    parse_port,
    parse_seeds,
    state_dir_default,
)
from kvmesh.discovery.limits import MAP_ENTRIES_MAX


def flag(name: str, *aliases: str, **more: Any) -> Any:
    """A flag with an environment variable: ``--mesh-port`` has ``KVMESH_MESH_PORT``."""
    return typer.Option(name, *aliases, envvar=f"KVMESH_{name[2:].replace('-', '_').upper()}", **more)


MeshPort = Annotated[str, flag("--mesh-port", metavar="N", help="TCP port for peers and chunks; 0 picks a free one.")]
GossipPort = Annotated[str, flag("--gossip-port", metavar="N", help="UDP and TCP port for gossip; 0 picks a free one.")]
Label = Annotated[
    str,
    flag("--label", metavar="TEXT", show_default="none", help="Cluster label; gossip with another label is rejected."),
]
KeyFile = Annotated[
    Path | None,
    flag(
        "--key-file",
        metavar="FILE",
        show_default="the user's own key, on loopback",
        help="The cluster key file: one key per line, the primary first. 'kvmesh keygen FILE' creates one.",
    ),
]
MapEntries = Annotated[
    int, flag("--map-entries", metavar="N", help="Cluster index capacity in chunks; each takes 44 to 130 bytes.")
]
Config = Annotated[Path | None, config_option(is_eager=True, callback=load)]


@dataclass(frozen=True)
class NodeFlags:
    """The settings of every node."""

    name: Annotated[
        str | None, flag("--name", metavar="NAME", show_default="from the hostname", help="Unique name of this node.")
    ] = None
    bind: Annotated[
        str,
        flag("--bind", metavar="HOST", help="The address or network interface to listen on; 0.0.0.0 or :: for all."),
    ] = "127.0.0.1"
    mesh_port: MeshPort = str(MESH_PORT_DEFAULT)
    gossip_port: GossipPort = str(GOSSIP_PORT_DEFAULT)
    http_port: Annotated[
        str | None,
        flag(
            "--http-port",
            metavar="N",
            show_default=f"{HTTP_PORT_DEFAULT}, if it is free",
            help="HTTP port for the web UI, metrics and API; 0 picks a free one, 'off' disables it.",
        ),
    ] = None
    join: Annotated[
        list[str] | None,
        flag(
            "--join",
            metavar="HOST[:PORT]",
            help="A peer's gossip address, by default on port 7951. Repeatable. A DNS name expands to all its "
            "addresses. In the environment variable, separate addresses with spaces or commas.",
        ),
    ] = None
    membership: Annotated[
        str,
        flag(
            "--membership",
            metavar="KIND",
            help=f"Peer discovery: {' or '.join(MEMBERSHIPS)}. With static, --join lists the peers' mesh ports.",
        ),
    ] = MEMBERSHIPS[0]
    advertise: Annotated[
        str,
        flag(
            "--advertise",
            metavar="IP[:PORT]",
            show_default="the listening address",
            help="The IP address and gossip port to advertise to peers, for example behind NAT.",
        ),
    ] = ""
    advertise_mesh_port: Annotated[
        str,
        flag(
            "--advertise-mesh-port",
            metavar="N",
            show_default=OWN_PORT,
            help="The mesh port to advertise to peers, for example with container port mapping.",
        ),
    ] = "0"
    profile: Annotated[
        str, flag("--profile", metavar="NAME", help=f"Gossip timing profile: {', '.join(PROFILES)}.")
    ] = PROFILES[0]
    label: Label = ""
    key_file: KeyFile = None
    insecure: Annotated[
        bool, flag("--insecure", help="Without --key-file, use no key at all: anyone who reaches the node is a member.")
    ] = False
    bulk: Annotated[
        str,
        flag(
            "--bulk",
            metavar="MODE",
            help="Data plane with a cluster key: sealed (encrypted), or clear (unencrypted; trusted networks, RDMA).",
        ),
    ] = BULK[0]
    http_loopback: Annotated[
        bool, flag("--http-loopback", help="Serve HTTP on 127.0.0.1 too, beside --bind, as for kubectl port-forward.")
    ] = False
    state_dir: Annotated[
        Path | None,
        flag(
            "--state-dir",
            metavar="DIR",
            show_default="$XDG_STATE_HOME/kvmesh or ~/.local/state/kvmesh",
            help="Directory for known peers, chunk labels and the purge log. Keep it across restarts.",
        ),
    ] = None
    map_entries: MapEntries = CONTROLLER_MAP_ENTRIES

    def settings(self, suffix: str = "") -> dict[str, Any]:
        """The keyword arguments for `NodeSettings`. `suffix` is appended to the default node name, as in "-router"."""
        return {field.name: getattr(self, field.name) for field in fields(self)} | {
            "name": self.name or f"{name_default()}{suffix}",
            "mesh_port": parse_port(self.mesh_port),
            "join": parse_seeds(self.join, self.membership),
            "gossip_port": parse_port(self.gossip_port, flag="--gossip-port"),
            "http_port": parse_http_port(self.http_port),
            "advertise_mesh_port": parse_port(self.advertise_mesh_port, flag="--advertise-mesh-port", zero=OWN_PORT),
            "http_loopback": self.http_loopback,
            "state_dir": self.state_dir or state_dir_default(),
        }


@dataclass(frozen=True)
class AgentNodeFlags(NodeFlags):
    """The node settings of an agent, whose cluster index is smaller by default than a controller's."""

    map_entries: MapEntries = MAP_ENTRIES_MAX


@dataclass(frozen=True)
class OutputFlags:
    """What a process writes to stderr and stdout."""

    log_level: Annotated[str, flag("--log-level", metavar="LEVEL", help=f"Log level: {', '.join(LOG_LEVELS)}.")] = (
        "info"
    )
    log_format: Annotated[
        str, flag("--log-format", metavar="text|json", help="Log format; json is one object per line.")
    ] = LOG_FORMATS[0]
    as_json: AsJson = False

    def __post_init__(self) -> None:
        if self.log_format not in LOG_FORMATS:
            raise SettingsError(f"--log-format {self.log_format!r}: use {' or '.join(LOG_FORMATS)}")
        object.__setattr__(self, "log_level", self.log_level.lower())  # accept upper case too, such as ERROR

    def run(self, run: Callable[[Any, Callable[[dict[str, Any]], None]], None], settings: NodeSettings) -> int:
        """Run the process until a signal ends it."""
        start_logging(settings.log_level, self.log_format, settings.name)
        try:
            run(settings, functools.partial(print_ready, as_json=self.as_json or self.log_format == "json"))
        except KVMeshError as error:
            if self.log_format != "json":
                raise
            logging.getLogger("kvmesh").critical("%s", error)
            if self.as_json:
                print_json_error(str(error))
            return ERROR
        return 0


def print_ready(facts: dict[str, Any], *, as_json: bool) -> None:
    """Print one line that announces that the process is ready, with its addresses. It is flushed even into a pipe."""
    if as_json:
        print_json(facts, one_line=True)
        return

    addresses = {name: facts.get(f"{name}_address") for name in ("mesh", "gossip", "http", "proxy", "gateway")}
    parts = [f"{name} {address}" for name, address in addresses.items() if address]
    if facts["role"] == "agent":
        parts += [f"socket {facts['socket']}", human_bytes(facts["memory_bytes"])]
        if facts.get("cache_node"):
            parts.append("cache node")
    print_line(f"{facts['role']} {facts['name']} is ready: {', '.join(parts)}, version {facts['version']}")
