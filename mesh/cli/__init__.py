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
    recent_requests   explain --last, --misses and --id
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

Flags:

    options           flags that several commands share, and connections to agents and controllers
    node_flags        flags that agent, controller and router share
    config            checks the TOML file
    units             durations and percentages as values
    prompts           the prompt flags of locate, route and explain, and tokenization
    replay_model      the KV size and the rates that replay assumes
    peers             the node that --peer names

Files:

    files             text, JSON, namespaces and token ids
    request_files     inference requests and their logs
    chunkfile         chunks as safetensors
    traces            the request traces of replay
    model_config      the KV cache size from a model's config.json

Output:

    output            tables, JSON, readable sizes and times
    live              tables that refresh every second
    progress          the progress of warm and replay, and the time left
    logs              the log format of agent, controller and router
    isolation         the warning that a node is cut off from its cluster

Everything runs on the main thread. ``kvmesh --help`` must be quick, so these modules import numpy, torch, zmq, asyncio
and rich only when a command needs them. A test checks that.
"""

from kvmesh.cli.entry import main

__all__ = ["main"]
