"""Counts the verdicts of ``kvmesh doctor --answers`` for healthy and faulty replicas of SmolLM2-135M, without engines.

    python -m benchmarks.answers [--first-seed N] [--documents N] [--json]

It downloads the model and its base model, 270 MB each, and takes some minutes of one core for each document. The limits
in `kvmesh.tools.answers.verdict` were chosen on seeds below 100. After changing them, count on seeds that you have not
seen.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from huggingface_hub import snapshot_download

from benchmarks.answers.calibration import Checkpoints, Outcome, outcomes_of
from kvmesh.tools.answers.verdict import NOISE_MIN
from kvmesh.tools.demo.model import REPOSITORY, cache_folder


def table(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """The lines of a Markdown table. Its last two columns are in multiples of the noise."""
    rows: defaultdict[tuple[str, str], list[Outcome]] = defaultdict(list)
    for outcome in outcomes:
        rows[outcome.format, outcome.case].append(outcome)

    yield "| format | case | passed | not proven | failed | same cache | own caches |"
    yield "|---|---|---|---|---|---|---|"
    for names, row in rows.items():
        verdicts = Counter(outcome.verdict for outcome in row)
        counts = [str(count) for count in (verdicts["passed"], verdicts["not_proven"], verdicts["failed"])]

        figures = [outcome.figures for outcome in row]
        hits = [each.hit / max(each.noise, NOISE_MIN) for each in figures]
        replicas = [each.replicas / max(each.noise, NOISE_MIN) for each in figures]
        ranges = [f"{min(ratios):.1f} to {max(ratios):.1f}" for ratios in (hits, replicas)]
        yield f"| {' | '.join([*names, *counts, *ranges])} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first-seed", type=int, default=100)
    parser.add_argument("--documents", type=int, default=10)
    parser.add_argument("--json", action="store_true", help="print each pair's figures instead of the table")
    arguments = parser.parse_args()

    checkpoints = Checkpoints(_downloaded(REPOSITORY), _downloaded(REPOSITORY.removesuffix("-Instruct")))
    seeds = range(arguments.first_seed, arguments.first_seed + arguments.documents)

    outcomes: list[Outcome] = []
    with ProcessPoolExecutor(len(os.sched_getaffinity(0)), multiprocessing.get_context("spawn")) as processes:
        for seed, found in zip(seeds, processes.map(partial(outcomes_of, checkpoints), seeds), strict=True):
            print(f"document {seed} is done", file=sys.stderr, flush=True)
            outcomes += found

    if arguments.json:
        print(json.dumps([outcome._asdict() | {"figures": outcome.figures._asdict()} for outcome in outcomes]))
    else:
        print("\n".join(table(outcomes)))


def _downloaded(repository: str) -> Path:
    files = ["*.json", "model.safetensors"]
    return Path(snapshot_download(repository, cache_dir=cache_folder() / "huggingface/hub", allow_patterns=files))


if __name__ == "__main__":
    main()
