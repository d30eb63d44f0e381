"""Runs the suites that take too long for each change: ``make nightly``.

python -m tests.nightly             every part
python -m tests.nightly --failed    the parts that have not passed since the last full run began
python -m tests.nightly PART…       these parts
python -m tests.nightly --job PART  one part as a job of a hosted run: the exit code ignores the other parts
python -m tests.nightly --list      the names of the parts, as JSON

A failure does not stop the other parts, and nothing is retried. Each part's log and result are in ``.cache/nightly``,
and are saved when it ends, so an interrupted run can be resumed with ``--failed``.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
HYBRID_TESTS = [f"tests/vllm/test_{name}.py" for name in ("hybrid", "speculative", "handover")]


@dataclass(frozen=True)
class Part:
    command: Sequence[str]
    is_gate: bool = True
    """Whether a failure of this part fails the nightly."""


@dataclass(frozen=True)
class Result:
    has_passed: bool
    seconds: int
    commit: str


def make(target: str, *arguments: str) -> list[str]:
    return ["make", "--no-print-directory", target, f"ARGS={' '.join(arguments)}"]


PARTS = {
    "coverage": Part(make("coverage")),
    "properties": Part(make("test-properties")),
    "image-python": Part(make("test-image-python")),
    "model": Part(make("test-model")),
    "steady": Part(make("test-steady")),
    "demo-conda": Part(make("demo-conda")),
    "vllm": Part(make("test-vllm", *(f"--ignore={path}" for path in HYBRID_TESTS), "tests/vllm")),
    "vllm-hybrid": Part(make("test-vllm", *HYBRID_TESTS)),
    "vllm-classes": Part(make("test-vllm-classes")),
    "cuda": Part(make("test-cuda")),
    "clients": Part(make("test-clients")),
    "sglang": Part(make("test-sglang")),
    "releases": Part(make("test-releases")),
    "kubernetes": Part(make("test-kubernetes")),
    "image": Part(make("test-image")),
    "ray": Part(make("test-ray")),
    "vm": Part(make("test-vm")),
    "soak": Part(make("soak")),
    # These install releases that are not pinned, so they can fail without any change of ours.
    "newest-transformers": Part(make("test-newest-transformers"), is_gate=False),
    "newest-vllm": Part(make("test-newest-vllm"), is_gate=False),
    "newest-sglang": Part(make("test-newest-sglang"), is_gate=False),
}


def run_part(part: Part, log: Path) -> Result:
    described = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(described, cwd=ROOT, capture_output=True, text=True).stdout.strip()

    began_s = time.monotonic()
    with log.open("wb") as output:
        ran = subprocess.run(part.command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    return Result(ran.returncode == 0, round(time.monotonic() - began_s), commit)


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
    return f"{name:20} {status:7} {result.seconds // 60:3}:{result.seconds % 60:02}  {result.commit}{note}"


def main(arguments: Sequence[str], parts: Mapping[str, Part] = PARTS, folder: Path = ROOT / ".cache/nightly") -> int:
    """Returns 0 only if every gate has passed, in this run or in an earlier one that it continues."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--failed", action="store_true")
    parser.add_argument("--job", choices=parts, metavar="PART")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("names", nargs="*", metavar="PART", help=", ".join(parts))
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in parts]:
        parser.error(f"there is no part {unknown[0]}: use {', '.join(parts)}")

    if options.list:
        print(json.dumps(list(parts)))
        return 0
    if options.job:
        return main([options.job], {options.job: parts[options.job]}, folder)

    folder.mkdir(parents=True, exist_ok=True)
    file = folder / "results.json"
    results = load(file) if options.failed or options.names else {}

    def has_passed(name: str) -> bool:
        return name in results and results[name].has_passed

    for name in options.names or parts:
        if options.failed and has_passed(name):
            continue

        log = folder / f"{name}.log"
        print(f"==> nightly: {name}, see {log}", flush=True)
        results.pop(name, None)
        save(file, results)  # a part that is interrupted must not keep an earlier success
        results[name] = run_part(parts[name], log)
        save(file, results)

    print(*(row(name, part, results.get(name)) for name, part in parts.items()), sep="\n")
    print(f"{'in all':28} {sum(result.seconds for result in results.values()) // 60:3} minutes")
    return 0 if all(has_passed(name) for name, part in parts.items() if part.is_gate) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
