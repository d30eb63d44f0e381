"""The `kvmesh` command-line interface.

Startup:

    __main__, entry   run a command, and turn errors into exit codes
    stack_limit       the stack size of agent, controller and router
    app               the list of all commands, and the layout of their help

Commands:

    launch            a package: init, run, stop
    processes         agent, controller, router
    machine           doctor, demo; the checks are in the package `doctor`
    cluster           nodes, locate, route
    top               top
    cache_map         map
    explain           explain, inspect
    breaks            breaks
    chunks            put, get, pin, unpin, evict
    warm              warm
    purge             purge
    drain             drain
    gossipkeys        keygen, keys
    rotation          keys rotate
    bench             bench crossover
    bench_wire        bench wire
    replay            replay
    check             check

What they share is in the packages `flags`, `inputs` and `output`.

Everything runs on the main thread. ``kvmesh --help`` must be quick, so these modules import numpy, torch, zmq, asyncio
and rich only when a command needs them. A test checks that.
"""

from kvmesh.cli.entry import main

__all__ = ["main"]
