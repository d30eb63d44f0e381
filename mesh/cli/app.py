"""The list of all commands, and the flags of ``kvmesh`` itself."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from kvmesh.cli import bench, chunks, cluster, gossipkeys, machine, processes, replay
from kvmesh.cli.breaks import breaks
from kvmesh.cli.cache_map import map_
from kvmesh.cli.check import check
from kvmesh.cli.drain import drain
from kvmesh.cli.explain import explain, inspect
from kvmesh.cli.flags.options import with_flag_groups
from kvmesh.cli.flags.units import accept_units
from kvmesh.cli.launch.init import init
from kvmesh.cli.launch.run import RUN_FLAGS_SHOWN, run, stop
from kvmesh.cli.purge import purge
from kvmesh.cli.top import top
from kvmesh.cli.warm import warm

COMMAND_GROUPS = {
    "Run": ("init", "run", "router", "stop", "agent", "controller", "demo"),
    "Inspect the cluster": ("nodes", "top", "map", "locate", "route", "explain", "breaks", "inspect"),
    "Manage the cache": ("warm", "put", "get", "pin", "unpin", "evict", "purge", "drain"),
    "Security": ("keygen", "keys"),
    "Test and measure": ("doctor", "bench", "replay", "check"),
}
"""The headings of ``kvmesh --help``, and the commands under each."""

AGENT_FLAG_GROUPS = {
    "Essential": "memory engine bind join key_file name config",
    "Cache": "disk disk_write ephemeral_disks cache_node quota quota_by keep_share huge_pages shutdown_s",
    "Engines": "socket socket_group engine_events engine_space",
    "Network": "mesh_port gossip_port http_port http_loopback advertise advertise_mesh_port insecure",
    "Transfers": "zone cross_zones transports bulk nixl_plugin nixl_devices nixl_rails",
    "Discovery": "membership profile label state_dir map_entries",
}


class AgentCommand(TyperCommand):
    """Lists the flags under the headings of `AGENT_FLAG_GROUPS`."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the flags' help by group. Flags without a group come last, under "Other"."""
        records = {flag.name: record for flag in self.get_params(ctx) if (record := flag.get_help_record(ctx))}
        groups = {heading: [*map(records.pop, names.split())] for heading, names in AGENT_FLAG_GROUPS.items()}

        with formatter.section("Options"):
            for heading, rows in (groups | {"Other": [*records.values()]}).items():
                formatter.write(f"\n {heading}:\n")
                formatter.write_dl(rows)


class GroupedCommands(TyperGroup):
    """Lists the commands under the headings of `COMMAND_GROUPS`."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        for parameter in (parameter for command in self.commands.values() for parameter in command.params):
            if isinstance(parameter, TyperArgument):  # typer has no setting to hide a type such as <list[Path]>
                parameter.display_type_rich = lambda ctx: None  # type: ignore[method-assign]
            elif isinstance(parameter, TyperOption):
                accept_units(parameter)

        # These commands take all of the agent's flags, but show only a few.
        for name, shown in (("doctor", machine.DOCTOR_FLAGS_SHOWN), ("run", RUN_FLAGS_SHOWN)):
            for parameter in self.commands[name].params:
                if isinstance(parameter, TyperOption) and parameter.name not in shown:
                    parameter.hidden = True
                elif isinstance(parameter, TyperOption) and (name, parameter.name) == ("run", "memory"):
                    parameter.show_default = "by the GPUs' memory"

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the first sentence of each command's help. A narrow terminal wraps it instead of cutting it off."""
        width = max(map(len, self.commands))
        with formatter.section("Commands"):
            for heading, names in COMMAND_GROUPS.items():
                formatter.write(f"\n {heading}:\n")
                formatter.write_dl([(name.ljust(width), self.commands[name].get_short_help_str(200)) for name in names])


def _version(wanted: bool) -> None:
    if wanted:
        from kvmesh.base.version import __version__

        typer.echo(f"kvmesh {__version__}")
        raise typer.Exit


# Use plain-text help: formatting it with `rich` takes 0.15 s longer for the same content.
app = typer.Typer(
    cls=GroupedCommands,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["--help", "-h"]},
)


@app.callback(epilog="Exit codes: 0 success, 1 nothing found, 2 error. Every command takes --json.")
def kvmesh(
    version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=_version, help="Show the version and exit.")
    ] = False,
) -> None:
    """Peer-to-peer KV cache sharing for LLM inference engines."""


for command in (
    init, stop, processes.agent, processes.controller, processes.router, machine.demo,
    cluster.nodes, top, map_, cluster.locate, cluster.route, explain, breaks, inspect,
    warm, chunks.put, chunks.get, chunks.pin, chunks.unpin, chunks.evict, purge, drain,
    gossipkeys.keygen, gossipkeys.keys, machine.doctor, replay.replay, check,
):  # fmt: skip
    command_class = AgentCommand if command is processes.agent else None
    app.command(name=command.__name__.rstrip("_"), cls=command_class)(with_flag_groups(command))
# The flags after the first word of its command are the engine's.
app.command(name="run", context_settings={"allow_interspersed_args": False})(with_flag_groups(run))
app.add_typer(bench.app, name="bench")
