"""The benchmark harness: times kvmesh and a baseline alternately, and prints the results as a table or as JSON.

Each result (a `Figure`) follows these rules:

1. kvmesh and its baseline alternate within one run, on the same bytes, so other load on the machine affects both.
2. One warm-up round is discarded; the result is the median of the rounds that follow.
3. Cleanup between two rounds is a separate `prepare` step, which is not timed.
4. `ratio` is better when larger, whatever the unit, and 1 means equal to the baseline.
5. A performance goal bounds the value (`goal`) or the ratio (`goal_ratio`), and is shown as met or missed. A missed
   goal does not change the exit code.
6. A result that could not be measured is still listed, with the reason.

A benchmark is a module that calls ``main(sections, title)``; `benchmarks.__main__` lists the modules that ``make
bench`` runs. A section is a named function that takes the number of rounds and returns a list of results. A section
that fails does not stop the others:

    python -m benchmarks.FOLDER.NAME [--json] [--rounds N] [--only SECTION]…
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import platform
import statistics
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

import kvmesh

ROUNDS = 15
TIME_UNITS = {"s": 1.0, "ms": 1e3, "µs": 1e6, "ns": 1e9}
LESS_IS_BETTER = (*TIME_UNITS, "bytes", "MiB", "tokens", "nats", "lost", "% time", "% missed", "copies", "calls")
COLUMNS = 100
"""The width of the results table in characters, if stdout is not a terminal."""

type Call = Callable[[], object]
type Section = Callable[[int], "list[Figure]"]


class Skip(Exception):  # noqa: N818 - a skip is not an error
    """Raised if a measurement cannot run on this machine. The message gives the reason, such as a missing tool."""


@dataclass(frozen=True, slots=True)
class Figure:
    """One benchmark result: the measured value and, optionally, a baseline's value, both in `unit`."""

    name: str
    value: float | None
    unit: str
    baseline: str | None = None
    """A description of the baseline, such as "one memcpy of the same bytes"."""
    baseline_value: float | None = None
    goal: float | None = None
    """The target for `value`, in `unit`: an upper bound if `less_is_better`, else a lower bound."""
    goal_ratio: float | None = None
    """The target relative to the baseline: the minimum factor by which `value` should be better (see `ratio`)."""
    skipped: str | None = None
    """The reason why the measurement was skipped or failed; None if it ran."""

    @property
    def less_is_better(self) -> bool:
        """Whether smaller values are better, as for times and sizes."""
        return self.unit in LESS_IS_BETTER

    @property
    def ratio(self) -> float | None:
        """The factor by which `value` is better than `baseline_value`: above 1 is better, whatever the unit."""
        if self.value is None or self.baseline_value is None:
            return None
        above, below = (self.baseline_value, self.value) if self.less_is_better else (self.value, self.baseline_value)
        return above / below if below else None

    @property
    def met(self) -> bool | None:
        """Whether both `goal` and `goal_ratio` are met, where set. None without a goal or without a value."""
        met = []
        if self.goal is not None and self.value is not None:
            met.append(self.value <= self.goal if self.less_is_better else self.value >= self.goal)
        if self.goal_ratio is not None and self.ratio is not None:
            met.append(self.ratio >= self.goal_ratio)
        return all(met) if met else None

    def document(self) -> dict[str, Any]:
        """This benchmark result as a JSON object, including the computed `ratio` and `met`."""
        row = asdict(self)
        goals = {name: row.pop(name) for name in ("goal", "goal_ratio", "skipped")}
        return {**row, "ratio": self.ratio, **goals, "met": self.met}


def skipped(name: str, unit: str, baseline: str, why: object, *, goal_ratio: float | None = None) -> Figure:
    """A result without a value, for a measurement that cannot run on this machine. `why` is the reason."""
    return Figure(name, None, unit, baseline, goal_ratio=goal_ratio, skipped=str(why))


@dataclass(frozen=True, slots=True)
class Prepared:
    """An `action` to time, and an untimed `prepare` call that runs before each repetition."""

    action: Call
    prepare: Call


