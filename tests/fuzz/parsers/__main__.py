"""``python -m tests.fuzz.parsers``: run a harness and print its outcomes. The exit status is 1 if it finds a bug."""

from __future__ import annotations

import argparse
import contextlib
import faulthandler
import os
import secrets
import sys
import tempfile
import time

from tests.support import isolation

from .running import HARNESSES, INPUT_BYTES_MAX, Runner, import_harness, open_runner, random_inputs

HANG_S = 120
"""An input that takes this long ends the run, with the stack of each thread."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz.parsers", description="Fuzz kvmesh's parsers.")
    parser.add_argument("harness", choices=HARNESSES)
    parser.add_argument("--seconds", type=float, default=60, help="how long to run (default: 60)")
    parser.add_argument("--seed", type=int, help="repeats the inputs of an unguided run (default: a new one)")
    parser.add_argument("--guided", action="store_true", help="let coverage guide the inputs; needs atheris")
    parser.add_argument("--input", type=bytes.fromhex, metavar="HEX", help="check only this input, from a finding")
    args = parser.parse_args()

    isolation.isolate_environment()
    seed = secrets.randbits(31) if args.seed is None else args.seed
    print(f"fuzzing {args.harness} with the seed {seed}", flush=True)
    if args.guided:
        run_guided(args.harness, seed, args.seconds)

    with open_runner(args.harness) as runner:
        ends_s = time.monotonic() + args.seconds
        for data in random_inputs(seed) if args.input is None else [args.input]:
            check(runner, data)
            if time.monotonic() > ends_s:
                break
    return summarize(runner)


def run_guided(harness: str, seed: int, seconds: float) -> None:
    """Does not return: libFuzzer's loop can only be left by ending the process."""
    import atheris

    with atheris.instrument_imports(include=["kvmesh", __package__], enable_loader_override=False):
        import_harness(harness)

    stack = contextlib.ExitStack()
    runner = stack.enter_context(open_runner(harness))
    ends_s = time.monotonic() + seconds

    def check_until_the_end(data: bytes) -> None:
        check(runner, data)
        if time.monotonic() > ends_s:
            stack.close()
            os._exit(summarize(runner))

    crashes = f"{tempfile.gettempdir()}/fuzz-{harness}-"  # where libFuzzer saves an input that kills the process
    options = [f"-seed={seed}", f"-max_len={INPUT_BYTES_MAX}", "-len_control=0", f"-artifact_prefix={crashes}"]
    options.append("-rss_limit_mb=0")  # the runner bounds each input's memory
    atheris.Setup([sys.argv[0], *options], check_until_the_end)
    atheris.Fuzz()


def check(runner: Runner, data: bytes) -> None:
    """Check one input, and print a new finding at once."""
    known = len(runner.findings)
    faulthandler.dump_traceback_later(HANG_S, exit=True, file=sys.__stderr__)
    runner.check(data)
    faulthandler.cancel_dump_traceback_later()

    if len(runner.findings) > known:
        print(f"\n{list(runner.findings.values())[-1]}\n", flush=True)


def summarize(runner: Runner) -> int:
    for outcome, count in sorted(runner.outcomes.items()):
        print(f"{count:>10}  {outcome}")
    print(f"{runner.outcomes.total()} inputs, {len(runner.findings)} findings", flush=True)
    return 1 if runner.findings else 0


if __name__ == "__main__":
    sys.exit(main())
