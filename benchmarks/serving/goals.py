"""kvmesh's performance goals in the serving benchmark, checked against the mean over all seeds.

A goal is reported as not measured if runs are missing, or if it concerns timing and a run saturated the CPU.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from benchmarks.serving.capacity import TARGET_MS, conversations_at_target
from benchmarks.serving.results import DISAGGREGATING, SYSTEMS, Row
from benchmarks.serving.workloads import AGENT_LOADS, DISAGGREGATED, DRAIN, SUBAGENTS, ZONES
from benchmarks.support.figures import Figure

ROUND_ROBIN = "kvmesh"
ROUTER = "kvmesh-router"
TWO_ROUTERS = "kvmesh-routers"
RIVAL_CACHES = ("local", "offload", "lmcache", "mooncake")
RIVALS = tuple(name for name in SYSTEMS if name.startswith(RIVAL_CACHES) and "disk" not in name)
MEASURES = {
    "cached_percent": ("hit rate", "%"),
    "requests_per_s": ("throughput", "req/s"),
    "ttft_mean_ms": ("mean TTFT", "ms"),
    "ttft_p50_ms": ("median TTFT", "ms"),
    "ttft_p90_ms": ("p90 TTFT", "ms"),
    "itl_mean_ms": ("mean inter-token latency", "ms"),
    "itl_p99_ms": ("p99 inter-token latency", "ms"),
    "computed_tokens": ("computed prompt tokens", "tokens"),
    "later_computed_tokens": ("computed prompt tokens of later turns", "tokens"),
}
COUNTS = (
    "cached_percent", "computed_tokens", "ideal_computed_tokens", "later_computed_tokens", "failed",
    "killed_node_percent", "crossed_bytes",
)  # fmt: skip
"""The result fields that count tokens or requests. Unlike timings, they stay valid if the run saturated the CPU."""


class Goal(NamedTuple):
    """A performance goal: the metric `field` of `system` is at least `times` the best value among the systems `others`.

    For a metric where lower is better, such as TTFT, it is at most that.
    """

    workload: str
    field: str
    system: str
    others: Sequence[str]
    times: float
    on_own_seeds: bool = False
    """If true, compare only the seeds that `system` was run with, instead of requiring all seeds of the workload."""


GOALS = (
    Goal("agents", "ttft_mean_ms", ROUTER, RIVALS, 0.85),
    Goal("agents", "ttft_p90_ms", ROUTER, RIVALS, 0.85),
    Goal("agents", "ttft_p50_ms", ROUTER, RIVALS, 1),
    Goal("agents", "ttft_mean_ms", TWO_ROUTERS, [ROUTER], 1.1, on_own_seeds=True),
    Goal("agents-tight", "computed_tokens", ROUTER, RIVALS, 0.8),
    Goal("agents-tight", "ttft_mean_ms", ROUTER, RIVALS, 0.8),
    Goal("agents-replace", "ttft_p90_ms", ROUTER, RIVALS, 0.6),
    Goal(ZONES, "ttft_mean_ms", ROUTER, ["offload-sticky"], 0.9),
    Goal(SUBAGENTS, "ttft_mean_ms", ROUTER, RIVALS, 0.6),
    Goal(SUBAGENTS, "ttft_p90_ms", ROUTER, RIVALS, 0.5),
    Goal(SUBAGENTS, "ttft_p50_ms", ROUTER, RIVALS, 0.9),
    Goal("chat", "requests_per_s", ROUTER, RIVALS, 1),
    Goal("chat", "requests_per_s", ROUTER, ["oracle"], 0.95),
    Goal("chat", "ttft_mean_ms", ROUTER, RIVALS, 0.9),
    Goal("queue", "cached_percent", ROUND_ROBIN, ["lmcache", "mooncake"], 1),
    Goal("random", "ttft_mean_ms", ROUND_ROBIN, ["none"], 1.03),
    Goal("random", "itl_mean_ms", ROUND_ROBIN, ["none"], 1.03),
    Goal(DISAGGREGATED, "itl_p99_ms", "kvmesh-pd", ["nixl-pd"], 1.5),
    Goal(DISAGGREGATED, "ttft_p50_ms", "kvmesh-pd", ["nixl-pd"], 1.5),
    Goal(DISAGGREGATED, "later_computed_tokens", "kvmesh-pd", ["nixl-pd"], 1),
)


class Results:
    """The run summaries of one workload, for averaging metrics over seeds and comparing systems."""

    def __init__(self, rows: Sequence[Row], workload: str) -> None:
        self._workload = workload
        self._rows = [row for row in rows if row["workload"] == workload]

    def value(self, system: str, field: str) -> float | str:
        """The mean of the metric `field` for `system` over all seeds, or a message that says why it is unavailable."""
        rows = [row for row in self._rows if row["system"] == system]
        if not rows or {row["seed"] for row in rows} != {row["seed"] for row in self._rows}:
            return f"{system} was not run{' with every seed' * bool(rows)}"
        if why := next((row["skipped"] for row in rows if row["skipped"]), ""):
            return str(why)
        if field not in COUNTS and any(row["is_saturated"] for row in rows):
            return f"the cores were saturated with {system}"
        if any(row[field] is None for row in rows):
            return f"{system} has not reported it"
        return fmean(row[field] for row in rows)

    def extremes(self, system: str, field: str) -> tuple[float, float]:
        """The minimum and maximum of the metric `field` over the runs of `system`, which must all be measured."""
        values = [row[field] for row in self._rows if row["system"] == system]
        return min(values), max(values)

    def label(self, system: str) -> str:
        """A system's display name, with its number of failed requests, since their missing TTFTs bias a comparison."""
        return SYSTEMS[system] + self._failures(system)

    def on_seeds_of(self, system: str) -> Results:
        """These results, restricted to the seeds that `system` was run with."""
        seeds = {row["seed"] for row in self._rows if row["system"] == system}
        return Results([row for row in self._rows if row["seed"] in seeds], self._workload)

    def against(self, goal: Goal) -> Figure:
        """Evaluate a goal: the metric of `goal.system`, with the best system of `goal.others` as the baseline."""
        name, unit = MEASURES[goal.field]
        figure = Figure(f"{name}, {goal.system}{self._failures(goal.system)}", None, unit)

        own = self.value(goal.system, goal.field)
        theirs = {other: self.value(other, goal.field) for other in goal.others}
        known = {other: value for other, value in theirs.items() if not isinstance(value, str)}
        best = (min if figure.less_is_better else max)(known, key=known.__getitem__, default=goal.others[-1])

        figure = replace(figure, baseline=self.label(best))
        if isinstance(own, str) or not known:
            return replace(figure, skipped=own if isinstance(own, str) else str(theirs[best]))
        return replace(figure, value=own, baseline_value=known[best], goal=round(goal.times * known[best], 2))

    def _failures(self, system: str) -> str:
        failed = sum(row["failed"] for row in self._rows if row["system"] == system)
        return f" ({failed} failed)" if failed else ""

    def alone(self, name: str, system: str, field: str, unit: str, goal: float | None = None) -> Figure:
        """A benchmark result with the mean of the metric `field` for `system`, not compared with another system."""
        value = self.value(system, field)
        return (
            Figure(name, None, unit, goal=goal, skipped=value)
            if isinstance(value, str)
            else Figure(name, value, unit, goal=goal)
        )


