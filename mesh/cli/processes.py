"""``kvmesh agent``, ``controller`` and ``router``: they make settings of the flags, and run the process."""

from __future__ import annotations

from math import inf
from pathlib import Path
from typing import Annotated

from kvmesh.cli.node_flags import AgentNodeFlags, Config, NodeFlags, OutputFlags, flag, split_addresses
from kvmesh.limits import ARENA_BYTES_DEFAULT
from kvmesh.settings import (
    ROUTER_PORT_DEFAULT,
    TRANSPORTS,
    AgentSettings,
    ControllerSettings,
    RouterSettings,
    parse_port,
    parse_size,
    parse_transports,
    socket_default,
    transports_default,
)
from kvmesh.transport.limits import GIB
from kvmesh.transport.nixl.settings import NIXL_PLUGINS, NixlSettings

MEMORY_DEFAULT = f"{ARENA_BYTES_DEFAULT // GIB}GiB"

Memory = Annotated[str, flag("--memory", metavar="SIZE", help="The size of the arena, for example 64GiB.")]
HugePages = Annotated[
    bool, flag("--huge-pages", help="Allocate the arena from the host's reserved huge pages (vm.nr_hugepages).")
]


def agent(
    *,
    config: Config = None,
    node: AgentNodeFlags,
    memory: Memory = MEMORY_DEFAULT,
    huge_pages: HugePages = False,
    socket: Annotated[
        Path | None,
        flag(
            "--socket",
            metavar="PATH",
            readable=False,
            show_default="in a directory of this user's",
            help="Where engines and commands on this host reach the agent.",
        ),
    ] = None,
    socket_group: Annotated[
        str,
        flag(
            "--socket-group",
            metavar="GROUP",
            show_default="only the agent's own user",
            help="Let the members of this group use the agent, too.",
        ),
    ] = "",
    transports: Annotated[
        str,
        flag(
            "--transports",
            metavar="NAMES",
            show_default="shm,zmq; with RDMA shm,nixl,zmq",
            help=f"What may move chunks to and from peers, the best first; {TRANSPORTS[-1]} always may.",
        ),
    ] = "",
    nixl_plugin: Annotated[
        str, flag("--nixl-plugin", metavar="NAME", help="NIXL's plug-in between hosts: ucx, or libfabric for AWS EFA.")
    ] = NIXL_PLUGINS[0],
    nixl_devices: Annotated[
        str,
        flag(
            "--nixl-devices",
            metavar="NAMES",
            show_default="all",
            help="The RDMA cards that UCX may use between hosts, for example mlx5_0:1,mlx5_1:1.",
        ),
    ] = "",
    nixl_rails: Annotated[
        int, flag("--nixl-rails", metavar="N", show_default="2", help="How many RDMA cards UCX may use for one read.")
    ] = 0,
    engine_events: Annotated[
        list[str] | None,
        flag(
            "--engine-events",
            metavar="URL",
            help="Where an engine publishes its cache events: the map then shows what its GPU holds. URL,URL also "
            "names its replay endpoint. Repeat the flag for more engines; in the variable, separate them with spaces.",
        ),
    ] = None,
    engine_space: Annotated[
        Path | None,
        flag(
            "--engine-space",
            metavar="FILE",
            show_default="told by kvmesh's connector",
            help="The namespace of the engines that publish events.",
        ),
    ] = None,
    engine: Annotated[
        list[str] | None,
        flag("--engine", metavar="URL", help="Where routers reach an engine that uses this agent; repeat it for more."),
    ] = None,
    keep_share: Annotated[
        float,
        flag(
            "--keep-share",
            metavar="SHARE",
            help="How much of the memory may be kept for those who said that they will come back.",
        ),
    ] = 0.5,
    disk: Annotated[
        list[str] | None,
        flag(
            "--disk",
            metavar="PATH:SIZE",
            help="A folder on a fast disk for chunks that memory has no room for, such as /mnt/nvme:800GiB; repeat it "
            "for each device.",
        ),
    ] = None,
    disk_write: Annotated[
        str,
        flag(
            "--disk-write",
            metavar="asked|all",
            help="What goes there: chunks that two requests have asked for, or all. All wears a busy drive out.",
        ),
    ] = "asked",
    shutdown_s: Annotated[
        float,
        flag(
            "--shutdown-s",
            metavar="SECONDS",
            help="How long an agent that is stopped may save its memory to disk.",
        ),
    ] = 20.0,
    output: OutputFlags,
) -> int:
    """Run this host's node. It keeps chunks in shared memory, and shares them with its peers."""
    settings = AgentSettings(
        **node.settings(),
        log_level=output.log_level,
        memory_bytes=parse_size(memory),
        huge_pages=huge_pages,
        socket=socket or socket_default(),
        socket_group=socket_group,
        transports=parse_transports(transports) if transports else transports_default(),
        nixl=NixlSettings(nixl_plugin, nixl_devices, nixl_rails),
        engine_events=tuple(engine_events or ()),
        engine_space=engine_space,
        engines=split_addresses(engine),
        keep_share=keep_share,
        disks=tuple(disk or ()),
        disk_write=disk_write,
        shutdown_s=shutdown_s,
    )
    from kvmesh.node.agent import run

    return output.run(run, settings)


def controller(*, config: Config = None, node: NodeFlags, output: OutputFlags) -> int:
    """Run a controller. It follows every node, answers where chunks are, and shows the map."""
    settings = ControllerSettings(**node.settings("-controller"), log_level=output.log_level)
    from kvmesh.node.controller import run

    return output.run(run, settings)


def router(
    *,
    config: Config = None,
    port: Annotated[
        str, flag("--port", metavar="N", help="The port for requests to engines; 0 takes any free one.")
    ] = str(ROUTER_PORT_DEFAULT),
    backend: Annotated[
        list[str] | None,
        flag(
            "--backend",
            metavar="NAME=URL",
            help="An engine, and the node whose agent it uses; repeat it for more. Those that agents know by --engine "
            "need none.",
        ),
    ] = None,
    max_wait: Annotated[
        float | None,
        flag(
            "--max-wait",
            metavar="SECONDS",
            show_default="it waits",
            help="Refuse a request with status 429 if it would wait longer for every engine.",
        ),
    ] = None,
    gateway_port: Annotated[
        str | None,
        flag(
            "--gateway-port",
            metavar="N",
            show_default="none",
            help="The port where gateways ask for the best engine, as Kubernetes' inference extension has it; 0 takes "
            "any free one.",
        ),
    ] = None,
    gateway_tls: Annotated[bool, flag("--gateway-tls", help="Speak TLS there, as some gateways want it.")] = False,
    shutdown_s: Annotated[
        float,
        flag("--shutdown-s", metavar="SECONDS", help="How long answers may go on when the router is stopped."),
    ] = 20.0,
    node: NodeFlags,
    output: OutputFlags,
) -> int:
    """Run a proxy for OpenAI's API. It sends each request to the engine that answers soonest."""
    settings = RouterSettings(
        **node.settings("-router"),
        log_level=output.log_level,
        port=parse_port(port, flag="--port"),
        backends=split_addresses(backend),
        max_wait_s=inf if max_wait is None else max_wait,
        gateway_port=None if gateway_port is None else parse_port(gateway_port, flag="--gateway-port"),
        gateway_tls=gateway_tls,
        shutdown_s=shutdown_s,
    )
    from kvmesh.router.process import run

    return output.run(run, settings)
