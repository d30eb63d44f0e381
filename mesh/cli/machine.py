"""``kvmesh doctor`` and ``kvmesh demo``: the first commands of a new user."""

from __future__ import annotations

import contextlib
import os
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import KVMeshError, SettingsError
from kvmesh.cli.bench import GBIT_BYTES, MODELS, MODELS_DEFAULT
from kvmesh.cli.flags import options
from kvmesh.cli.flags.node_flags import AgentNodeFlags, Config, OutputFlags
from kvmesh.cli.flags.options import AsJson, is_typed
from kvmesh.cli.flags.peers import find_peer
from kvmesh.cli.output.printing import Column, counted, print_json, print_line, print_table
from kvmesh.cli.processes import AgentFlags
from kvmesh.config.settings import (
    GOSSIP_PORT_DEFAULT,
    is_loopback,
    parse_address,
    parse_port,
    parse_size,
    socket_default,
    with_default_port,
)

if TYPE_CHECKING:
    from kvmesh.cli.doctor.finding import Finding


Peer = Annotated[
    str | None,
    typer.Option(metavar="HOST[:PORT]", help="Check connectivity to the peer at this gossip address instead."),
]
Gpu = Annotated[bool, typer.Option("--gpu", help="Check the correctness and bandwidth of GPU copies instead.")]
Answers = Annotated[
    bool,
    typer.Option("--answers", help="Check running engines' answers after a hit from a peer instead."),
]
Pairs = Annotated[
    list[str] | None,
    typer.Option(
        metavar="WRITER,READER",
        help="For --answers: two nodes or engine URLs to try. Repeatable.",
        show_default="all engines",
    ),
]
Controller = Annotated[
    str | None,
    typer.Option(metavar="HOST[:PORT]", help="Check only the cluster, through the node at this mesh address."),
]

DOCTOR_FLAGS_SHOWN = (
    "peer", "gpu", "controller", "config", "socket", "key_file", "label", "bind", "join", "mesh_port", "gossip_port",
    "http_port", "memory", "huge_pages", "disk", "as_json", "answers", "pair",
)  # fmt: skip


def doctor(
    context: typer.Context,
    *,
    peer: Peer = None,
    gpu: Gpu = False,
    answers: Answers = False,
    pair: Pairs = None,
    controller: Controller = None,
    config: Config = None,
    node: AgentNodeFlags,
    agent_flags: AgentFlags,
    output: OutputFlags,
) -> int:
    """Check this host and its cluster, and suggest fixes.

    It reads the configuration and any flags as the agent would, and checks whether an agent would work with them. The
    exit code is 1 only for a problem of this host.

    Only --answers sends inference requests. It needs the cluster key, and any API key in the environment variable
    KVMESH_ENGINE_API_KEY. Its exit code is 1 if answers change, and 2 if the check is not proven.
    """
    if pair and not answers:
        raise SettingsError("--pair selects the engines of --answers: give both")
    if answers and (gpu or peer is not None):
        raise SettingsError("--answers is a separate check: give it without --gpu and --peer")
    if gpu and peer is not None:
        raise SettingsError("--gpu and --peer are separate checks: give one of them")
    if controller is not None and (gpu or peer is not None):
        raise SettingsError("--controller is a separate check: give it without --gpu and --peer")

    if answers:
        from kvmesh.cli.doctor.answers import check_answers

        socket = agent_flags.socket if is_typed(context, "socket") else None
        open_entry = partial(options.open_cluster_client, socket, controller, node.key_file, config)
        return check_answers(open_entry, node.key_file, pair or (), as_json=output.as_json)

    if gpu:
        findings = _gpus()
    elif peer is not None:
        peer = with_default_port(peer, GOSSIP_PORT_DEFAULT)
        findings = [*_probe(peer, node.key_file, node.label), *_speed(peer, agent_flags.socket)]
    elif controller is not None:
        findings = _cluster(controller, node.key_file, config)
    else:
        findings = _host(node, agent_flags, output.log_level, config)

    problems = sum(finding.status == "problem" for finding in findings)
    warnings = sum(finding.status == "warning" for finding in findings)
    if output.as_json:
        print_json({"findings": [asdict(finding) for finding in findings], "problems": problems, "warnings": warnings})
    else:
        _print_findings(findings)
        print_line(f"{counted(problems, 'problem')}, {counted(warnings, 'warning')}")
    return 1 if problems else 0


