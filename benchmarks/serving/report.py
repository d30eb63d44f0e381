"""Saved runs as a JSON document, and that document as text of at most 80 columns."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.figures import goal_text, ratio_text, value_text, where_text
from benchmarks.serving.goals import SWEPT_RATE, goal_figures, results_of
from benchmarks.serving.results import Run
from benchmarks.serving.sweep import TTFT_LIMIT_MS, Row
from benchmarks.serving.workloads import WORKLOADS

COLUMNS = 80
LAYOUT = "{:<15} {:>7} {:>6} {:>6} {:>6} {:>16} {:>8} {:>6}"
HEADINGS = (
    LAYOUT.format("", "ok/", "cached", "ideal", "", "TTFT ms", "ITL ms", "cores"),
    LAYOUT.format("system", "failed", "%", "%", "req/s", "mean/p90/p99", "mean/p99", "busy %"),
)


def document(runs: Sequence[Run]) -> dict[str, Any]:
    """The machine and the figures, as every benchmark has them, and a row for each run."""
    rows = [run.summary() for run in runs]
    machine = min((run.machine for run in runs), key=lambda here: here["time"])
    swept = dict.fromkeys((row["workload"], row["seed"], row["system"]) for row in rows if row["rate"])
    results = results_of(rows)
    return {
        "machine": machine,
        "testbed": str(runs[0].testbed),
        "figures": [figure.document() for figure in goal_figures(rows)],
        "runs": rows,
        "sweeps": [
            {
                "workload": workload,
                "seed": seed,
                "system": system,
                "rate": results[workload, seed].value(system, SWEPT_RATE),
            }
            for workload, seed, system in swept
        ],
    }


def text(report: Mapping[str, Any]) -> str:
    """The runs by workload and seed, the sweeps, and then the goals."""
    lines = [_wrap(report["testbed"], 0), "", *HEADINGS]
    for (workload, seed), rows in itertools.groupby(report["runs"], lambda row: (row["workload"], row["seed"])):
        lines += ["", f"{workload}, seed {seed}: {WORKLOADS[workload].summary}", *map(_run_text, rows)]
    if report["sweeps"]:
        lines += ["", f"Highest rate with a p90 TTFT under {TTFT_LIMIT_MS:g} ms", *map(_sweep_text, report["sweeps"])]
    lines += ["", "Goals", *map(_goal_text, report["figures"])]
    return "\n".join([*lines, "", _wrap(where_text(report["machine"]), 0)])


def _run_text(row: Row) -> str:
    name = f"  at {row['rate']:g} req/s" if row["rate"] else row["system"]
    if row["skipped"]:
        return _wrap(f"{name:<15} not measured: {row['skipped']}", 16)
    cells = (
        "{ok}/{failed} {cached_percent:.1f} {ideal_blocks_percent:.1f} {requests_per_s:.2f} "
        "{ttft_mean_ms:.0f}/{ttft_p90_ms:.0f}/{ttft_p99_ms:.0f} {itl_mean_ms:.0f}/{itl_p99_ms:.0f} {busy_percent:.0f}"
    )
    notes = [f"at scale {row['scale']:g}"] * (row["scale"] != 1)
    notes += ["the cores were saturated: its times do not count"] * row["is_saturated"]
    return LAYOUT.format(name, *cells.format_map(row).split()) + "".join(f"\n{'':<16}({note})" for note in notes)


def _sweep_text(row: Row) -> str:
    rate = f"not measured: {row['rate']}" if isinstance(row["rate"], str) else f"{row['rate']:.1f} req/s"
    return _wrap(f"{row['workload']}, seed {row['seed']}, {row['system']}: {rate}", 4)


def _goal_text(figure: Row) -> str:
    if figure["skipped"]:
        return _wrap(f"{'':<7}{figure['name']}", 9) + "\n" + _wrap(f"{'':<9}not measured: {figure['skipped']}", 9)
    verdict = {True: "met", False: "missed", None: ""}[figure["met"]]
    goal = "goal " + goal_text({**figure, "met": None})
    parts = [value_text(figure), ratio_text(figure) if figure["goal_ratio"] else "", goal]
    lines = [_wrap(f"{verdict:<7}{figure['name']}", 9), f"{'':<9}{', '.join(filter(None, parts))}"]
    if figure["baseline"]:
        lines.append(f"{'':<9}against {figure['baseline']}: {value_text(figure, 'baseline_value')}".rstrip(": "))
    return "\n".join(lines)


def _wrap(line: str, indent: int) -> str:
    return textwrap.fill(line, COLUMNS, subsequent_indent=" " * indent)
