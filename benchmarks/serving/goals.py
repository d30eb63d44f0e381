"""What kvmesh is to reach under load, as figures. A goal whose runs are missing or saturated stays, and says so."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from benchmarks.figures import Figure
from benchmarks.serving import sweep
from benchmarks.serving.results import DISAGGREGATING, SYSTEMS
from benchmarks.serving.sweep import Row
from benchmarks.serving.workloads import DISAGGREGATED, DRAIN

OURS = ROUND_ROBIN, ROUTER = ("kvmesh", "kvmesh-router")
RIVALS = ("lmcache", "mooncake")
"""Behind round robin."""
WITH_REUSE = ("prefix", "queue", "chat", "wide", "agent")
SWEPT_RATE = "rate_within_limit"
MEASURES = {
    "cached_percent": ("cached share", "%"),
    "requests_per_s": ("throughput", "req/s"),
    SWEPT_RATE: ("rate within the TTFT limit", "req/s"),
    "ttft_mean_ms": ("mean TTFT", "ms"),
    "ttft_p50_ms": ("median TTFT of first turns", "ms"),
    "itl_mean_ms": ("mean inter-token latency", "ms"),
    "itl_p99_ms": ("inter-token p99 of first turns", "ms"),
    "later_computed_tokens": ("computed prompt tokens of later turns", "tokens"),
}
COUNTS = ("cached_percent", "ideal_blocks_percent", "later_computed_tokens", "failed", "killed_node_percent")
"""These hold also if the cores were saturated."""


class Results:
    """The runs of one workload and seed."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = rows

    def value(self, system: str, field: str) -> float | str:
        """A system's figure, or why there is none."""
        rows = [row for row in self._rows if row["system"] == system and bool(row["rate"]) == (field == SWEPT_RATE)]
        if not rows:
            return f"{system} was not {'swept' if field == SWEPT_RATE else 'run'}"
        if field != SWEPT_RATE:
            if rows[0]["skipped"]:
                return str(rows[0]["skipped"])
            value = float(rows[0][field])
        elif ends := sweep.bracket(rows):
            rows, value = list(ends), sweep.rate_within_limit(*ends)
        else:
            return f"{system} {'met' if sweep.meets_limit(rows[0]) else 'missed'} the limit at every rate"
        is_saturated = field not in COUNTS and any(row["is_saturated"] for row in rows)
        return f"the cores were saturated with {system}" if is_saturated else value

    def against(self, field: str, system: str, others: Sequence[str], times: float) -> Figure:
        """The goal that a system has at least `times` the figure of the best of `others`; for a time, at most."""
        name, unit = MEASURES[field]
        figure = Figure(f"{name}, {system}", None, unit)
        own, theirs = self.value(system, field), {other: self.value(other, field) for other in others}
        known = {other: value for other, value in theirs.items() if not isinstance(value, str)}
        best = (min if figure.less_is_better else max)(known, key=known.__getitem__, default=others[-1])
        figure = replace(figure, baseline=f"{SYSTEMS[best]}, times {times:g}")
        if isinstance(own, str) or not known:
            return replace(figure, skipped=own if isinstance(own, str) else str(theirs[best]))
        return replace(figure, value=own, baseline_value=known[best], goal=round(times * known[best], 2))

    def of_ideal(self, system: str, goal_ratio: float) -> Figure:
        """The goal that a system caches so much of the ideal."""
        figure = self.alone(f"cached share, {system}", system, "cached_percent", "%")
        ideal = None if figure.skipped else float(self.value(system, "ideal_blocks_percent"))
        return replace(figure, baseline="the ideal in vLLM's blocks", baseline_value=ideal, goal_ratio=goal_ratio)

    def alone(self, name: str, system: str, field: str, unit: str, goal: float | None = None) -> Figure:
        """A figure without a baseline."""
        value = self.value(system, field)
        return (
            Figure(name, None, unit, goal=goal, skipped=value)
            if isinstance(value, str)
            else Figure(name, value, unit, goal=goal)
        )


