"""The `kvmesh` command-line interface.

The modules:

    entry                    runs a command, and makes exit codes of errors
    app                      the list of all commands
    processes                agent, controller, router; with `node_flags` and `config`, the TOML file
    cluster, explain, top    questions about the cluster
    chunks, gossipkeys       changes of chunks and of keys
    machine, bench, replay   doctor, demo; bench; replay
    options, output, live    shared flags, tables, tables that are refreshed
    files, chunkfile         the files that commands read and write

Everything runs on the main thread. ``kvmesh --help`` must be quick, so these modules import numpy, torch, zmq, asyncio
and rich only when a command needs them. A test checks that.
"""

from kvmesh.cli.entry import main

__all__ = ["main"]
