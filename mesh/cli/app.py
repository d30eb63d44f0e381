"""The list of all commands, and the flags of ``kvmesh`` itself."""

from __future__ import annotations

from typing import Annotated

import typer

from kvmesh.cli import bench, chunks, cluster, gossipkeys, machine, processes, replay
from kvmesh.cli.check import check
from kvmesh.cli.explain import explain, inspect
from kvmesh.cli.options import with_flag_groups
from kvmesh.cli.top import top
from kvmesh.cli.warm import warm


def _version(wanted: bool) -> None:
    if wanted:
        from kvmesh.version import __version__

        typer.echo(f"kvmesh {__version__}")
        raise typer.Exit


# Plain help: that of rich takes 0.15 s more, and has the same content.
app = typer.Typer(rich_markup_mode=None, pretty_exceptions_enable=False)


@app.callback(epilog="Exit codes: 0 found or done, 1 nothing found, 2 an error. Every command takes --json.")
def kvmesh(
    version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=_version, help="Show the version and exit.")
    ] = False,
) -> None:
    """Share the KV cache of LLM inference engines between machines."""


for command in (
    processes.agent,
    processes.controller,
    processes.router,
    cluster.nodes,
    cluster.map_,
    cluster.locate,
    cluster.route,
    explain,
    inspect,
    top,
    replay.replay,
    gossipkeys.keys,
    chunks.put,
    chunks.get,
    chunks.pin,
    chunks.unpin,
    chunks.evict,
    warm,
    check,
    gossipkeys.keygen,
    machine.doctor,
    machine.demo,
):
    app.command(name=command.__name__.rstrip("_"))(with_flag_groups(command))
app.add_typer(bench.app, name="bench")
