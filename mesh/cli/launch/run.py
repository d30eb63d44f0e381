"""``kvmesh run`` starts an engine with kvmesh, and its host's agent if need be. ``kvmesh stop`` stops that agent."""

from __future__ import annotations

import dataclasses
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvmesh.base.errors import KVMeshError, SettingsError
from kvmesh.cli.flags.node_flags import AgentNodeFlags, Config
from kvmesh.cli.flags.options import AgentSocket, AsJson, ConfigFile, agent_socket, is_given, is_typed
from kvmesh.cli.output.printing import human_bytes, print_json, print_line, print_note
from kvmesh.cli.processes import AgentFlags
from kvmesh.config.settings import AgentSettings, is_loopback, parse_address, parse_url, socket_default

if TYPE_CHECKING:
    from kvmesh.cli.launch.engines import EngineCommand

RUN_FLAGS_SHOWN: Final = ("config", "memory", "engine", "socket", "disk", "as_json")
OWN_PARAMETERS: Final = ("command", "as_json")
"""The parameters of ``run`` that it does not pass to the agent."""


def run(
    context: typer.Context,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="COMMAND", help="The command of vLLM or SGLang, after --.")
    ] = None,
    *,
    config: Config = None,
    node: AgentNodeFlags,
    agent_flags: AgentFlags,
    as_json: AsJson = False,
) -> int:
    """Run an engine with kvmesh, and this host's agent.

    It starts the agent unless one responds. It adds the connector and the engine's URL to the command, keeps your own
    settings, prints the result, and becomes that command. Another program only gets the agent's socket in
    KVMESH_SOCKET. Without a command, only the agent is started.

    A new agent takes any flags of `kvmesh agent`. Without --memory, it gets twice the GPUs' KV cache, but at most half
    of the available memory. It outlives the engine: `kvmesh stop` ends it. Under systemd and Kubernetes, no agent is
    started.
    """
    from kvmesh.agent.sessions.socket_file import listens
    from kvmesh.cli.launch.command_line import shell_line, without_secrets
    from kvmesh.cli.launch.engine_url import start_check
    from kvmesh.cli.launch.engines import engine_command

    if command and shutil.which(command[0]) is None:
        raise SettingsError(f"there is no program {command[0]}: activate the engine's environment")
    engine = engine_command(command or ())

    own_socket = engine and engine.settings.get("socket")
    socket = Path(str(own_socket or agent_flags.socket or socket_default())).absolute()
    settings = dataclasses.replace(agent_flags, socket=socket).settings(node, "info")
    log = _ensure_agent(context, settings, config)
    if not command:
        if as_json:
            print_json({"socket": str(socket), "agent_log": log})
        return 0 if listens(socket) else 1

    variables = {"KVMESH_SOCKET": str(socket)}
    url = ""
    if engine is None:
        print_note("that is no command of vLLM or SGLang, so it runs unchanged, with no connector added")
    else:
        command, url = _complete(engine, settings, is_url_given=is_typed(context, "engine"))
        variables |= engine.variables

    shown = without_secrets(command)
    if as_json:
        print_json({"command": shown, "variables": variables, "engine_url": url, "agent_log": log}, one_line=True)
    else:
        print_note(f"running: {shell_line(shown, variables)}")

    if url:
        start_check(url, socket)
    return _become(command, variables)


def _ensure_agent(context: typer.Context, settings: AgentSettings, config: Path | None) -> str | None:
    """Start the agent if this command should. Returns the path of its log if it has."""
    from kvmesh.agent.sessions.socket_file import listens
    from kvmesh.cli.launch import host_agent

    if manager := host_agent.service_manager():
        if not listens(settings.socket):
            print_note(
                f"no agent responds at {settings.socket} yet. Under {manager} it is a service of its own: the engine "
                "shares nothing until `kvmesh agent` runs"
            )
        return None

    with host_agent.start_lock(settings):
        if not listens(settings.socket):
            return _start_agent(context, settings, config)

    print_note(f"this host's agent runs already, at {settings.socket}")
    if ignored := {flag.partition("=")[0] for flag in _typed_flags(context)} - {"--config", "--socket", "--engine"}:
        print_note(f"it keeps its settings: to apply {', '.join(sorted(ignored))}, run `kvmesh stop` first")
    return None


