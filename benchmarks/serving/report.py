"""Saved runs as a JSON document, and that document as text of at most 80 columns."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.figures import goal_text, ratio_text, value_text, where_text
from benchmarks.serving.goals import Row, goal_figures
from benchmarks.serving.results import Run
from benchmarks.serving.workloads import WORKLOADS

COLUMNS = 80
LAYOUT = "{:<13} {:>7} {:>6} {:>11} {:>5} {:>12} {:>9} {:>10}"
HEADINGS = (
    LAYOUT.format("", "ok/", "cached", "ideal %", "", "TTFT ms", "ITL ms", "CPU s eng."),
    LAYOUT.format("system", "failed", "%", "all/chunks", "req/s", "p50/p99", "p50/p99", "/helpers"),
)


def document(runs: Sequence[Run]) -> dict[str, Any]:
    """The machine and the figures, as every benchmark has them, and a row for each run."""
    rows = [run.summary() for run in runs]
    machine = min((run.machine for run in runs), key=lambda here: here["time"])
    return {"machine": machine, "figures": [figure.document() for figure in goal_figures(rows)], "runs": rows}


def text(report: Mapping[str, Any]) -> str:
    """The runs by workload and seed, and then the goals."""
    lines = list(HEADINGS)
    for (workload, seed), rows in itertools.groupby(report["runs"], lambda row: (row["workload"], row["seed"])):
        lines += ["", f"{workload}, seed {seed}: {WORKLOADS[workload].summary}", *map(_run_text, rows)]
    lines += ["", "Goals", *map(_goal_text, report["figures"])]
    return "\n".join([*lines, "", _wrap(where_text(report["machine"]), 0)])


def _run_text(row: Row) -> str:
    if row["skipped"]:
        return _wrap(f"{row['system']:<13} not measured: {row['skipped']}", 14)
    cells = (
        "{system} {ok}/{failed} {cached_percent:.1f} {ideal_percent:.1f}/{ideal_chunks_percent:.1f} "
        "{requests_per_s:.2f} {ttft_p50_ms:.0f}/{ttft_p99_ms:.0f} {itl_p50_ms:.0f}/{itl_p99_ms:.0f} "
        "{engines_cpu_s:.1f}/{helpers_cpu_s:.1f}"
    )
    note = "" if row["scale"] == 1 else f"\n{'':<14}(at scale {row['scale']:g})"
    return LAYOUT.format(*cells.format_map(row).split()) + note


def _goal_text(figure: Row) -> str:
    if figure["skipped"]:
        return f"{'':<7}{figure['name']}\n" + _wrap(f"{'':<9}not measured: {figure['skipped']}", 9)
    verdict = {True: "met", False: "missed", None: ""}[figure["met"]]
    goal = "goal " + goal_text({**figure, "met": None})
    parts = [value_text(figure), ratio_text(figure) if figure["goal_ratio"] else "", goal]
    lines = [f"{verdict:<7}{figure['name']}", f"{'':<9}{', '.join(filter(None, parts))}"]
    if figure["baseline"]:
        lines.append(f"{'':<9}against {figure['baseline']}: {value_text(figure, 'baseline_value')}".rstrip(": "))
    return "\n".join(lines)


def _wrap(line: str, indent: int) -> str:
    return textwrap.fill(line, COLUMNS, subsequent_indent=" " * indent)
