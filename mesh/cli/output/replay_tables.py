"""Prints the results of ``kvmesh replay``: what the agents serve, the comparison, and last its conclusion."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from kvmesh.cli.output.printing import (
    NOTHING,
    Column,
    Document,
    counted,
    human_age,
    human_bytes,
    human_count,
    human_duration,
    print_line,
    print_table,
    print_wrapped,
    printable,
)
from kvmesh.tools.replay.conclusion import SET_UPS

TENANTS_SHOWN_MAX = 10
OVERLOADED = "overloaded"


def _figure(title: str, text: Callable[[Document], str], **options: bool) -> Column[Any]:
    """A column of results. A simulation that was stopped has none."""
    return Column(title, lambda row: NOTHING if _is_stopped(row) else text(row), number=True, **options)


HIT_RATE: Column[Any] = Column(
    "hit rate", lambda row: OVERLOADED if _is_stopped(row) else f"{row['hit_rate']:.1%}", number=True
)
COMPARED: tuple[Column[Any], ...] = (
    Column("memory", lambda row: row["memory"], number=True),
    Column("disk", lambda row: row["disk"], number=True),
    Column("set-up", lambda row: SET_UPS[row["name"]]),
    HIT_RATE,
    _figure("prefill", lambda row: _gpu_hours(row["prefill_gpu_hours"])),
    _figure("mean TTFT", lambda row: human_duration(row["ttft_s"]["mean"])),
    _figure("p50", lambda row: human_duration(row["ttft_s"]["p50"]), wide=True),
    _figure("p90", lambda row: human_duration(row["ttft_s"]["p90"]), spare=True),
)
SIZED: tuple[Column[Any], ...] = (
    Column("memory", lambda run: run["memory"], number=True),
    Column("disk", lambda run: run["disk"] if run["disk_bytes"] else NOTHING, number=True),
    HIT_RATE,
    _figure("prefill load", lambda run: f"{run['load']['mean']:.0%}"),
    _figure("disk writes", lambda run: human_bytes(run["disk_bytes_written"]) if run["disk_bytes"] else NOTHING),
    _figure("transferred", lambda run: human_bytes(run["bytes_moved"])),
)


def print_runs(runs: Sequence[Document], sizes: Sequence[tuple[str, str]], *, is_gpu_cache_default: bool) -> None:
    """Print the simulations of one trace. `sizes`: the memory and disk of each, as they were given."""
    runs = [{**run, "memory": memory, "disk": disk} for run, (memory, disk) in zip(runs, sizes, strict=True)]
    _print_cluster(runs[0], is_gpu_cache_default)

    print_line("\nkvmesh's agents alone, as if the GPUs cached nothing:")
    if len(runs) == 1 and not _is_stopped(runs[0]):
        print_table((Column("metric"), Column("value", number=True)), _rows(runs[0]))
    else:
        print_table(SIZED, runs)
        print_wrapped(f"The ideal hit rate (unbounded cache) is {runs[0]['unbounded_hit_rate']:.1%}.")

    print_line("\nWith the GPUs' caches, beside sticky sessions without kvmesh:")
    print_table(COMPARED, _compared_rows(runs))
    print_wrapped("Sizes are per node. TTFTs only rank the rows: they are no prediction.")

    print_line("")
    for run in runs:
        print_wrapped(f"{_sizes_text(run) if len(runs) > 1 else ''}{run['comparison']['conclusion']}")


def _is_stopped(result: Document) -> bool:
    return result["hit_rate"] is None


def _print_cluster(run: Document, is_gpu_cache_default: bool) -> None:
    traffic = f"{counted(run['requests'], 'request')} in {human_age(run['trace']['duration_s'])}"
    print_wrapped(f"{traffic} on {counted(run['nodes'], 'node')}; KV cache per token: {_token_size(run)}")

    comparison = run["comparison"]
    gpus = f"{counted(comparison['gpus'], 'GPU')} with {human_bytes(comparison['gpu_cache_bytes'])} of KV cache"
    print_wrapped(f"Each node has {gpus}{' (the default: set --gpu-cache)' if is_gpu_cache_default else ''}")
    _print_rates(run["rates"], comparison["gpus"])


def _print_rates(rates: Document, gpus: int) -> None:
    halves_at = rates["prefill_halves_at_tokens"]
    slowdown = f", half of that at position {halves_at:,}," if halves_at else " at any position,"
    output_token = human_duration(rates["output_token_s"])
    print_wrapped(
        f"It prefills {rates['prefill_tokens_per_s']:,.0f} tokens/s{slowdown} and takes {output_token} per output token"
    )

    if not rates["estimated"]:
        return
    basis = "an unknown model"
    if rates["model"]:
        basis = (
            f"{rates['model']} ({rates['active_parameters'] / 1e9:,.1f}B active parameters) on {counted(gpus, 'H100')}"
        )
    print_wrapped(f"Estimated for {basis}: {', '.join(rates['estimated'])}")


def _compared_rows(runs: Sequence[Document]) -> list[Document]:
    """The row of the GPUs' caches once, since it has no size, and then the other two for each size."""
    gpu_caches, *_ = runs[0]["comparison"]["rows"]
    rows: list[Document] = [{**gpu_caches, "memory": NOTHING, "disk": NOTHING}]

    for run in runs:
        sizes = {"memory": run["memory"], "disk": run["disk"] if run["disk_bytes"] else NOTHING}
        rows += [{**row, **sizes} for row in run["comparison"]["rows"][1:]]
    return rows


def _sizes_text(run: Document) -> str:
    return f"{run['memory']}, disk {run['disk']}: " if run["disk_bytes"] else f"{run['memory']}: "


def _gpu_hours(hours: float) -> str:
    return f"{hours:,.{1 if hours >= 10 else 2 if hours >= 0.1 else 4}f} GPU h"


def _token_size(document: Document) -> str:
    size = f"{document['kv_bytes_per_token'] / 1000:,.1f} kB"
    return f"{size} (a guess)" if document["kv_bytes_guessed"] else size


def _rows(document: Document) -> list[list[str]]:
    rows = [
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
        ["prefill utilization, mean", f"{document['load']['mean']:.0%}"],
        ["prefill utilization, busiest node", f"{document['load']['busiest']:.0%}"],
    ]