def results_of(rows: Sequence[Row]) -> dict[tuple[str, int], Results]:
    """By workload and seed."""
    keys = dict.fromkeys((row["workload"], row["seed"]) for row in rows)
    return {key: Results([row for row in rows if (row["workload"], row["seed"]) == key]) for key in keys}


def goal_figures(rows: Sequence[Row]) -> list[Figure]:
    """The goals of the workloads that were chosen, for each seed."""
    runs = results_of(rows)
    figures = [
        replace(figure, name=f"{workload}, seed {seed}: {figure.name}")
        for (workload, seed), results in runs.items()
        for figure in (
            _drain_goals(results, runs.get((DISAGGREGATED, seed))) if workload == DRAIN else _goals(workload, results)
        )
    ]
    return figures + [
        _top_error(seed, [row for row in rows if row["seed"] == seed]) for seed in sorted({row["seed"] for row in rows})
    ]


def _goals(workload: str, results: Results) -> Iterator[Figure]:
    if workload == "queue":
        yield results.against("cached_percent", ROUND_ROBIN, RIVALS, 1)
        yield results.of_ideal(ROUTER, 0.95)
    if workload in ("prefix", "chat", "agent"):
        yield from (results.of_ideal(system, 0.98) for system in OURS)
    if workload in WITH_REUSE:
        yield results.against("requests_per_s", ROUND_ROBIN, RIVALS, 1.15)
        yield results.against("requests_per_s", ROUND_ROBIN, ["local"], 1)
        yield results.against("ttft_mean_ms", ROUND_ROBIN, RIVALS, 0.85)
        yield results.against("requests_per_s", ROUTER, ["limit"], 0.9)
        yield results.against("requests_per_s", ROUTER, [ROUND_ROBIN], 1)
    if workload in sweep.SWEPT:
        yield results.against(SWEPT_RATE, ROUTER, RIVALS, 1.3)
        yield results.against(SWEPT_RATE, ROUTER, ["mooncake-router"], 1.1)
    if workload == "random":
        yield from (results.against(field, ROUND_ROBIN, ["none"], 1.03) for field in ("ttft_mean_ms", "itl_mean_ms"))
    if workload == DISAGGREGATED:
        for field, times in (("itl_p99_ms", 1.5), ("ttft_p50_ms", 1.5), ("later_computed_tokens", 1)):
            yield results.against(field, DISAGGREGATING[0], DISAGGREGATING[1:], times)
    if workload == "kill":
        yield results.alone("failed requests", ROUTER, "failed", "lost", goal=0)
        yield results.alone("its engine's share of later requests", ROUTER, "killed_node_percent", "%", goal=25)


def _drain_goals(results: Results, undisturbed: Results | None) -> Iterator[Figure]:
    system = DISAGGREGATING[0]
    yield results.alone("failed requests", system, "failed", "lost", goal=0)
    figure = results.alone("p99 TTFT of first turns", system, "ttft_p99_ms", "ms")
    if isinstance(usual := (undisturbed or Results([])).value(system, "ttft_p99_ms"), float):
        figure = replace(figure, baseline=f"{DISAGGREGATED}, times 3", baseline_value=usual, goal=round(3 * usual, 2))
    yield figure


def _top_error(seed: int, rows: Sequence[Row]) -> Figure:
    """The run in which ``top`` is farthest from the client. A killed agent takes its counts along, and a
    disaggregated prompt is counted at two engines."""
    name = f"any, seed {seed}: error of top per 100 prompt tokens"
    counted = [
        row
        for row in rows
        if row.get("top_percent") is not None and row["workload"] not in ("kill", DISAGGREGATED, DRAIN)
    ]
    if not counted:
        return Figure(name, None, "tokens", goal=2, skipped="no run has prompt_tokens in top")
    worst = max(counted, key=lambda row: abs(row["top_percent"] - row["cached_percent"]))
    baseline = f"the client, at worst: {worst['workload']}, {worst['system']}"
    return Figure(name, abs(worst["top_percent"] - worst["cached_percent"]), "tokens", baseline, goal=2)
