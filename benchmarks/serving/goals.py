"""What kvmesh is to reach under load, as figures. A goal whose runs are missing stays, and says so."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from benchmarks.figures import Figure
from benchmarks.serving.results import DISAGGREGATING, SYSTEMS
from benchmarks.serving.workloads import DISAGGREGATED

Row = Mapping[str, Any]
"""See `Run.summary`."""
OURS = ("kvmesh", "kvmesh-router")
RIVALS = ("lmcache", "mooncake")


def goal_figures(rows: Sequence[Row]) -> list[Figure]:
    """The goals of the workloads that were chosen, for each seed."""
    figures = []
    for seed in sorted({row["seed"] for row in rows}):
        chosen = [row for row in rows if row["seed"] == seed]
        for workload in dict.fromkeys(row["workload"] for row in chosen):
            runs = {row["system"]: row for row in chosen if row["workload"] == workload}
            figures += [replace(one, name=f"{workload}, seed {seed}: {one.name}") for one in _goals(workload, runs)]
        figures.append(_top_error(seed, chosen))
    return figures


def _goals(workload: str, runs: Mapping[str, Row]) -> Iterator[Figure]:
    def value(system: str, *fields: str) -> float | None:
        row = runs.get(system)
        return None if row is None or row["skipped"] else float(sum(row[name] for name in fields))

    def why(*systems: str) -> str | None:
        reasons = (runs[one]["skipped"] if one in runs else f"{one} was not run" for one in systems)
        return next(filter(None, reasons), None)

    def of_ideal(system: str, goal_ratio: float) -> Figure:
        cached, ideal = value(system, "cached_percent"), value(system, "ideal_chunks_percent")
        name, baseline = f"cached share, {system}", "the ideal in whole chunks"
        return Figure(name, cached, "%", baseline, ideal, goal_ratio=goal_ratio, skipped=why(system))

    def throughput(system: str, other: str, goal_ratio: float) -> Figure:
        rate, base = value(system, "requests_per_s"), value(other, "requests_per_s")
        name = f"throughput, {system}"
        return Figure(name, rate, "req/s", SYSTEMS[other], base, goal_ratio=goal_ratio, skipped=why(system, other))

    def at_most(name: str, field: str, unit: str, systems: tuple[str, str], times: float) -> Figure:
        own, base = (value(system, field) for system in systems)
        goal, baseline = None if base is None else round(times * base, 2), f"{SYSTEMS[systems[1]]}, times {times:g}"
        return Figure(name, own, unit, baseline, base, goal, skipped=why(*systems))

    if workload in ("prefix", "chat", "agent"):
        yield from (of_ideal(system, 0.98) for system in OURS)
    if workload in ("prefix", "chat"):
        rival = min(RIVALS, key=lambda system: (bool(why(system)), value(system, "computed_tokens") or 0.0))
        for system in OURS:
            yield at_most(f"computed prompt tokens, {system}", "computed_tokens", "tokens", (system, rival), 1.1)
    if workload == DISAGGREGATED:
        yield at_most("inter-token p99 of first turns", "itl_p99_ms", "ms", DISAGGREGATING, 1.5)
        yield at_most("median TTFT of first turns", "ttft_p50_ms", "ms", DISAGGREGATING, 1.5)
        yield at_most("computed prompt tokens of later turns", "later_computed_tokens", "tokens", DISAGGREGATING, 1)
    if workload == "prefix":
        yield throughput("kvmesh-router", "kvmesh", 0.97)
    if workload == "queue":
        yield of_ideal("kvmesh-router", 0.95)
        rival = max(RIVALS, key=lambda system: (not why(system), value(system, "cached_percent") or 0.0))
        cached, best = value("kvmesh", "cached_percent"), value(rival, "cached_percent")
        goal, baseline = None if best is None else round(best - 3, 2), f"{SYSTEMS[rival]}, within 3 points"
        yield Figure("cached share, kvmesh", cached, "%", baseline, best, goal, skipped=why("kvmesh", rival))
        yield throughput("kvmesh", rival, 0.95)
    if workload == "random":
        cpu_s, base_s = value("kvmesh", "engines_cpu_s", "helpers_cpu_s"), value("none", "engines_cpu_s")
        goal, baseline = None if base_s is None else round(1.05 * base_s, 2), "no connector, plus 5 %"
        yield Figure(
            "CPU time of engines and agents", cpu_s, "s", baseline, base_s, goal, skipped=why("kvmesh", "none")
        )
    if workload == "kill":
        router = "kvmesh-router"
        yield Figure("failed requests", value(router, "failed"), "lost", goal=0, skipped=why(router))
        share = value(router, "killed_node_percent")
        yield Figure("its engine's share of later requests", share, "%", goal=25, skipped=why(router))


def _top_error(seed: int, rows: Sequence[Row]) -> Figure:
    """The run in which ``top`` is farthest from the client. A killed agent takes its counts along, and a
    disaggregated prompt is counted at two engines."""
    name = f"any, seed {seed}: error of top per 100 prompt tokens"
    counted = [
        row for row in rows if row.get("top_percent") is not None and row["workload"] not in ("kill", DISAGGREGATED)
    ]
    if not counted:
        return Figure(name, None, "tokens", goal=2, skipped="no run has prompt_tokens in top")
    worst = max(counted, key=lambda row: abs(row["top_percent"] - row["cached_percent"]))
    baseline = f"the client, at worst: {worst['workload']}, {worst['system']}"
    return Figure(name, abs(worst["top_percent"] - worst["cached_percent"]), "tokens", baseline, goal=2)
