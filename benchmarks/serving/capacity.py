"""How many conversations a system serves before its p90 TTFT reaches the target. Reads only saved results."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Final

from benchmarks.serving.results import Row
from benchmarks.serving.workloads import AGENT_LOADS

TARGET_MS: Final = 10_000


def conversations_at_target(rows: Sequence[Row], system: str, seed: int) -> float | str:
    """The number of conversations at which p90 TTFT reaches `TARGET_MS`, or the reason why it is unknown.

    It is interpolated between two measured loads, and never extrapolated. TTFT grows faster than the load, so its
    logarithm is interpolated.
    """
    steps = [row for row in rows if (row["system"], row["seed"]) == (system, seed) and row["workload"] in AGENT_LOADS]
    steps.sort(key=lambda row: AGENT_LOADS.index(row["workload"]))
    valid = list(itertools.takewhile(lambda row: not (row["skipped"] or row["failed"] or row["is_saturated"]), steps))
    if not valid or valid[0]["ttft_p90_ms"] >= TARGET_MS:
        return f"{system} has no valid run below the target"

    for below, above in itertools.pairwise(valid):
        if above["ttft_p90_ms"] >= TARGET_MS:
            share = math.log(TARGET_MS / below["ttft_p90_ms"], above["ttft_p90_ms"] / below["ttft_p90_ms"])
            return float(below["conversations"] + share * (above["conversations"] - below["conversations"]))

    last = valid[-1]
    return (
        f"the last valid step of {system} has {last['conversations']} conversations, at a p90 TTFT of "
        f"{last['ttft_p90_ms'] / 1000:.1f} s"
    )
