"""Saved runs as a JSON document, and that document as text of at most 80 columns."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.figures import goal_text, ratio_text, value_text, where_text
from benchmarks.serving.goals import goal_figures
from benchmarks.serving.results import Row, Run
from benchmarks.serving.workloads import WORKLOADS

COLUMNS = 80
LAYOUT = "{:<15} {:>7} {:>6} {:>6} {:>6} {:>16} {:>8} {:>6}"
HEADINGS = (
    LAYOUT.format("", "ok/", "cached", "ideal", "", "TTFT ms", "ITL ms", "cores"),
    LAYOUT.format("system", "failed", "%", "%", "req/s", "mean/p50/p90", "mean/p99", "busy %"),
)


def document(runs: Sequence[Run]) -> dict[str, Any]:
    """The machine and the figures, as every benchmark has them, and a row for each run."""
    rows = [run.summary() for run in runs]
    machine = min((run.machine for run in runs), key=lambda here: here["time"])
    return {
        "machine": machine,
        "testbed": str(runs[0].testbed),
        "figures": [figure.document() for figure in goal_figures(rows)],
        "runs": rows,
    }


def text(report: Mapping[str, Any]) -> str:
    """The runs by workload and seed, and then the goals."""
    lines = [_wrap(report["testbed"], 0), "", *HEADINGS]
    for (workload, seed), rows in itertools.groupby(report["runs"], lambda row: (row["workload"], row["seed"])):
        lines += ["", f"{workload}, seed {seed}: {WORKLOADS[workload].summary}", *map(_run_text, rows)]
    lines += ["", "Goals, in the mean of the seeds", *map(_goal_text, report["figures"])]
    return "\n".join([*lines, "", _wrap(where_text(report["machine"]), 0)])


def _run_text(row: Row) -> str:
    name = row["system"]
    if row["skipped"]:
        return _wrap(f"{name:<15} not measured: {row['skipped']}", 16)
    cells = (
        "{ok}/{failed} {cached_percent:.1f} {ideal_blocks_percent:.1f} {requests_per_s:.2f} "
        "{ttft_mean_ms:.0f}/{ttft_p50_ms:.0f}/{ttft_p90_ms:.0f} {itl_mean_ms:.0f}/{itl_p99_ms:.0f} {busy_percent:.0f}"
    )
    words = cells.format_map(row).split()
    words[5] = words[5] if WORKLOADS[row["workload"]].concurrency else "-"  # only two tokens are streamed
    notes = [f"at scale {row['scale']:g}"] * (row["scale"] != 1)
    notes += ["the cores were saturated: its times do not count"] * row["is_saturated"]
    return LAYOUT.format(name, *words) + "".join(f"\n{'':<16}({note})" for note in notes)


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
