"""Checks the comparison of ``kvmesh replay`` against the real servers of a series.

    python -m benchmarks.serving.accuracy coding_agent.jsonl

Each seed's requests go through the simulator, after a warm-up like the benchmark's. The simulator finds the
conversations by itself, as it does for a user. Its engine model was tuned on the seeds 25 to 27 of ``agents`` alone.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from benchmarks.serving.agents import ID_TOKENS, WARM_UP_OUTPUT_TOKENS, Window, agent_window, output_tokens
from benchmarks.serving.prediction import SETTLING_MS, WARM_UP_GAP_MS
from benchmarks.serving.results import Row
from benchmarks.serving.series import read_series
from benchmarks.serving.systems import DEAD_TURN_TOKENS
from benchmarks.serving.testbed import REFERENCE_LINK_BITS_PER_S, REFERENCE_TOKEN_BYTES, Pace, Profile, Testbed
from benchmarks.serving.workloads import WORKLOADS
from kvmesh.node.scoring.score import Cost
from kvmesh.tools.replay.baselines import POLICIES
from kvmesh.tools.replay.cluster import SimulatedMesh
from kvmesh.tools.replay.comparison import Comparison, summary
from kvmesh.tools.replay.model import Gpus, Job, Machine, TracedRequest

TESTBED: Final = Testbed(4, Pace())
CHECKED_WORKLOADS: Final = ("agents", "agents-tight")
KVMESH: Final = "kvmesh-router"
OFFLOADING: Final = "offload-sticky"
FILLER_ID_MIN: Final = 1 << 40
HIT_RATE_ERROR_MAX: Final = 0.02
TTFT_RATIO_ERROR_MAX: Final = 0.2


class Result(NamedTuple):
    """One system on one seed."""

    hit_rate: float
    mean_ttft_s: float


def predict(trace: Path, workload: str, seed: int) -> tuple[Result, Result]:
    """What the simulator gives for kvmesh and for offloading."""
    profile = WORKLOADS[workload].profile
    window = agent_window(trace, seed, WORKLOADS[workload].requests * TESTBED.engines // 2)
    filler = _filler(profile)
    warm_up = _warm_up(filler, window)
    measured = [_as_sent(row, output_tokens(row)) for rows in window.conversations for row in rows]
    measured.sort(key=lambda row: row.timestamp)

    def route(mesh: SimulatedMesh, job: Job) -> Cost:
        return POLICIES["round-robin" if mesh.arrived < len(filler) else "kvmesh"](mesh, job)

    comparison = Comparison([*warm_up, *measured], TESTBED.engines, ID_TOKENS)
    machine = _machine(profile)
    memory_chunks = profile.host_tokens // ID_TOKENS
    simulations = (
        comparison.with_kvmesh(machine, memory_chunks, route, Random(1)),
        comparison.with_offloading(machine, memory_chunks),
    )

    kvmesh, offloading = (summary(outcomes[len(warm_up) :], 1) for outcomes in simulations)
    return _predicted(kvmesh), _predicted(offloading)


def check(trace: Path, runs: Sequence[Row]) -> list[dict[str, Any]]:
    """Predictions and real results, for each seed that both systems ran."""
    real = {(run["workload"], run["seed"], run["system"]): run for run in runs}
    rows = []
    for workload, seed, system in real:
        if workload not in CHECKED_WORKLOADS or system != KVMESH or (workload, seed, OFFLOADING) not in real:
            continue

        predicted = _figures(*predict(trace, workload, seed))
        measured = _figures(_measured(real[workload, seed, KVMESH]), _measured(real[workload, seed, OFFLOADING]))
        errors = {name: abs(predicted[name] - measured[name]) for name in predicted}
        is_met = errors["ttft_ratio"] <= TTFT_RATIO_ERROR_MAX and (
            max(errors["kvmesh_hit_rate"], errors["offloading_hit_rate"]) <= HIT_RATE_ERROR_MAX
        )
        rows.append({"workload": workload, "seed": seed, "predicted": predicted, "real": measured, "met": is_met})
    return rows


def _filler(profile: Profile) -> list[TracedRequest]:
    """The conversations with which each host's memory is full at the start."""
    tokens = DEAD_TURN_TOKENS[-1]
    ids = count(FILLER_ID_MIN)
    conversations = TESTBED.engines * (profile.host_tokens // tokens + 2)
    return [TracedRequest(0, tokens, 2, list(islice(ids, tokens // ID_TOKENS))) for _ in range(conversations)]


def _warm_up(filler: Sequence[TracedRequest], window: Window) -> list[TracedRequest]:
    rows = [*filler, *sorted(window.earlier.values(), key=lambda row: row.timestamp)]
    first_ms = window.start_ms - SETTLING_MS - len(rows) * WARM_UP_GAP_MS
    return [
        replace(_as_sent(row, WARM_UP_OUTPUT_TOKENS), timestamp=first_ms + index * WARM_UP_GAP_MS)
        for index, row in enumerate(rows)
    ]


def _as_sent(row: TracedRequest, output_length: int) -> TracedRequest:
    """The benchmark's prompts have only the tokens for which the trace has ids."""
    return replace(row, input_length=min(row.input_length, len(row.hash_ids) * ID_TOKENS), output_length=output_length)


def _machine(profile: Profile) -> Machine:
    timing = TESTBED.timing(profile)
    return Machine(
        prefill_tokens_per_s=1 / timing["first_token_s"],
        output_token_s=timing["step_s"],
        link_bytes_per_s=REFERENCE_LINK_BITS_PER_S / 8,
        chunk_tokens=ID_TOKENS,
        chunk_bytes=ID_TOKENS * REFERENCE_TOKEN_BYTES,
        prefill_slowdown=timing["slowdown"],
        gpus=Gpus(1, profile.gpu_tokens),
    )


def _predicted(row: dict[str, Any]) -> Result:
    return Result(row["hit_rate"], row["ttft_s"]["mean"])


def _measured(run: Row) -> Result:
    return Result(run["cached_percent"] / 100, run["ttft_mean_ms"] / 1000)


def _figures(kvmesh: Result, offloading: Result) -> dict[str, float]:
    return {
        "kvmesh_hit_rate": kvmesh.hit_rate,
        "offloading_hit_rate": offloading.hit_rate,
        "ttft_ratio": kvmesh.mean_ttft_s / offloading.mean_ttft_s,
        "kvmesh_ttft_s": kvmesh.mean_ttft_s,
        "offloading_ttft_s": offloading.mean_ttft_s,
    }


def _print_table(rows: Sequence[dict[str, Any]]) -> None:
    formats = {
        "kvmesh_hit_rate": ".1%",
        "offloading_hit_rate": ".1%",
        "ttft_ratio": ".2f",
        "kvmesh_ttft_s": ".2f",
        "offloading_ttft_s": ".2f",
    }
    print(f"{'predicted / real':18}", *(f"{name:>19}" for name in formats))
    for row in rows:
        cells = (f"{row['predicted'][name]:{spec}} / {row['real'][name]:{spec}}" for name, spec in formats.items())
        print(
            f"{row['workload']:14}{row['seed']:4}", *(f"{cell:>19}" for cell in cells), "" if row["met"] else "MISSED"
        )


def main() -> None:
    """Print predictions beside real results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path, help="the coding agent's trace that the series ran")
    parser.add_argument("--series", type=Path, default=Path(__file__).with_name("series.json"))
    parser.add_argument("--json", action="store_true")
    flags = parser.parse_args()

    try:
        rows = check(flags.trace, read_series([flags.series]).runs)
    except ValueError as error:
        parser.error(str(error))

    if flags.json:
        print(json.dumps({"seeds": rows}, indent=2))
    else:
        _print_table(rows)


if __name__ == "__main__":
    main()
