"""``kvmesh replay``: simulates how a cluster would serve a trace of requests."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.cli.bench import GBIT_BYTES, MODELS
from kvmesh.cli.options import AsJson
from kvmesh.cli.output import (
    Column,
    human_age,
    human_bytes,
    human_count,
    human_duration,
    print_json,
    print_note,
    print_table,
    printable,
)
from kvmesh.settings import DISK_WRITES, parse_size
from kvmesh.transport.errors import SettingsError

if TYPE_CHECKING:
    from kvmesh.replay.model import Machine, TracedRequest

MODEL = "Llama-3.1-70B"
PREFILL_TOKENS_PER_S = 12_300.0
OUTPUT_TOKEN_MS = 38.75
"""The default prefill rate and time per output token are those of Llama 3.3 70B, FP8, on two H100s: a prefill of 5,000
tokens in 0.407 s, and the inter-token latency with 25 concurrent requests.
Source: NVIDIA NIM for LLMs, "Performance" (docs.nvidia.com/nim/benchmarking/llm/1.0.0/performance)."""
LINK_GBIT = 100.0
"""The default link bandwidth: one port of a typical NIC in an H100 server."""
DISK_GB_PER_S = 7.0
"""The default disk read bandwidth: that of one PCIe 4 NVMe drive."""
TENANTS_SHOWN_MAX = 10
TRACE_CHUNK_TOKENS = 512
"""The number of tokens per hash id in Mooncake's published traces."""


