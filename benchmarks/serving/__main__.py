"""vLLM servers under load: without a connector, with local offloading, with kvmesh, LMCache and Mooncake.

python -m benchmarks.serving --pace --workload queue --seed 1 2 --out DIR    run, and report all runs in DIR
python -m benchmarks.serving --model FOLDER --engines 8                      on real GPUs (untried)
python -m benchmarks.serving --from DIR report.json --chart chart.svg        only report
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

from benchmarks.serving import report
from benchmarks.serving.agents import read_sessions
from benchmarks.serving.chart import chart
from benchmarks.serving.hosts import Hosts, LinkedHosts
from benchmarks.serving.model import small_model, tiny_model, token_bytes
from benchmarks.serving.processes import RunError, isolate
from benchmarks.serving.results import SYSTEMS, load_runs
from benchmarks.serving.runner import Traces, plan_runs, run_all
from benchmarks.serving.series import read_series
from benchmarks.serving.subagents import read_recorded
from benchmarks.serving.systems import Installation
from benchmarks.serving.testbed import Pace, Testbed
from benchmarks.serving.workloads import WORKLOADS
from benchmarks.support.figures import machine
from kvmesh.tools.demo.model import cache_folder

ENGINES_MAX = 64


def _pace(text: str) -> Pace:
    try:
        return Pace.parse(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r}: write two positive numbers, such as 20,5000") from None


def _testbed(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Testbed:
    engines = options.engines if options.engines is not None else 4 if options.pace else 2
    if not 2 <= engines <= ENGINES_MAX:
        parser.error(f"--engines: from 2 to {ENGINES_MAX}")
    try:
        return (
            Testbed(engines, None, options.model.name, token_bytes(options.model))
            if options.model
            else Testbed(engines, options.pace, long_prefill_tokens=options.long_prefill)
        )
    except ValueError as error:
        parser.error(f"--model: {error}")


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
    engines = parser.add_mutually_exclusive_group()
    engines.add_argument(
        "--pace", nargs="?", const=Pace(), type=_pace, metavar="STEP_MS,TOKENS_PER_S",
        help="simulate GPUs by their step time and prefill rate (default 20,5000)",
    )  # fmt: skip
    engines.add_argument("--model", type=Path, metavar="FOLDER", help="serve this model, on one GPU for each engine")
    add("--engines", type=int, metavar="N", help="number of vLLM servers (default 4 with --pace, else 2)")
    add("--long-prefill", type=int, default=2048, metavar="TOKENS", help="with --pace: long_prefill_token_threshold")
    add("--trace", type=Path, metavar="FILE", help="for agents: the output of benchmarks.support.agent_trace")
    add("--sessions", type=Path, metavar="PATH", help="for subagents: a file or folder of sessions in WEKA's format")
    folders = parser.add_mutually_exclusive_group()
    folders.add_argument("--out", type=Path, metavar="DIR", help="for results and logs (default: a new one)")
    folders.add_argument(
        "--from", dest="saved", nargs="+", type=Path, metavar="PATH",
        help="run nothing: report these folders of results and outputs of --json as one series",
    )  # fmt: skip
    add("--json", action="store_true", help="print one JSON document instead of a table")
    add("--chart", type=Path, metavar="FILE", help="write the TTFT of agents as SVG")
    return parser


def _run(parser: argparse.ArgumentParser, options: argparse.Namespace) -> tuple[Path, bool]:
    """Validate the options and run the benchmarks. Returns the results folder, and whether no run failed."""
    if not 0 < options.scale <= 1:
        parser.error("--scale: more than 0, and at most 1")
    traces = Traces(options.trace, options.sessions)
    for flag, path, read in (("--trace", traces.coding, read_sessions), ("--sessions", traces.sessions, read_recorded)):
        try:
            if path:
                read(path)
        except ValueError as error:
            parser.error(f"{flag}: {error}")

    systems = [*dict.fromkeys(options.system or SYSTEMS)]
    workloads = [*dict.fromkeys(options.workload or WORKLOADS)]
    seeds = [*dict.fromkeys(options.seed or [1])]
    testbed = _testbed(parser, options)
    if options.out and any(run.testbed != testbed for run in load_runs(options.out)):
        parser.error(f"--out: {options.out} has runs with other engines, or another pace or model: use a new folder")
    if options.out and any(
        run.machine[name] != machine()[name] for run in load_runs(options.out) for name in ("cpu", "cores")
    ):
        parser.error(f"--out: {options.out} has runs of another machine: use a new folder, and join both with --from")
    if not (runs := plan_runs(systems, workloads, seeds, options.scale, testbed)):
        parser.error(
            "the workload kill needs kvmesh-router, drain kvmesh-pd, disaggregated kvmesh-pd or nixl-pd, "
            "and agents-replace a system without Dynamo; offload-parent runs only subagents"
        )

    python = Path(os.environ.get("KVMESH_VLLM") or Path(sys.prefix, "vllm/bin/python")).absolute()
    model = long_model = Path()
    if python.is_file():
        # Get the models before isolate() cuts off the network: creating one downloads a tokenizer.
        model = options.model.absolute() if options.model else small_model()
        long_model = tiny_model() if options.pace else model
        isolate()

    out = (options.out or cache_folder() / "serving" / time.strftime("%Y%m%d-%H%M%S")).absolute()
    out.mkdir(parents=True, exist_ok=True)
    print(f"serving: results and logs are in {out}", file=sys.stderr)

    hosts = Hosts()
    if testbed.pace is not None and python.is_file():
        try:
            # The additional host is the spare, which replaces another in the workload agents-replace.
            hosts = LinkedHosts(testbed.engines + 1, out / "logs")
        except RunError as error:
            parser.error(str(error))

    with contextlib.closing(hosts):
        installation = Installation(python, Path(sys.prefix, "serving"), model, testbed, hosts, long_model)
        return out, run_all(runs, installation, traces, out)


def main(argv: list[str] | None = None) -> int:
    """Run the benchmarks and print the report. Returns 1 if a system failed to run, but 0 if it only missed a goal."""
    parser = _parser()
    options = parser.parse_args(argv)
    paths, succeeded = options.saved, True
    if not paths:
        folder, succeeded = _run(parser, options)
        paths = [folder]

    try:
        document = report.document(read_series(paths))
    except ValueError as error:
        parser.error(str(error))

    print(json.dumps(document, indent=2) if options.json else report.text(document))
    if options.chart:
        options.chart.write_text(chart(document))
    return int(not succeeded)


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):  # raise KeyboardInterrupt, so that the servers are stopped
        signal.signal(number, signal.default_int_handler)
    sys.exit(main())
