"""Hit rate and CPU time of long prompts: ``python -m benchmarks.engines.context [--json]``.

Real agents serve the connector of an engine with tensor parallelism 8, which computes nothing (`long_engine`). Tokens,
chunks and seconds are those of Llama 70B. A chunk has 4 KiB instead of 10 MiB, and memory sizes and link
bandwidths are scaled down by the same factor.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from benchmarks.support.figures import Figure, main

TITLE: Final = "context: prompts of up to a million tokens at TP 8, with real counts and tiny chunks"
HIT_GOAL: Final = 98.0
REMOTE_CASES: Final = {
    "the reader's memory holds half of it": (52_400, 10, 30),
    "it takes 45 s to load, and 150 s to prefill": (262_000, 45, 150),
    "it takes 10 s to load, and no prefill was measured": (262_000, 10, 0),
}
"""For each condition of a hit from a peer, the arguments of `context_cases.remote_hit`."""


def _case(name: str, *arguments: float) -> Any:
    """Run one of `context_cases` in a process of its own."""
    command = [sys.executable, "-m", "benchmarks.engines.context_cases", name, *map(str, arguments)]
    return json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[2]))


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


def _saves(_rounds: int) -> list[Figure]:
    figures = []
    for has_disk, how in enumerate(("", ", with --disk")):
        first_s, last_s = _case("save_cpu", has_disk)
        name = f"the agent's CPU time to save a chunk after 900,000 tokens{how}"
        figures.append(Figure(name, 1e6 * last_s, "µs", "in the first 100,000", 1e6 * first_s, goal_ratio=0.5))
    return figures


if __name__ == "__main__":
    main({"disk": _disk, "remote": _remote, "price": _price, "saves": _saves}, TITLE)