def replay(
    context: typer.Context,
    trace: Annotated[
        Path,
        typer.Argument(
            metavar="TRACE", help="JSON lines with timestamp, input_length, output_length and hash_ids; also .gz."
        ),
    ],
    nodes: Annotated[int, typer.Option(min=1, max=1024, metavar="N", help="Number of nodes.")] = 4,
    memory: Annotated[
        str | None,
        typer.Option(metavar="SIZE", help="Memory cache per node, such as 512GiB.", show_default="--capacity-chunks"),
    ] = None,
    capacity_chunks: Annotated[int, typer.Option(min=1, metavar="C", help="Memory cache per node, in chunks.")] = 8_000,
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
            metavar="NAME|PATH", help=f"For the KV size: a config.json or its folder, or {', '.join(MODELS)}."
        ),
    ] = MODEL,
    kv_cache_dtype: Annotated[
        str, typer.Option(metavar="NAME", help="fp8, bfloat16, float16 or float32; auto follows the config.json.")
    ] = "auto",
    prefill: Annotated[
        float, typer.Option(metavar="TOKENS/S", help="Prefill throughput per node.")
    ] = PREFILL_TOKENS_PER_S,
    prefill_halves_at: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="TOKENS",
            help="The position in a prompt at which attention has halved --prefill; about 57000 for Llama 70B.",
            show_default="one throughput at all positions",
        ),
    ] = None,
    output_token_ms: Annotated[
        float, typer.Option(min=0, metavar="MS", help="Time per output token (TPOT).")
    ] = OUTPUT_TOKEN_MS,
    link: Annotated[float, typer.Option(metavar="GBIT", help="Network bandwidth per node, in Gbit/s.")] = LINK_GBIT,
    disk: Annotated[str, typer.Option(metavar="SIZE|CHUNKS", help="Disk cache per node, such as 4TB.")] = "0",
    disk_rate: Annotated[float, typer.Option(metavar="GB/S", help="Disk read bandwidth per node.")] = DISK_GB_PER_S,
    disk_write: Annotated[
        str, typer.Option(metavar="asked|all", help="Which chunks to write to disk: asked (requested twice), or all.")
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
    """Simulate a cluster on a request trace, for capacity planning.

    It runs kvmesh's own cache, index and routing code. Engines and network are modeled by their throughput.
    The defaults are a 70B model on two H100s per node, with 100 Gbit/s links.
    """
    from kvmesh.keys.quotas import parse_quotas
    from kvmesh.replay.baselines import POLICIES
    from kvmesh.replay.model import Machine

    if policy not in POLICIES:
        raise SettingsError(f"--policy {policy!r}: use one of {', '.join(POLICIES)}")
    token_bytes = _token_bytes(model, kv_cache_dtype)
    if disk_write not in DISK_WRITES:
        raise SettingsError(f"--disk-write {disk_write!r}: use one of {', '.join(DISK_WRITES)}")
    _check_positive({"--prefill": prefill, "--link": link, "--disk-rate": disk_rate, "--load": load})
    _check_cache_nodes(cache_nodes, cache_chunks, cache_memory)
    if (memory and _is_given(context, "capacity_chunks")) or (cache_memory and cache_chunks):
        raise SettingsError("give a memory size either in bytes or in chunks, not both")
    quotas = parse_quotas(quota or ())

    requests, chunk_tokens = _read_requests(context, trace, chunk_tokens, time_unit)
    if quotas:
        _note_absent_tenants(quotas.names.values(), requests)

    chunk_bytes = chunk_tokens * token_bytes
    if memory:
        capacity_chunks = _chunks(memory, "--memory", chunk_bytes)
    if cache_memory:
        cache_chunks = _chunks(cache_memory, "--cache-memory", chunk_bytes)
    machine = Machine(
        prefill_tokens_per_s=prefill,
        output_token_s=output_token_ms / 1000,
        link_bytes_per_s=link * GBIT_BYTES,
        chunk_tokens=chunk_tokens,
        chunk_bytes=chunk_bytes,
        disk_chunks=_disk_chunks(disk, chunk_bytes),
        disk_bytes_per_s=disk_rate * 1e9,
        disk_writes_all=disk_write == "all",
        cache_nodes=cache_nodes,
        cache_chunks=cache_chunks or capacity_chunks,
        quotas=quotas,
        prefill_slowdown=1 / prefill_halves_at if prefill_halves_at else 0.0,
    )

    document = _simulate(requests, machine, nodes, capacity_chunks, policy=policy, load=load, keep=keep, seed=seed)
    if as_json:
        print_json(document)
    else:
        print_table((Column("metric"), Column("value", number=True)), _rows(document))
    return 0


def _simulate(
    requests: list[TracedRequest],
    machine: Machine,
    nodes: int,
    capacity_chunks: int,
    *,
    policy: str,
    load: float | None,
    keep: float,
    seed: int,
) -> dict[str, Any]:
    """Run the simulation, and return the JSON document of its results."""
    from random import Random

    from kvmesh.replay.baselines import POLICIES
    from kvmesh.replay.hints import hints
    from kvmesh.replay.replay import Replay, unbounded

    best_hit_rate, work = unbounded(requests, machine.chunk_tokens, machine.prefill_slowdown)
    span_s = (requests[-1].timestamp - requests[0].timestamp) / 1000
    speed = 1.0
    if load is not None and span_s:
        speed = span_s * load * nodes * machine.prefill_tokens_per_s / work

    random = Random(seed)  # noqa: S311 - it breaks ties, and draws hints
    keeps = hints(requests, machine.chunk_tokens, keep, random) if keep else ()
    run = Replay(nodes, capacity_chunks, machine, POLICIES[policy], random)
    run.run(requests, speed, keeps=keeps)

    return {
        "policy": policy,
        "nodes": nodes,
        "capacity_bytes": capacity_chunks * machine.chunk_bytes,
        "disk_bytes": machine.disk_chunks * machine.chunk_bytes,
        "cache_nodes": machine.cache_nodes,
        "cache_node_bytes": machine.cache_chunks * machine.chunk_bytes if machine.cache_nodes else 0,
        "trace": {"duration_s": span_s, "chunk_tokens": machine.chunk_tokens},
        "speed": speed,
        "keep_hints": len(keeps),
        **run.document(),
        "unbounded_hit_rate": best_hit_rate,
    }


def _check_positive(flags: dict[str, float | None]) -> None:
    for flag, value in flags.items():
        if value is not None and not 0 < value < float("inf"):
            raise SettingsError(f"{flag} {value}: give a number above 0")


def _check_cache_nodes(cache_nodes: int, cache_chunks: int | None, cache_memory: str | None) -> None:
    if (cache_chunks or cache_memory) and not cache_nodes:
        flag = "--cache-chunks" if cache_chunks else "--cache-memory"
        raise SettingsError(f"{flag} is the size of cache nodes: give --cache-nodes, too")


def _note_absent_tenants(tenants: Iterable[str], requests: list[TracedRequest]) -> None:
    absent = set(tenants) - {request.tenant for request in requests}
    if absent:
        print_note(f"no request of the trace has the tenant {', '.join(map(repr, sorted(absent)))}")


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


def _token_bytes(model: str, kv_dtype: str) -> int:
    from kvmesh.cli.model_config import VALUE_BYTES, kv_bytes_per_token

    if kv_dtype not in ("auto", *VALUE_BYTES):
        raise SettingsError(f"--kv-cache-dtype {kv_dtype!r}: use one of auto, {', '.join(VALUE_BYTES)}")
    if model in MODELS:
        return MODELS[model].kv_bytes_per_token // 2 * VALUE_BYTES.get(kv_dtype, 2)
    if not os.path.exists(model):
        raise SettingsError(f"--model {model!r}: use one of {', '.join(MODELS)}, or the path of a config.json")
    return kv_bytes_per_token(Path(model), kv_dtype)


def _is_given(context: typer.Context, name: str) -> bool:
    return getattr(context.get_parameter_source(name), "name", "") != "DEFAULT"


def _read_requests(
    context: typer.Context, path: Path, chunk_tokens: int, time_unit: str
) -> tuple[list[TracedRequest], int]:
    """Read the trace. Returns its requests, with timestamps in milliseconds, and the number of tokens per hash id.

    Prints a warning if --chunk-tokens or --time-unit does not seem to match the trace.
    """
    from kvmesh.cli import traces

    if time_unit not in ("ms", "s"):
        raise SettingsError(f"--time-unit {time_unit!r}: use ms or s")
    requests = traces.read_trace(path)

    if not traces.fits(requests, chunk_tokens):
        inferred = traces.tokens_per_id(requests)
        misfit = f"input_length does not fit ids of {chunk_tokens} tokens"
        if inferred is None:
            print_note(f"{misfit}, nor any other size: check --chunk-tokens")
        elif _is_given(context, "chunk_tokens"):
            print_note(f"{misfit}; it would fit --chunk-tokens {inferred}")
        else:
            print_note(f"{misfit}: using --chunk-tokens {inferred}, which --capacity-chunks and --disk count too")
            chunk_tokens = inferred

    traces.separate_tenants(requests)
    if traces.chain_ids(requests):
        print_note("the same hash id occurs after different prefixes, so ids are chained with their prefix")

    if time_unit == "s":
        for request in requests:
            request.timestamp *= 1000
    elif not _is_given(context, "time_unit") and (doubt := traces.doubt_of_milliseconds(requests)):
        print_note(f"{doubt}: if they are seconds, pass --time-unit s")
    return requests, chunk_tokens


def _rows(document: dict[str, Any]) -> list[list[str]]:
    rows = [
        ["requests", human_count(document["requests"])],
        ["trace duration", human_age(document["trace"]["duration_s"])],
        ["tokens per id", human_count(document["trace"]["chunk_tokens"])],
        ["memory per node", human_bytes(document["capacity_bytes"])],
    ]
    if document["cache_nodes"]:
        rows.append(["memory per cache node", human_bytes(document["cache_node_bytes"])])

    rows.append(["hit rate", f"{document['hit_rate']:.2%}"])
    for tenant in sorted(document["tenants"], key=lambda tenant: -tenant["blocks"])[:TENANTS_SHOWN_MAX]:
        name = printable(tenant["name"])[:40] or "no tenant"
        rows.append([f"hit rate, {name}", f"{tenant['hit_rate']:.2%}"])
    rows.append(["local hit rate", f"{document['local_hit_rate']:.2%}"])
    if document["disk_bytes"]:
        rows.append(["disk hit rate", f"{document['disk_hit_rate']:.2%}"])
    rows.append(["ideal hit rate (unbounded cache)", f"{document['unbounded_hit_rate']:.2%}"])

    if document["disk_bytes"]:
        rows.append(["written to disks", human_bytes(document["disk_bytes_written"])])
    rows.append(["transferred between nodes", human_bytes(document["bytes_moved"])])
    if document["cache_nodes"]:
        rows.append(["spilled to cache nodes", human_bytes(document["bytes_spilled"])])

    return [
        *rows,
        *([f"TTFT, {name}", human_duration(document["ttft_s"][name])] for name in ("mean", "p50", "p90", "p99")),
        ["prefill utilization, mean", f"{document['load']['mean']:.0%}"],
        ["prefill utilization, busiest node", f"{document['load']['busiest']:.0%}"],
    ]
