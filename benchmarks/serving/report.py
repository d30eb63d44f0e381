"""Builds the serving benchmark's report from saved runs: as a JSON document, and as text of at most 80 columns."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from benchmarks.serving.goals import goal_figures
from benchmarks.serving.results import CPU_GROUPS, Row
from benchmarks.serving.series import Series
from benchmarks.serving.ttft_parts import PARTS
from benchmarks.serving.workloads import WORKLOADS
from benchmarks.support.figures import goal_text, ratio_text, value_text, where_text

COLUMNS = 80
NAME_COLUMNS = 17
LAYOUT = "{:<17} {:>7} {:>6} {:>6} {:>5} {:>17} {:>8} {:>6}"
HEADINGS = (
    LAYOUT.format("", "ok/", "cached", "ideal", "", "TTFT ms", "ITL ms", "cores"),
    LAYOUT.format("system", "failed", "%", "%", "req/s", "mean/p50/p90", "mean/p99", "busy %"),
)
COST_LAYOUT = "{:<17} {:>8}" + " {:>8}" * len(CPU_GROUPS)
PART_LAYOUT = "{:<17}" + " {:>8}" * len(PARTS)
COST_FIELDS = ("link_gb", *(f"{group}_cpu_s" for group in CPU_GROUPS))
COST_HEADINGS = (
    "Costs: GB between hosts at real size, and CPU seconds as measured",
    COST_LAYOUT.format("", "GB", *["CPU s"] * len(CPU_GROUPS)),
    COST_LAYOUT.format("system", "moved", *CPU_GROUPS),
)
PART_HEADINGS = (
    "The median request's TTFT, in ms; without a router, its column is plain HTTP",
    PART_LAYOUT.format("system", *PARTS),
)
EXPECTED_LAYOUT = "{:<17} {:>8} {:>8} {:>8}"
EXPECTED_HEADINGS = (
    "The router's expected TTFT against the observed one: means, in ms",
    EXPECTED_LAYOUT.format("system", "expected", "observed", "error"),
)
TURN_LAYOUT = "{:<17} {:>8} {:>8} {:>8}"
TURN_FIELDS = ("turn_mean_ms", "turn_p50_ms", "turn_p90_ms")
TURN_HEADINGS = (
    "A whole turn, from the request to its last token, in ms",
    TURN_LAYOUT.format("system", "mean", "p50", "p90"),
)
LEAST_HEADINGS = (
    "The least TTFT, in ms: only new tokens are prefilled, each on an idle GPU",
    TURN_LAYOUT.format("system", "mean", "p50", "p90"),
)
TOKENS_LAYOUT = "{:<17} {:>13} {:>10} {:>10} {:>10}"
TOKENS_HEADINGS = (
    "Computed prompt tokens: in the run, with an unbounded cache, in kvmesh replay",
    TOKENS_LAYOUT.format("system", "conversations", "run", "unbounded", "replay"),
)


def document(series: Series) -> dict[str, Any]:
    """The JSON report: the testbed, the result of each performance goal, and a summary of each run."""
    return {
        "testbed": series.testbed,
        "figures": [figure.document() for figure in goal_figures(series.runs)],
        "runs": series.runs,
    }


def text(report: Mapping[str, Any]) -> str:
    """Format the JSON report as text: tables of each run's metrics, resource use and TTFT breakdown, then the goals."""
    rows = report["runs"]
    measured = [row for row in rows if not row["skipped"]]

    lines = [_wrap(report["testbed"], 0)]
    lines += _table(HEADINGS, rows, _run_text)
    lines += _table(TURN_HEADINGS, measured, _turn_text)
    lines += _table(LEAST_HEADINGS, [row for row in measured if row.get("least_ttft_ms")], _least_text)
    lines += _table(TOKENS_HEADINGS, [row for row in measured if row["conversations"]], _tokens_text)
    lines += _table(COST_HEADINGS, measured, _cost_text)
    lines += _table(PART_HEADINGS, [row for row in measured if row["median_parts_ms"]], _parts_text)
    lines += _table(EXPECTED_HEADINGS, [row for row in measured if row["expected_ttft_ms"]], _expected_text)
    lines += ["", "Goals, in the mean of the seeds", *map(_goal_text, report["figures"])]
    lines += ["", *(_wrap(where_text(machine), 0) for machine in _machines(rows))]
    return "\n".join(lines)


