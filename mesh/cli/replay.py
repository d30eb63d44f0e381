"""``kvmesh replay``: simulates how a cluster would serve a trace of requests, with and without kvmesh."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.cli.bench import GBIT_BYTES
from kvmesh.cli.flags.options import AsJson, is_given
from kvmesh.cli.output.printing import human_bytes, print_json, print_note
from kvmesh.cli.output.progress import Progress
from kvmesh.cli.output.replay_tables import print_runs
from kvmesh.config.settings import DISK_WRITES, parse_size
from kvmesh.tools.replay.defaults import DISK_GB_PER_S, GPU_CACHE_GIB, GPUS, LINK_GBIT, MODEL, TRACE_CHUNK_TOKENS

if TYPE_CHECKING:
    from kvmesh.cli.inputs.workload import Workload
    from kvmesh.tools.replay.model import Gpus, TracedRequest
    from kvmesh.tools.replay.study import Study


def replay(
    context: typer.Context,
    traces: Annotated[
        list[Path],
        typer.Argument(
            metavar="TRACE",
            help="Files or folders: from kvmesh router --trace, request logs, or in Mooncake's format; also .gz.",
        ),
    ],
    nodes: Annotated[int, typer.Option(min=1, max=1024, metavar="N", help="Number of nodes.")] = 4,
    memory: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SIZE",
            help="Memory cache per node. Several are compared: 256GiB,512GiB,1TiB.",
            show_default="--capacity-chunks",
        ),
    ] = None,
    capacity_chunks: Annotated[int, typer.Option(min=1, metavar="C", help="Memory cache per node, in chunks.")] = 8_000,
    gpus: Annotated[int, typer.Option(min=1, max=1024, metavar="N", help="GPUs per node.")] = GPUS,
    gpu_cache: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="The KV cache of a node's GPUs together. vLLM logs that of one as 'Available KV cache memory'.",
            show_default=f"{GPU_CACHE_GIB}GiB per GPU",
        ),
    ] = None,
    policy: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Routing: kvmesh, round-robin, least-loaded, longest-prefix, or as in dynamo, sglang or lmetric.",
        ),
    ] = "kvmesh",
    load: Annotated[
        float | None,
        typer.Option(
            metavar="SHARE",
            help="Scale the request rate to this prefill utilization (0 to 1), assuming an ideal hit rate.",
            show_default="the trace's own rate",
        ),
    ] = None,
    model: Annotated[
        str,
        typer.Option(
            metavar="NAME|PATH",
            help="A model of the trace; or, for the KV size and the speed, a known model or a config.json or its "
            "folder. The default applies only if the trace names no model, and has no KV size.",
        ),
    ] = MODEL,
    kv_bytes_per_token: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="KV cache stored per token, in all shards, such as 46kB.",
            show_default="from the trace or --model",
        ),
    ] = None,
    kv_cache_dtype: Annotated[
        str, typer.Option(metavar="NAME", help="fp8, bfloat16, float16 or float32; auto follows the config.json.")
    ] = "auto",
    prefill: Annotated[
        float | None,
        typer.Option(metavar="TOKENS/S", help="Prefill throughput per node.", show_default="from --model and --gpus"),
    ] = None,
    prefill_halves_at: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="TOKENS",
            help="The position in a prompt at which attention has halved --prefill; 0 for never.",
            show_default="from --model",
        ),
    ] = None,
    output_token_ms: Annotated[
        float | None,
        typer.Option(min=0, metavar="MS", help="Time per output token (TPOT).", show_default="from --model and --gpus"),
    ] = None,
    link: Annotated[float, typer.Option(metavar="GBIT", help="Network bandwidth per node, in Gbit/s.")] = LINK_GBIT,
    disk: Annotated[
        list[str], typer.Option(metavar="SIZE|CHUNKS", help="Disk cache per node. Several are compared: 0,4TB.")
    ] = ["0"],  # noqa: B006 - typer copies it
    disk_rate: Annotated[float, typer.Option(metavar="GB/S", help="Disk read bandwidth per node.")] = DISK_GB_PER_S,
    disk_write: Annotated[
        str, typer.Option(metavar="asked|all", help="Which chunks a full disk takes: asked (requested twice), or all.")
    ] = "asked",
    cache_nodes: Annotated[
        int, typer.Option(min=0, max=1024, metavar="N", help="Nodes without engines (kvmesh agent --cache-node).")
    ] = 0,
    cache_chunks: Annotated[
        int | None,
        typer.Option(min=1, metavar="C", help="Memory per cache node, in chunks.", show_default="--capacity-chunks"),
    ] = None,
    cache_memory: Annotated[
        str | None, typer.Option(metavar="SIZE", help="Memory per cache node.", show_default="--cache-chunks")
    ] = None,
    quota: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=N%",
            help="A soft share of memory for the requests with this tenant field, as for kvmesh agent. Repeatable.",
            show_default="none",
        ),
    ] = None,
    keep: Annotated[
        float,
        typer.Option(
            min=0,
            max=1,
            metavar="SHARE",
            help="Fraction of requests with a later turn that send a retention hint (keep_s). 10% of hints are wrong.",
        ),
    ] = 0.0,
    chunk_tokens: Annotated[
        int,
        typer.Option(
            min=1, metavar="N", help="Tokens per hash id. If omitted, inferred when the default does not fit."
        ),
    ] = TRACE_CHUNK_TOKENS,
    time_unit: Annotated[str, typer.Option(metavar="ms|s", help="The unit of the trace's timestamps.")] = "ms",
    seed: Annotated[int, typer.Option(metavar="N", help="Random seed.")] = 1,
    as_json: AsJson = False,
) -> int:
    """Estimate from a request trace what kvmesh would save.

    It compares kvmesh with sticky sessions, both with the GPUs' caches alone and with local offloading.
    It runs kvmesh's own cache, index and routing code. Engines and network are modeled by their throughput.
    Unless flags give their speed, it is estimated for the model on H100s, and printed.
    """
    from kvmesh.cli.inputs.replay_model import ModelFlags, assumptions_for
    from kvmesh.cli.inputs.workload import read_workload
    from kvmesh.keys.quotas import parse_quotas
    from kvmesh.tools.replay.baselines import POLICIES
    from kvmesh.tools.replay.model import Machine
    from kvmesh.tools.replay.study import Sizes, Study

    if policy not in POLICIES:
        raise SettingsError(f"--policy {policy!r}: use one of {', '.join(POLICIES)}")
    if disk_write not in DISK_WRITES:
        raise SettingsError(f"--disk-write {disk_write!r}: use one of {', '.join(DISK_WRITES)}")
    _check_positive({"--prefill": prefill, "--link": link, "--disk-rate": disk_rate, "--load": load})
    _check_cache_nodes(cache_nodes, cache_chunks, cache_memory)
    if (memory and is_given(context, "capacity_chunks")) or (cache_memory and cache_chunks):
        raise SettingsError("give a memory size either in bytes or in chunks, not both")
    quotas = parse_quotas(quota or ())

    wanted_model = model if is_given(context, "model") else None
    workload = read_workload(
        traces,
        wanted_model,
        chunk_tokens if is_given(context, "chunk_tokens") else None,
        time_unit if is_given(context, "time_unit") else None,
    )
    if quotas:
        _note_absent_tenants(quotas.names.values(), workload.requests)

    given_rates = {"prefill": prefill, "prefill_halves_at": prefill_halves_at, "output_token_ms": output_token_ms}
    model_flags = ModelFlags(wanted_model, kv_bytes_per_token, kv_cache_dtype, given_rates)
    token_bytes, rates, assumed_fields = assumptions_for(workload, model_flags, gpus)

    chunk_bytes = workload.chunk_tokens * token_bytes
    memories = {size: _chunks(size, "--memory", chunk_bytes) for size in _sizes(memory or (), "--memory")}
    memories = memories or {human_bytes(capacity_chunks * chunk_bytes): capacity_chunks}
    disks = {size: _disk_chunks(size, chunk_bytes) for size in _sizes(disk, "--disk")}
    if cache_memory:
        cache_chunks = _chunks(cache_memory, "--cache-memory", chunk_bytes)

    machine = Machine(
        prefill_tokens_per_s=rates.prefill,
        output_token_s=rates.output_token_ms / 1000,
        link_bytes_per_s=link * GBIT_BYTES,
        chunk_tokens=workload.chunk_tokens,
        chunk_bytes=chunk_bytes,
        disk_bytes_per_s=disk_rate * 1e9,
        disk_writes_all=disk_write == "all",
        cache_nodes=cache_nodes,
        quotas=quotas,
        prefill_slowdown=1 / rates.prefill_halves_at if rates.prefill_halves_at else 0.0,
    )

    node_gpus = _gpus(gpus, gpu_cache, token_bytes, workload)
    sizes = [
        Sizes(memory_chunks, disk_chunks, cache_chunks or memory_chunks)
        for memory_chunks, disk_chunks in product(memories.values(), disks.values())
    ]
    study = Study(workload.requests, nodes, machine, node_gpus, sizes, policy=policy, load=load, keep=keep, seed=seed)

    runs = [run | assumed_fields for run in _simulate(study, workload.requests)]

    if as_json:
        print_json(runs[0] if len(runs) == 1 else {"runs": runs})
    else:
        print_runs(runs, list(product(memories, disks)), is_gpu_cache_default=gpu_cache is None)
    return 0


def _simulate(study: Study, requests: Sequence[TracedRequest]) -> list[dict[str, Any]]:
    """Run all simulations, and show their progress. Returns the JSON document of each size."""
    from kvmesh.tools.replay.workers import run_all, workers_for

    simulations = study.simulations()
    workers = workers_for(sum(len(request.hash_ids) for request in requests))
    work = len(requests) * sum(simulation.cost for simulation in simulations)
    with Progress("simulating", work) as progress:
        return study.documents(run_all(simulations, workers, progress.advance))


def _gpus(count: int, cache: str | None, token_bytes: int, workload: Workload) -> Gpus:
    from kvmesh.tools.replay.model import Gpus

    size = cache or f"{count * GPU_CACHE_GIB}GiB"
    gpus = Gpus(count, parse_size(size, flag="--gpu-cache") // token_bytes)

    too_long = sum(request.input_length > gpus.cache_tokens for request in workload.requests)
    if too_long:
        print_note(
            f"--gpu-cache {size} holds {gpus.cache_tokens:,} tokens; longer prompts, which an engine would refuse, "
            f"run alone on their node: {too_long:,}"
        )
    return gpus


def _check_positive(flags: dict[str, float | None]) -> None:
    for flag, value in flags.items():
        if value is not None and not 0 < value < float("inf"):
            raise SettingsError(f"{flag} {value}: give a number above 0")


def _check_cache_nodes(cache_nodes: int, cache_chunks: int | None, cache_memory: str | None) -> None:
    if (cache_chunks or cache_memory) and not cache_nodes:
        flag = "--cache-chunks" if cache_chunks else "--cache-memory"
        raise SettingsError(f"{flag} is the size of cache nodes: give --cache-nodes, too")


def _note_absent_tenants(tenants: Iterable[str], requests: Sequence[TracedRequest]) -> None:
    absent = set(tenants) - {request.tenant for request in requests}
    if absent:
        print_note(f"no request of the trace has the tenant {', '.join(map(repr, sorted(absent)))}")


def _sizes(values: Iterable[str], flag: str) -> list[str]:
    """The sizes of a repeatable flag, whose values may have commas between sizes, but not within one."""
    sizes = []
    for value in values:
        if re.search(r"(^|,)[1-9]\d{0,2},(0\d|\d+ ?[A-Za-z])", value):
            raise SettingsError(f"{flag} {value}: a comma separates sizes; write for example 1.5TB, or 1TB,5TB")
        sizes += value.split(",")
    return sizes


def _disk_chunks(size: str, chunk_bytes: int) -> int:
    """The value of --disk in chunks: a bare number counts chunks, and a size with a unit counts bytes."""
    if re.fullmatch(r"\d+(_\d+)*", size.strip()):
        return int(size)
    return _chunks(size, "--disk", chunk_bytes)


def _chunks(size: str, flag: str, chunk_bytes: int) -> int:
    chunks = parse_size(size, flag=flag) // chunk_bytes
    if not chunks:
        raise SettingsError(f"{flag} {size} is less than one chunk of {human_bytes(chunk_bytes)}: use a larger size")
    return chunks