def goal_figures(rows: Sequence[Row]) -> list[Figure]:
    """Evaluate the performance goals of each workload in the run summaries `rows`, as one benchmark result per goal."""
    figures = [
        replace(figure, name=f"{workload}: {figure.name}")
        for workload in dict.fromkeys(row["workload"] for row in rows)
        for figure in _goals(rows, workload)
    ]
    return [*figures, _top_error(rows)]


def _goals(rows: Sequence[Row], workload: str) -> Iterator[Figure]:
    results = Results(rows, workload)
    system = DISAGGREGATING[0]
    for goal in GOALS:
        if goal.workload == workload:
            yield (results.on_seeds_of(goal.system) if goal.on_own_seeds else results).against(goal)

    if workload == "agents":
        yield _worst_seed(rows)
        yield from _capacities(rows)
    if workload == "agents-tight":
        yield _disk_against_unbounded(results)
    if workload == "agents-replace":
        yield results.alone("failed requests", ROUTER, "failed", "lost", goal=0)
    if workload == ZONES:
        yield results.alone("chunks between zones", ROUTER, "crossed_bytes", "bytes", goal=0)
    if workload == "kill":
        yield results.alone("failed requests", ROUTER, "failed", "lost", goal=0)
        yield results.alone("its engine's share of later requests", ROUTER, "killed_node_percent", "%", goal=25)
    if workload == DRAIN:
        yield results.alone("failed requests", system, "failed", "lost", goal=0)
        figure = results.alone("p99 TTFT of first turns", system, "ttft_p99_ms", "ms")
        if isinstance(usual := Results(rows, DISAGGREGATED).value(system, "ttft_p99_ms"), float):
            figure = replace(figure, baseline=DISAGGREGATED, baseline_value=usual, goal=round(3 * usual))
        yield figure