def _machines(rows: Sequence[Row]) -> list[Mapping[str, Any]]:
    """Each kind of machine and Python among the runs, as it was before its first run."""
    first: dict[tuple[str, int, str], Mapping[str, Any]] = {}
    for machine in sorted((row["machine"] for row in rows), key=lambda machine: machine["time"]):
        first.setdefault((machine["cpu"], machine["cores"], machine["python"]), machine)
    return [*first.values()]


def _table(headings: Sequence[str], rows: Sequence[Row], row_text: Callable[[Row], str]) -> list[str]:
    lines = ["", *headings] if rows else []
    for (workload, seed), group in itertools.groupby(rows, lambda row: (row["workload"], row["seed"])):
        lines += ["", f"{workload}, seed {seed}: {WORKLOADS[workload].summary}", *map(row_text, group)]
    return lines


def _turn_text(row: Row) -> str:
    return TURN_LAYOUT.format(row["system"], *(f"{row[field]:.0f}" for field in TURN_FIELDS))


def _least_text(row: Row) -> str:
    return TURN_LAYOUT.format(row["system"], *(f"{least:.0f}" for least in row["least_ttft_ms"].values()))


def _tokens_text(row: Row) -> str:
    counts = (
        row["conversations"],
        row["computed_tokens"],
        row["ideal_computed_tokens"],
        row["predicted_computed_tokens"],
    )
    return TOKENS_LAYOUT.format(row["system"], *("-" if count is None else f"{count:,}" for count in counts))


def _cost_text(row: Row) -> str:
    return COST_LAYOUT.format(row["system"], *(f"{row[field]:.1f}" for field in COST_FIELDS))


def _parts_text(row: Row) -> str:
    return PART_LAYOUT.format(row["system"], *(f"{row['median_parts_ms'][part]:.0f}" for part in PARTS))


def _expected_text(row: Row) -> str:
    return EXPECTED_LAYOUT.format(row["system"], *(f"{mean:.0f}" for mean in row["expected_ttft_ms"].values()))


def _run_text(row: Row) -> str:
    name = row["system"]
    if row["skipped"]:
        return _wrap(f"{name:<{NAME_COLUMNS}} not measured: {row['skipped']}", NAME_COLUMNS + 1)

    cells = (
        "{ok}/{failed} {cached_percent:.1f} {ideal_blocks_percent:.1f} {requests_per_s:.2f} "
        "{ttft_mean_ms:.0f}/{ttft_p50_ms:.0f}/{ttft_p90_ms:.0f} {itl_mean_ms:.0f}/{itl_p99_ms:.0f} {busy_percent:.0f}"
    )
    words = cells.format_map(row).split()
    # Trace replays have no inter-token latency: their engines stream only the first and the last token.
    words[5] = words[5] if WORKLOADS[row["workload"]].concurrency else "-"

    notes = [f"at scale {row['scale']:g}"] * (row["scale"] != 1)
    notes += ["the cores were saturated: its times do not count"] * row["is_saturated"]
    return LAYOUT.format(name, *words) + "".join(f"\n{'':<{NAME_COLUMNS}} ({note})" for note in notes)


def _goal_text(figure: Row) -> str:
    if figure["skipped"]:
        return _wrap(f"{'':<7}{figure['name']}", 9) + "\n" + _wrap(f"{'':<9}not measured: {figure['skipped']}", 9)

    verdict = {True: "met", False: "missed", None: ""}[figure["met"]]
    goal = "goal " + goal_text({**figure, "met": None})
    if figure["goal"] is not None and figure["baseline_value"]:
        factor = round(figure["goal"] / figure["baseline_value"], 2)
        goal += f" ({factor:g} times the baseline)"

    parts = [value_text(figure), ratio_text(figure) if figure["goal_ratio"] else "", goal]
    lines = [_wrap(f"{verdict:<7}{figure['name']}", 9), f"{'':<9}{', '.join(filter(None, parts))}"]
    if figure["baseline"]:
        lines.append(f"{'':<9}baseline: {figure['baseline']}: {value_text(figure, 'baseline_value')}".rstrip(": "))
    return "\n".join(lines)


def _wrap(line: str, indent: int) -> str:
    return textwrap.fill(line, COLUMNS, subsequent_indent=" " * indent)