def samples(*actions: Call | Prepared, rounds: int = ROUNDS) -> list[list[float]]:
    """Time every action once per round, reversing their order each round.

    Returns one list of durations in seconds per action, excluding an extra warm-up round.
    """
    turns = [action if isinstance(action, Prepared) else Prepared(action, _nothing) for action in actions]
    times: list[list[float]] = [[] for _ in turns]

    collecting = gc.isenabled()
    gc.collect()
    gc.disable()
    try:
        for turn in range(rounds + 1):
            order = range(len(turns)) if turn % 2 else reversed(range(len(turns)))
            for i in order:
                turns[i].prepare()
                start = time.perf_counter()
                turns[i].action()
                took = time.perf_counter() - start
                if turn:  # discard the time of round 0, the warm-up
                    times[i].append(took)
    finally:
        if collecting:
            gc.enable()
    return times


def in_turns(*actions: Call | Prepared, rounds: int = ROUNDS) -> list[float]:
    """Run the actions alternately for `rounds` rounds, and return each action's median duration in seconds."""
    return [statistics.median(times) for times in samples(*actions, rounds=rounds)]


def percentile(values: Sequence[float], share: float) -> float:
    """The nearest-rank percentile of `values`. `share` is a fraction: 0.99 gives the p99."""
    ranked = sorted(values)
    return ranked[min(len(ranked) - 1, max(0, -int(-share * len(ranked) // 1) - 1))]


def timed(
    name: str,
    subject: Call | Prepared,
    baseline_name: str,
    baseline: Call | Prepared,
    *,
    unit: str = "ms",
    goal: float | None = None,
    goal_ratio: float | None = None,
    rounds: int = ROUNDS,
) -> Figure:
    """Measure the median duration, in `unit`, of the calls `subject` and `baseline`, which run alternately."""
    value, base = (seconds * TIME_UNITS[unit] for seconds in in_turns(subject, baseline, rounds=rounds))
    return Figure(name, value, unit, baseline_name, base, goal, goal_ratio)


def rated(
    name: str,
    subject: Call | Prepared,
    baseline_name: str,
    baseline: Call | Prepared,
    *,
    bytes_moved: int,
    goal: float | None = None,
    goal_ratio: float | None = None,
    rounds: int = ROUNDS,
) -> Figure:
    """Measure the throughput of `subject` and `baseline` in GB/s (10^9 bytes). Each call transfers `bytes_moved`."""
    value, base = (bytes_moved / seconds / 1e9 for seconds in in_turns(subject, baseline, rounds=rounds))
    return Figure(name, value, "GB/s", baseline_name, base, goal, goal_ratio)


def machine() -> dict[str, Any]:
    """This host's hardware, software versions and 1-minute load average.

    Call this before measuring, so that the load average excludes the benchmark itself.
    """
    return {
        "cpu": _cpu(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "kernel": f"{platform.system()} {platform.release()}",
        "python": platform.python_version(),
        "kvmesh": kvmesh.__version__,
        "load": round(os.getloadavg()[0], 1),
        "time": datetime.now(UTC).isoformat(timespec="seconds"),
    }


def goal_text(row: Mapping[str, Any]) -> str:
    """Format a benchmark result's performance goal and whether it was met, such as ``≥ 0.9 x met``."""
    parts = []
    if row.get("goal") is not None:
        parts.append(f"{'≤' if row['unit'] in LESS_IS_BETTER else '≥'} {_number(row['goal'], 6)} {row['unit']}")
    if row.get("goal_ratio") is not None:
        parts.append(f"≥ {row['goal_ratio']:g} x")
    return ", ".join(parts) + {None: "", True: " met", False: " missed"}[row["met"]]


def value_text(row: Mapping[str, Any], name: str = "value") -> str:
    """Format a result's field `name` ("value" or "baseline_value") with its unit. Empty if the field is None."""
    return "" if row[name] is None else f"{_number(row[name], 4)} {row['unit']}"


def _number(value: float, digits: int) -> str:
    """Format `value` with `digits` significant digits, or from 10,000 up as a whole number without an exponent."""
    return f"{value:,.0f}" if abs(value) >= 10_000 else f"{value:.{digits}g}"


def ratio_text(row: Mapping[str, Any]) -> str:
    """Format a result's ratio to its baseline, such as ``1.25 x``. Empty if the result has no ratio."""
    return "" if row["ratio"] is None else f"{row['ratio']:.2f} x"


def where_text(host: Mapping[str, Any]) -> str:
    """Format the host's CPU, memory, Python version and load average, as returned by `machine`, on one line."""
    return (
        f"{host['cpu']}, {host['cores']} cores, {host['memory_bytes'] / 2**30:.0f} GiB, Python {host['python']}; "
        f"load before: {host['load']:g}"
    )


def show(figures: Sequence[Figure], title: str, host: Mapping[str, Any]) -> None:
    """Print the benchmark results as a table, followed by a description of the host."""
    table = Table(title=title, title_justify="left")
    table.add_column("benchmark")
    for heading in ("value", "baseline", "ratio", "goal"):
        table.add_column(heading, justify="right", no_wrap=True)

    for figure in figures:
        row = figure.document()
        lines = [figure.name]
        if figure.baseline:
            lines.append(f"  baseline: {figure.baseline}")
        if figure.skipped:
            lines.append(f"  not measured: {figure.skipped}")
        table.add_row(
            "\n".join(lines), value_text(row), value_text(row, "baseline_value"), ratio_text(row), goal_text(row)
        )

    console = Console(width=None if sys.stdout.isatty() else COLUMNS, highlight=False, markup=False)
    console.print(table)
    console.print(f"{where_text(host)}; medians of interleaved rounds\n")


def arguments(description: str) -> argparse.ArgumentParser:
    """A parser with the flags that all benchmarks share."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--json", action="store_true", help="print one JSON document instead of a table")
    parser.add_argument("--rounds", type=int, default=ROUNDS, metavar="N", help=f"timed rounds (default {ROUNDS})")
    return parser


def measure(sections: Mapping[str, Section], rounds: int) -> tuple[list[Figure], bool]:
    """Run each measurement function in `sections`. Returns all results, and True if no function failed.

    A function that raises an exception contributes one result without a value, which carries the message.
    """
    rows: list[Figure] = []
    succeeded = True
    for name, section in sections.items():
        try:
            rows += section(rounds)
        except Skip as reason:
            rows.append(Figure(name, None, "", skipped=str(reason)))
        except Exception as error:  # noqa: BLE001 - a failed section must not stop the others
            traceback.print_exc()
            rows.append(Figure(name, None, "", skipped=f"it failed: {type(error).__name__}: {error}"))
            succeeded = False
    return rows, succeeded


def main(sections: Mapping[str, Section], title: str, *, file: Path | None = None) -> None:
    """Parse a benchmark's command line, run the selected measurements of `sections`, and print the results.

    Also writes the results as JSON to `file`, if given. Exits with status 1 if a measurement failed.
    """
    parser = arguments(title)
    parser.add_argument("--only", action="append", metavar="SECTION", choices=list(sections), help=", ".join(sections))
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds: at least 1")

    chosen = {name: section for name, section in sections.items() if not options.only or name in options.only}
    host = machine()
    rows, succeeded = measure(chosen, options.rounds)

    document = json.dumps({"machine": host, "figures": [row.document() for row in rows]}, indent=2)
    if options.json:
        print(document)
    else:
        show(rows, title, host)
    if file is not None:
        file.write_text(f"{document}\n")
        print(f"The same results as JSON: {file}", file=sys.stderr)

    if not succeeded:
        sys.exit(1)


def _nothing() -> None:
    """The no-op `prepare` step for timed actions that need no setup."""


def _cpu() -> str:
    """The CPU's model name from /proc/cpuinfo, or else its architecture."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()