def _start_agent(context: typer.Context, settings: AgentSettings, config: Path | None) -> str:
    from kvmesh.cli.launch import host_agent
    from kvmesh.cli.launch.agent_memory import size_memory

    flags = [*_typed_flags(context), f"--socket={settings.socket}"]
    why = "as configured"
    if not is_given(context, "memory"):
        memory_bytes, why = size_memory(huge_pages=settings.huge_pages)
        flags.append(f"--memory={memory_bytes}")

    taken = [name for name in host_agent.ports_of_router(settings) if not is_given(context, name)]
    flags += [f"--{name.replace('_', '-')}=0" for name in taken]

    log = host_agent.log_path(settings)
    facts = host_agent.start_agent(flags, log)
    address = facts["mesh_address"]
    print_note(f"started the agent {facts['name']} at {address}, with {config or 'no configuration file'}")
    print_note(f"its cache takes {human_bytes(facts['memory_bytes'])}: {why}")
    print_note(f"its log is {log}. It outlives the engine, until `kvmesh stop`")

    if taken:
        print_note("it has taken free ports, since a router or controller has the default ones: see `kvmesh nodes`")
    if is_loopback(parse_address(address, flag="--bind")[0]):
        print_note("it shares only within this host: `kvmesh init` sets up a cluster")
    return str(log)


def _typed_flags(context: typer.Context) -> list[str]:
    """The agent's flags on this command line. It reads the environment and the configuration file by itself."""
    flags = []
    for parameter in context.command.params:
        name = str(parameter.name)
        if name in OWN_PARAMETERS or not is_typed(context, name):
            continue

        value = context.params[name]
        values = value if isinstance(value, (list, tuple)) else [value]
        flags += [parameter.opts[0] if each is True else f"{parameter.opts[0]}={each}" for each in values]
    return flags


def _complete(engine: EngineCommand, settings: AgentSettings, *, is_url_given: bool) -> tuple[list[str], str]:
    """The engine's whole command, and its URL for routers, which is empty if it has none."""
    from kvmesh.cli.launch.engine_url import derive_url

    address, named = _place_in_cluster(settings)
    if engine.takes_requests and not engine.settings.get("engine_url"):
        given = [parse_url(url, flag="--engine") for url in settings.engines]
        is_certain = is_url_given and len(given) == 1
        engine.settings["engine_url"] = given[0] if is_certain else derive_url(engine, address, given or named)

    listen_at = address
    if not is_loopback(address):
        listen_at = "::" if ":" in address else "0.0.0.0"  # noqa: S104 - for routers on other hosts
        if is_loopback(engine.host):
            print_note(f"with --host {engine.host}, only a router on this host can send requests to this engine")

    words = engine.words(listen_at)
    url = engine.settings.get("engine_url") if engine.takes_requests else None
    return words, parse_url(str(url), flag="engine_url") if url else ""


def _place_in_cluster(settings: AgentSettings) -> tuple[str, list[str]]:
    """The IP address at which the cluster reaches this process, and the engine URLs that its agent knows."""
    import kvmesh
    from kvmesh.cli.launch.host_agent import service_manager
    from kvmesh.config.addresses import advertised_address, bind_address

    if service_manager() == "Kubernetes":  # each pod has its own address
        addresses = (advertised_address(settings.join, is_v6=is_v6) for is_v6 in (False, True))
        return next(filter(None, addresses), "127.0.0.1"), []

    try:
        with kvmesh.connect(settings.socket) as mesh:
            return parse_address(mesh.nodes()["nodes"][0]["address"], flag="--bind")[0], mesh.engine_urls()
    except KVMeshError as error:
        if settings.socket.exists():  # the engine starts anyway, and keeps trying to connect
            print_note(str(error))

    bind = bind_address(settings.bind)
    if bind not in ("0.0.0.0", "::"):  # noqa: S104
        return bind, []
    return advertised_address(settings.join, is_v6=":" in bind) or "127.0.0.1", []


def _become(command: list[str], variables: dict[str, str]) -> int:
    """Replace this process by the command, so this never returns."""
    sys.stdout.flush()
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the command would inherit that
        signal.signal(number, signal.SIG_DFL)

    try:
        os.execvpe(command[0], command, os.environ | variables)  # noqa: S606
    except OSError as error:
        raise SettingsError(f"cannot run {command[0]}: {error.strerror}") from None


def stop(*, agent: AgentSocket = None, config: ConfigFile = None, as_json: AsJson = False) -> int:
    """Stop this host's agent. It first drains its cache to its disks or its peers.

    That is what SIGTERM does, within the agent's --shutdown-s, and this command waits for it. `kvmesh drain` can take
    longer, and reports what has moved, but needs a peer. Engines keep serving. The exit code is 1 if no agent runs.
    """
    from kvmesh.cli.launch.host_agent import agent_process, stop_process

    socket = agent_socket(agent, config)
    pid = agent_process(socket)
    if pid:
        print_note(f"stopping the agent (process {pid})")
        stop_process(pid)

    if as_json:
        print_json({"stopped": bool(pid), "pid": pid or None, "socket": str(socket)})
    elif pid:
        print_line("the agent has stopped")
    else:
        print_note(f"no agent runs at {socket}")
    return 0 if pid else 1
