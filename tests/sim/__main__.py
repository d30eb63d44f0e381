"""``python -m tests.sim``: simulate node discovery in virtual time.

Exits with 1 if a fault scenario fails or a benchmark goal is missed.

--seeds 200           run 200 seeded fault scenarios, and print a summary
--first N --seeds 1   replay the scenario of seed N
--figures quick       measure gossip's latency and bandwidth, for each profile of gossip settings
(no options)          200 seeds with gossip, 60 with static membership, and the quick measurements
--short               60 and 20 seeds, and the quick measurements of the "lan" profile: for CI
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Iterator, Sequence

from kvmesh.discovery.gossip.swim.profile import PROFILES
from tests.sim.figures import FULL, QUICK, Plan, Row, figures, growth_rows
from tests.sim.measures import quantile
from tests.sim.scenario import Report, Scenario

LOSSES = (0.0, 0.1, 0.3)
GOSSIP_SEEDS = 200
STATIC_SEEDS = 60
SHORT_GOSSIP_SEEDS = 60
SHORT_STATIC_SEEDS = 20
BOTH = ("lan", "memberlist-lan")


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, help="the number of fault scenarios to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--loss", type=float, help="the packet loss rate (default: 0, 0.1 or 0.3, by seed)")
    parser.add_argument("--membership", choices=("gossip", "static"), default="gossip")
    parser.add_argument("--short", action="store_true", help="run fewer seeds, and measure one profile")
    parser.add_argument("--figures", choices=("quick", "full"))
    parser.add_argument("--profile", choices=("both", *PROFILES), default="both", help="the gossip profile to measure")
    parser.add_argument("--hours", type=float, help="the virtual duration of the long run with packet loss")
    parser.add_argument("--only", default="", metavar="WORDS", help="run only measurements with WORDS in their title")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    options = parser.parse_args(arguments)

    if options.seeds is not None:
        passed = _chaos(options.seeds, options.membership, options)
        if options.figures is not None:
            passed &= _figures(options)
    elif options.figures is not None:
        passed = _figures(options)
    else:
        gossip = GOSSIP_SEEDS
        static = STATIC_SEEDS
        if options.short:
            gossip = SHORT_GOSSIP_SEEDS
            static = SHORT_STATIC_SEEDS
            options.profile = "lan"
        passed = _chaos(gossip, "gossip", options)
        passed &= _chaos(static, "static", options)
        passed &= _figures(options)
    return 0 if passed else 1


# --- fault scenarios -------------------------------------------------------------------------------------------------


def _chaos(count: int, membership: str, options: argparse.Namespace) -> bool:
    begin = time.monotonic()
    seeds = range(options.first, options.first + count)
    jobs = [
        (seed, options.nodes, LOSSES[seed % len(LOSSES)] if options.loss is None else options.loss, membership)
        for seed in seeds
    ]

    reports = []
    for report in _run_seeds(jobs, options.processes):
        reports.append(report)
        if report.problems:
            print(f"\nseed {report.seed} ({membership}) failed: {'; '.join(report.problems[:4])}", file=sys.stderr)
            print(f"  replay: {report.replay}", file=sys.stderr)
        if len(reports) % 10 == 0 or len(reports) == len(jobs):
            print(f"\r{membership}: {len(reports)}/{len(jobs)} seeds", end="", file=sys.stderr, flush=True)
    print(file=sys.stderr)

    reports.sort(key=lambda report: report.seed)
    out = sys.stderr if options.json else sys.stdout
    print(f"chaos with {membership} membership", file=out)
    _print_table(_chaos_table(reports), out)

    failed = [report for report in reports if report.problems]
    for report in failed:
        print(f"seed {report.seed} failed: {'; '.join(report.problems[:4])}\n  replay: {report.replay}", file=out)
    print(f"{len(reports)} seeds in {time.monotonic() - begin:.1f} s, {len(failed)} failed\n", file=out)
    return not failed


def _run_seeds(jobs: list[tuple[int, int, float, str]], processes: int) -> Iterator[Report]:
    if processes <= 1 or len(jobs) <= 1:
        yield from map(run_seed, jobs)
        return
    with multiprocessing.get_context("fork").Pool(processes) as pool:
        yield from pool.imap_unordered(run_seed, jobs)


def run_seed(job: tuple[int, int, float, str]) -> Report:
    """Run the fault scenario for `job`: (random seed, node count, packet loss rate, membership type).

    An exception is not raised, but recorded in the report's `problems`.
    """
    seed, nodes, loss, membership = job
    scenario = Scenario(seed, nodes=nodes, loss=loss, membership=membership)
    try:
        return scenario.run()
    except Exception as error:  # noqa: BLE001 - fail this seed only, and continue with the others
        scenario.report.problems.append(f"{type(error).__name__}: {error}")
        return scenario.report


def _chaos_table(reports: list[Report]) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = [(
        "loss", "seeds", "nodes", "virtual_s", "changes", "all_know_p50_s", "all_know_p99_s", "unseen",
        "false_failures", "messages", "failed",
    )]  # fmt: skip

    for loss in sorted({report.loss for report in reports}):
        found = [report for report in reports if report.loss == loss]
        delays = [delay for report in found for delay in report.delays_s]
        rows.append((
            f"{loss:.0%}", str(len(found)), str(found[0].nodes), f"{sum(report.virtual_s for report in found):.0f}",
            str(len(delays)), f"{quantile(delays, 0.5):.3f}", f"{quantile(delays, 0.99):.3f}",
            str(sum(report.unseen for report in found)), str(sum(report.false_failures for report in found)),
            str(sum(report.messages for report in found)), str(sum(bool(report.problems) for report in found)),
        ))  # fmt: skip
    return rows


# --- gossip benchmarks -----------------------------------------------------------------------------------------------


def _figures(options: argparse.Namespace) -> bool:
    plan: Plan = FULL if options.figures == "full" else QUICK
    if options.hours is not None:
        plan = Plan(**{name: getattr(plan, name) for name in Plan.__slots__} | {"hours": options.hours})

    profiles = BOTH if options.profile == "both" else (options.profile,)
    rows = figures(plan, profiles, processes=options.processes, only=options.only)
    rows += growth_rows(rows)
    if options.json:
        print(json.dumps({"figures": [_as_json(row) for row in rows]}, indent=2))
    else:
        _print_table(_figure_table(rows, profiles), sys.stdout)

    missed = [row for row in rows if not row.is_met]
    for row in missed:
        print(f"goal missed: {row.name} ({row.profile}): {row.value:.3g} {row.unit}, not {row.goal:g}", file=sys.stderr)
    return not missed


def _as_json(row: Row) -> dict[str, object]:
    never = row.value == float("inf")
    return {
        "name": row.name, "profile": row.profile, "value": None if never else row.value, "unit": row.unit,
        "goal": row.goal, "met": None if row.goal is None else row.is_met,
    }  # fmt: skip


def _figure_table(rows: list[Row], profiles: Sequence[str]) -> list[tuple[str, ...]]:
    table = [("figure", *profiles, "unit", "goal")]
    for name in dict.fromkeys(row.name for row in rows):
        found = {row.profile: row for row in rows if row.name == name}
        goals = [f"<= {row.goal:g}" for row in found.values() if row.goal is not None]
        cells = (f"{found[profile].value:.3g}" if profile in found else "-" for profile in profiles)
        table.append((name, *cells, next(iter(found.values())).unit, goals[0] if goals else ""))
    return table


def _print_table(rows: list[tuple[str, ...]], out: object) -> None:
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    for row in rows:
        first, *rest = (cell.ljust(width) if not column else cell.rjust(width)
                        for column, (cell, width) in enumerate(zip(row, widths, strict=True)))  # fmt: skip
        print("  ".join([first, *rest]).rstrip(), file=out)  # type: ignore[call-overload]


if __name__ == "__main__":
    sys.exit(main())
