"""Runs the suites that take too long for each change: ``make nightly``.

python -m tests.nightly             every part but the weekly ones
python -m tests.nightly --weekly    every part, as before a release; it combines with --failed and --list
python -m tests.nightly --failed    the parts, or their test files, that have not passed since the last full run began
python -m tests.nightly PART…       these parts, whole
python -m tests.nightly --job PART  one part as a job of a hosted run: the exit code ignores the other parts
python -m tests.nightly --list      the names of the parts, as JSON

A failure does not stop the other parts, and nothing is retried. The results and the log of each attempt are in
``.cache/nightly``. They are saved as the run proceeds, so an interrupted run can be resumed with ``--failed``.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]


@dataclass(frozen=True)
class Part:
    target: str
    variables: Sequence[str] = ()
    """Variables for make, as ``NAME=VALUE``."""
    files: Sequence[str] = ()
    """The test files that the target takes as ``ARGS``, if they are slow enough to be repeated one by one."""
    is_gate: bool = True
    """Whether a failure of this part fails the nightly."""
    is_weekly: bool = False
    """Whether it covers code that seldom changes."""


@dataclass(frozen=True)
class Result:
    has_passed: bool
    seconds: int
    commit: str
    is_whole: bool = True
    """False if this attempt has left out the files that an earlier one had passed."""


def files_in(folder: str) -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in (ROOT / folder).glob("test_*.py"))


HYBRID_TESTS = [f"tests/vllm/test_{name}.py" for name in ("hybrid", "speculative", "handover")]
PARTS = {
    "coverage": Part("coverage"),
    "properties": Part("test-properties"),
    "many-cores": Part("test-long", variables=["CORES=192"]),
    "oldest-python": Part("stranger", variables=["ONLY_PYTHON=3.12"]),
    "model": Part("test-model"),
    "steady": Part("test-steady"),
    "vllm": Part("test-vllm", files=[file for file in files_in("tests/vllm") if file not in HYBRID_TESTS]),
    "vllm-hybrid": Part("test-vllm", files=HYBRID_TESTS),
    "cuda": Part("test-cuda", files=files_in("tests/cuda")),
    "clients": Part("test-clients"),
    "sglang": Part("test-sglang"),
    "releases": Part("test-releases"),
    "soak": Part("soak"),
    "fuzz": Part("fuzz-parsers"),
    "kubernetes": Part("test-kubernetes", is_weekly=True),
    "pods": Part("test-pods", is_weekly=True),
    "image": Part("test-image", is_weekly=True),
    "ray": Part("test-ray", is_weekly=True),
    "vm": Part("test-vm", is_weekly=True),
    # These install releases that are not pinned, so they can fail without any change of ours.
    "newest-transformers": Part("test-newest-transformers", is_gate=False),
    "newest-vllm": Part("test-newest-vllm", is_gate=False),
    "newest-sglang": Part("test-newest-sglang", is_gate=False),
}


def files_to_repeat(part: Part, passed_files: Path) -> Sequence[str]:
    """The part's files that have not passed. All if none is left, since it has then failed outside its tests."""
    passed = passed_files.read_text().splitlines() if passed_files.exists() else []
    return [file for file in part.files if file not in passed] or part.files


def run_part(part: Part, log: Path, passed_files: Path) -> Result:
    described = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(described, cwd=ROOT, capture_output=True, text=True).stdout.strip()

    files = files_to_repeat(part, passed_files)
    is_whole = len(files) == len(part.files)
    if is_whole:
        passed_files.unlink(missing_ok=True)
    arguments = [*files, f"--passed-files={shlex.quote(str(passed_files))}"] if files else []
    command = ["make", "--no-print-directory", part.target, *part.variables, f"ARGS={' '.join(arguments)}"]

    began_s = time.monotonic()
    with log.open("wb") as output:
        ran = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    return Result(ran.returncode == 0, round(time.monotonic() - began_s), commit, is_whole)


def next_log(folder: Path, name: str) -> Path:
    """``NAME.1.log`` for a part's first attempt, and so on. No log is overwritten."""
    logs = (folder / f"{name}.{attempt}.log" for attempt in itertools.count(1))
    return next(log for log in logs if not log.exists())


def load(file: Path) -> dict[str, Result]:
    if not file.exists():
        return {}
    return {name: Result(**fields) for name, fields in json.loads(file.read_text()).items()}


def save(file: Path, results: Mapping[str, Result]) -> None:
    unfinished = file.with_suffix(".new")
    unfinished.write_text(json.dumps({name: asdict(result) for name, result in results.items()}, indent=2))
    unfinished.replace(file)


def row(name: str, part: Part, result: Result | None) -> str:
    if result is None:
        return f"{name:20} not run"

    status = "passed" if result.has_passed else "FAILED"
    note = "" if result.has_passed or part.is_gate else "  (a report, not a gate)"
    note += "" if result.is_whole else "  (not whole: only the files that had not passed)"
    return f"{name:20} {status:7} {result.seconds // 60:3}:{result.seconds % 60:02}  {result.commit}{note}"


def parse(arguments: Sequence[str], parts: Mapping[str, Part]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--weekly", action="store_true")
    parser.add_argument("--failed", action="store_true")
    parser.add_argument("--job", choices=parts, metavar="PART")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("names", nargs="*", metavar="PART", help=", ".join(parts))

    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in parts]:
        parser.error(f"there is no part {unknown[0]}: use {', '.join(parts)}")
    return options


def main(arguments: Sequence[str], parts: Mapping[str, Part] = PARTS, folder: Path = ROOT / ".cache/nightly") -> int:
    """Returns 0 only if every gate has passed, in this run or in an earlier one that it continues."""
    options = parse(arguments, parts)
    if options.job:
        return main([options.job], {options.job: parts[options.job]}, folder)

    file = folder / "results.json"
    is_continued = options.failed or options.names
    results = load(file) if is_continued else {}
    chosen = {*options.names, *results}
    due = {name: part for name, part in parts.items() if options.weekly or not part.is_weekly or name in chosen}
    if options.list:
        print(json.dumps(list(due)))
        return 0

    def has_passed(name: str) -> bool:
        return name in results and results[name].has_passed

    folder.mkdir(parents=True, exist_ok=True)
    if not options.failed:
        for name in options.names or parts:
            (folder / f"{name}.passed").unlink(missing_ok=True)

    for name in options.names or due:
        if options.failed and has_passed(name):
            continue

        log = next_log(folder, name)
        print(f"==> nightly: {name}, see {log}", flush=True)
        results[name] = Result(has_passed=False, seconds=0, commit="interrupted")
        save(file, results)  # a part that is interrupted must not keep an earlier success
        results[name] = run_part(parts[name], log, folder / f"{name}.passed")
        save(file, results)

    print(*(row(name, part, results.get(name)) for name, part in due.items()), sep="\n")
    print(f"{'in all':28} {sum(result.seconds for result in results.values()) // 60:3} minutes")
    return 0 if all(has_passed(name) for name, part in due.items() if part.is_gate) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
