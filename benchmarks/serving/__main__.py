"""Two vLLM servers under load: without a connector, with kvmesh, with LMCache and with Mooncake.

python -m benchmarks.serving --workload queue --seed 1 --seed 2 --out DIR    run, and report all that DIR has
python -m benchmarks.serving --from DIR --chart chart.svg                    only report
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

from benchmarks.serving import report
from benchmarks.serving.chart import chart
from benchmarks.serving.model import small_model
from benchmarks.serving.processes import isolate
from benchmarks.serving.results import SYSTEMS, load_runs
from benchmarks.serving.runner import plan_runs, run_all
from benchmarks.serving.systems import Installation
from benchmarks.serving.traces import read_trace
from benchmarks.serving.workloads import WORKLOADS
from kvmesh.demo.model import cache_folder


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.serving", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    for flag, names in (("--system", SYSTEMS), ("--workload", WORKLOADS)):
        add(
            flag, action="extend", nargs="+", choices=[*names], metavar="NAME", help=f"{', '.join(names)} (default all)"
        )
    add("--seed", action="extend", nargs="+", type=int, metavar="N", help="one run for each (default 1)")
    add("--scale", type=float, default=1.0, metavar="SHARE", help="send only this share of the requests")
    add("--trace", type=Path, metavar="FILE", help="for the workload agent: Mooncake's format, plain or gzip")
    folders = parser.add_mutually_exclusive_group()
    folders.add_argument("--out", type=Path, metavar="DIR", help="for results and logs (default: a new one)")
    folders.add_argument("--from", dest="saved", type=Path, metavar="DIR", help="run nothing: report saved results")
    add("--json", action="store_true", help="print one JSON document instead of a table")
    add("--chart", type=Path, metavar="FILE", help="write the cached shares of prefix and queue as SVG")
    return parser


def _run(parser: argparse.ArgumentParser, told: argparse.Namespace) -> tuple[Path, bool]:
    """The folder of the results, and whether no run broke."""
    if not 0 < told.scale <= 1:
        parser.error("--scale: more than 0, and at most 1")
    try:
        if told.trace:
            read_trace(told.trace, WORKLOADS["agent"].requests)
    except ValueError as error:
        parser.error(f"--trace: {error}")
    systems, workloads = [*dict.fromkeys(told.system or SYSTEMS)], [*dict.fromkeys(told.workload or WORKLOADS)]
    seeds = [*dict.fromkeys(told.seed or [1])]
    if not (runs := plan_runs(systems, workloads, seeds, told.scale)):
        parser.error("the workload kill needs the system kvmesh-router; disaggregated goes with kvmesh-pd and nixl-pd")
    python = Path(os.environ.get("KVMESH_VLLM") or Path(sys.prefix, "vllm/bin/python")).absolute()
    model = Path()
    if python.is_file():
        model = small_model()  # while there is a network
        isolate()
    out = (told.out or cache_folder() / "serving" / time.strftime("%Y%m%d-%H%M%S")).absolute()
    out.mkdir(parents=True, exist_ok=True)
    print(f"serving: results and logs are in {out}", file=sys.stderr)
    return out, run_all(runs, Installation(python, Path(sys.prefix, "serving"), model), told.trace, out)


def main(words: list[str] | None = None) -> int:
    """The exit code is 1 if a system failed to run. A missed goal does not change it."""
    parser = _parser()
    told = parser.parse_args(words)
    folder, is_whole = (told.saved, True) if told.saved else _run(parser, told)
    if not (runs := load_runs(folder)):
        parser.error(f"{folder} has no results")
    document = report.document(runs)
    print(json.dumps(document, indent=2) if told.json else report.text(document))
    if told.chart:
        told.chart.write_text(chart(document["runs"]))
    return int(not is_whole)


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):  # end the servers then, too
        signal.signal(number, signal.default_int_handler)
    sys.exit(main())
