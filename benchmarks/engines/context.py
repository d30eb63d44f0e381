"""Hit rate and CPU time of long prompts: ``python -m benchmarks.engines.context [--json]``.

Real agents serve the connector of an engine with tensor parallelism 8, which computes nothing (`long_engine`). Tokens,
chunks and seconds are those of Llama 70B. A chunk has 4 KiB instead of 10 MiB, and memory sizes and link
bandwidths are scaled down by the same factor.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from benchmarks.support.figures import Figure, Skip, main
from tests.compat import old

TITLE: Final = "context: prompts of up to a million tokens at TP 8, with real counts and tiny chunks"
RELEASE: Final = "121deb4f"
"""The baseline for the scheduler's CPU time: 0.4.0, the oldest release whose modules `long_engine` can import."""
HIT_GOAL: Final = 98.0
TURNS_MAX: Final = 5
REMOTE_CASES: Final = {
    "the reader's memory holds half of it": (52_400, 10, 30),
    "it takes 45 s to load, and 150 s to prefill": (262_000, 45, 150),
    "it takes 10 s to load, and no prefill was measured": (262_000, 10, 0),
}
"""For each condition of a hit from a peer, the arguments of `context_cases.remote_hit`."""


def _case(name: str, *arguments: float, release: str = "") -> Any:
    """Run one of `context_cases` in a process of its own."""
    with tempfile.TemporaryDirectory() as folder:
        if release and subprocess.run(["git", "-C", old.ROOT, "cat-file", "-e", release], check=False).returncode:
            raise Skip(f"this clone lacks the commit {release}")
        released = [old.environment(Path(folder), release)["PYTHONPATH"]] if release else []

        environment = os.environ | {"PYTHONPATH": os.pathsep.join([*released, str(old.ROOT)])}
        command = [sys.executable, "-m", "benchmarks.engines.context_cases", name, *map(str, arguments)]
        return json.loads(
            subprocess.run(command, check=True, stdout=subprocess.PIPE, cwd=folder, env=environment).stdout
        )


def _hit(name: str, share: float) -> Figure:
    return Figure(name, 100 * share, "%", goal=HIT_GOAL)


def _disk(_rounds: int) -> list[Figure]:
    return [
        _hit(f"hit from disk after three requests of {tokens:,} tokens", _case("disk_hit", tokens))
        for tokens in (100_000, 250_000, 1_000_000)
    ]


def _remote(_rounds: int) -> list[Figure]:
    figures = []
    for condition, terms in REMOTE_CASES.items():
        figures.append(_hit(f"remote hit of 100,000 tokens, if {condition}", _case("remote_hit", 1, *terms)))
        figures.append(_hit(f"the worst of five such hits at once, if {condition}", _case("remote_hit", 5, *terms)))
    return figures


def _price(_rounds: int) -> list[Figure]:
    return [_hit("remote hit of 1M tokens that loads slower than a short prompt prefills", _case("slow_load"))]


def _turns(rounds: int) -> list[Figure]:
    ours, released = (_case("turn_cpu", min(rounds, TURNS_MAX), release=release) for release in ("", RELEASE))
    return [
        Figure(
            f"CPU time in the scheduler's process for a {name} of 1M tokens",
            1e3 * ours[where],
            "ms",
            f"kvmesh {RELEASE}",
            1e3 * released[where],
            goal_ratio=0.9,
        )
        for where, name in (("gpu", "GPU hit"), ("local", "local hit"))
    ]


def _saves(_rounds: int) -> list[Figure]:
    figures = []
    for has_disk, how in enumerate(("", ", with --disk")):
        first_s, last_s = _case("save_cpu", has_disk)
        name = f"the agent's CPU time to save a chunk after 900,000 tokens{how}"
        figures.append(Figure(name, 1e6 * last_s, "µs", "in the first 100,000", 1e6 * first_s, goal_ratio=0.5))
    return figures


if __name__ == "__main__":
    main({"disk": _disk, "remote": _remote, "price": _price, "turns": _turns, "saves": _saves}, TITLE)