def _worst_seed(rows: Sequence[Row]) -> Figure:
    """The mean TTFT with kvmesh's router, for the seed on which it compares worst with the best competing system."""
    goal = Goal("agents", "ttft_mean_ms", ROUTER, RIVALS, 1)
    seeds = sorted({row["seed"] for row in rows if row["workload"] == "agents"})
    figures = {seed: Results([row for row in rows if row["seed"] == seed], "agents").against(goal) for seed in seeds}

    # A seed without a valid comparison counts as the worst, so that the goal is reported as not measured.
    worst = min(seeds, key=lambda seed: figures[seed].ratio or 0.0)
    return replace(figures[worst], name=f"{figures[worst].name}, on its worst seed, {worst}")


def _capacities(rows: Sequence[Row]) -> Iterator[Figure]:
    """Compare how many conversations kvmesh and a competing system serve at the p90 TTFT target.

    Yields one result for each competitor and seed that was run with a heavier variant of the workload ``agents``.
    """
    raised = {(row["system"], row["seed"]) for row in rows if row["workload"] in AGENT_LOADS[1:]}
    for rival, seed in sorted(raised):
        if rival not in RIVALS:
            continue

        name = f"load at a p90 TTFT of {TARGET_MS / 1000:g} s, seed {seed}"
        own, theirs = (conversations_at_target(rows, system, seed) for system in (ROUTER, rival))
        if isinstance(own, str) or isinstance(theirs, str):
            yield Figure(name, None, "conversations", skipped=own if isinstance(own, str) else str(theirs))
        else:
            yield Figure(name, own, "conversations", SYSTEMS[rival], theirs, goal_ratio=1.15)


def _disk_against_unbounded(results: Results) -> Figure:
    figure = results.alone("computed prompt tokens, kvmesh-disk", "kvmesh-disk", "computed_tokens", "tokens")
    ideal = results.value("kvmesh-disk", "ideal_computed_tokens")
    if isinstance(ideal, str):
        return figure
    return replace(figure, baseline="an unbounded cache", baseline_value=ideal, goal=round(1.2 * ideal))


def _top_error(rows: Sequence[Row]) -> Figure:
    """The largest difference between the hit rates of ``kvmesh top`` and of the client in any run.

    Runs with a kill or with disaggregation are omitted: a killed agent loses its counts, and a disaggregated prompt is
    counted at two engines.
    """
    name = "any: error of top per 100 prompt tokens"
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