def _host(node: AgentNodeFlags, agent_flags: AgentFlags, log_level: str, config: Path | None) -> list[Finding]:
    from kvmesh.cli.doctor.agent_settings import check_settings
    from kvmesh.cli.doctor.checks import examine
    from kvmesh.cli.doctor.finding import Finding
    from kvmesh.cli.doctor.local_router import with_local_router
    from kvmesh.config.addresses import bind_address

    ports = parse_port(node.mesh_port), parse_port(node.gossip_port, flag="--gossip-port")
    socket = agent_flags.socket or socket_default()
    memory_bytes = parse_size(agent_flags.memory)
    findings = examine(socket, bind_address(node.bind), *ports, memory_bytes, options.open_mesh, agent_flags.huge_pages)

    try:
        settings = agent_flags.settings(node, log_level)
    except SettingsError as error:
        return [*findings, Finding("settings", "problem", str(error))]

    agent_runs = any(finding.name == "agent" and finding.status == "ok" for finding in findings)
    if not (agent_runs or is_loopback(bind_address(node.bind))):
        findings = [finding for finding in findings if finding.name != "other machines"]
    findings += check_settings(settings, agent_runs=agent_runs)

    if os.path.lexists(socket):  # an agent runs here, or has crashed
        return findings

    local = with_local_router(findings, bind_address(node.bind), settings.mesh_port, settings.key_file)
    has_no_node = local is findings
    if has_no_node and config is not None and settings.join:
        with contextlib.suppress(KVMeshError):  # the checks of the seeds and the key say why
            return findings + _cluster(None, settings.key_file, config)
    return local


def _cluster(address: str | None, key_file: Path | None, config: Path | None) -> list[Finding]:
    from kvmesh.cli.doctor.running import check_running

    with options.open_cluster_client(None, address, key_file, config) as client:
        return check_running(client, is_local=False)


def _gpus() -> list[Finding]:
    from kvmesh.cli.doctor.finding import Finding
    from kvmesh.cli.doctor.software import version_of

    if version_of("torch") is None:
        return [Finding("gpus", "problem", "torch is not installed", "run it in the engine's environment")]
    from kvmesh.cli.doctor.gpus import examine_gpus

    return examine_gpus()


def _probe(peer: str, key_file: Path | None, label: str) -> list[Finding]:
    from kvmesh.cli.doctor.probe import KEY_OR_LABEL, NO_KEY_THERE, probe, probe_seed
    from kvmesh.config.user_key import user_key_for
    from kvmesh.discovery.gossip.wire.keyring import Keyring

    host, port = parse_address(peer, flag="--peer", port=GOSSIP_PORT_DEFAULT)
    if key_file is not None:
        return probe(host, port, Keyring.load(key_file), label)

    own = user_key_for(host)
    is_own_node = own is not None and probe_seed(host, port, own, label).what not in (KEY_OR_LABEL, NO_KEY_THERE)
    return probe(host, port, own if is_own_node else None, label)


def _speed(peer: str, agent: Path | None) -> list[Finding]:
    """The bandwidth from the peer, if this host's agent has measured it."""
    from kvmesh.cli.doctor.finding import Finding

    with contextlib.suppress(KVMeshError), options.open_cluster_client(agent, None) as client:
        rate = find_peer(peer, client.nodes()["nodes"])["bytes_per_s"]
        if rate:
            tokens = rate / MODELS[MODELS_DEFAULT[0]].kv_bytes_per_token
            what = f"{rate / GBIT_BYTES:.1f} Gbit/s measured: {tokens:,.0f} tokens/s of {MODELS_DEFAULT[0]}"
            return [Finding("speed", "ok", what)]
    return []


def _print_findings(findings: list[Finding]) -> None:
    columns: tuple[Column[Any], ...] = (Column("check"), Column("status"), Column("finding", prose=True))
    print_table(columns, [[finding.name, finding.status, finding.what] for finding in findings])

    advice = list(dict.fromkeys((finding.name, finding.advice) for finding in findings if finding.advice))
    if advice:
        print_line("")
        print_table((Column("check"), Column("what to do", prose=True)), advice)
    print_line("")


def demo(
    model: Annotated[
        str | None,
        typer.Option(metavar="PATH", help="A transformers model directory.", show_default="SmolLM2-135M-Instruct"),
    ] = None,
    stay: Annotated[
        bool, typer.Option("--stay", help="Then keep it running, with a router, traffic and the web UI, until Ctrl-C.")
    ] = False,
    as_json: AsJson = False,
) -> int:
    """Run a demo of KV cache sharing on this host. It starts a controller, three agents and two engines."""
    from kvmesh.tools.demo.main import run

    return run(json=as_json, model=model, stay=stay)
