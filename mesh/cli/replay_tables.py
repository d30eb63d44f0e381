"""Prints the results of ``kvmesh replay``: all of one simulation, or a comparison of several cache sizes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvmesh.cli.output import (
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
    printable,
)

TENANTS_SHOWN_MAX = 10
COMPARED = (
    Column("memory", lambda run: run["memory"], number=True),
    Column("disk", lambda run: run["disk"] if run["disk_bytes"] else NOTHING, number=True),
    Column("hit rate", lambda run: f"{run['hit_rate']:.1%}", number=True),
    Column("TTFT p50", lambda run: human_duration(run["ttft_s"]["p50"]), number=True),
    Column("TTFT p90", lambda run: human_duration(run["ttft_s"]["p90"]), number=True),
    Column("prefill load", lambda run: f"{run['load']['mean']:.0%}", number=True),
    Column(
        "disk writes",
        lambda run: human_bytes(run["disk_bytes_written"]) if run["disk_bytes"] else NOTHING,
        number=True,
        spare=True,
    ),
    Column("transferred", lambda run: human_bytes(run["bytes_moved"]), number=True, wide=True),
)


def print_runs(runs: Sequence[Document], sizes: Iterable[tuple[str, str]]) -> None:
    """Print one table for the simulations of one trace. `sizes`: the memory and disk of each, as they were given."""
    first = runs[0]
    if len(runs) == 1:
        print_table((Column("metric"), Column("value", number=True)), _rows(first))
        return

    traffic = f"{counted(first['requests'], 'request')} in {human_age(first['trace']['duration_s'])}"
    print_line(f"{traffic} on {counted(first['nodes'], 'node')}; KV cache per token: {_token_size(first)}\n")
    rows = [{**run, "memory": memory, "disk": disk} for run, (memory, disk) in zip(runs, sizes, strict=True)]
    print_table(COMPARED, rows)
    print_line(
        f"\nMemory and disk are per node. The ideal hit rate (unbounded cache) is {first['unbounded_hit_rate']:.1%}."
    )


def _token_size(document: Document) -> str:
    size = f"{document['kv_bytes_per_token'] / 1000:,.1f} kB"
    return f"{size} (a guess)" if document["kv_bytes_guessed"] else size


def _rows(document: Document) -> list[list[str]]:
    rows = [
        ["requests", human_count(document["requests"])],
        ["trace duration", human_age(document["trace"]["duration_s"])],
        ["tokens per id", human_count(document["trace"]["chunk_tokens"])],
        ["KV cache per token", _token_size(document)],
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
