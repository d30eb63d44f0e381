"""An ablation of the router's scoring function: ``python -m benchmarks.router.routing_terms CODING_TRACE CHAT_TRACE``.

It simulates the first requests of both traces (`kvmesh replay`) on 8 and 64 nodes, with large and with small caches.
It compares TTFT under the default scoring function with TTFT when one term at a time is disabled. The first trace is a
coding agent's, with one block hash per 1,024 tokens. The second is Mooncake's conversation trace. Each replay takes
about ten seconds.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import replace
from math import inf
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

from kvmesh.cli.inputs import traces
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.tools.replay import defaults
from kvmesh.tools.replay.baselines import POLICIES
from kvmesh.tools.replay.model import Machine, TracedRequest
from kvmesh.tools.replay.replay import Replay, unbounded

REQUESTS: Final = 3000
TOKEN_BYTES: Final = 327_680
"""The bytes of KV cache per token of Llama 70B in bfloat16."""
CHUNK_TOKENS: Final = {"coding": 1024, "chat": 512}


class Case(NamedTuple):
    """One scenario of the ablation: a request trace, and the size and load of the simulated cluster."""

    trace: str
    nodes: int
    memory: str
    chunks: int
    """The capacity of each node's RAM cache, in KV chunks."""
    load: float
    """The prefill utilization (0 to 1) at an ideal hit rate, as in ``kvmesh replay --load``. Cases with small caches
    use a lower value, because their misses add prefill work."""


CASES: Final = (
    Case("coding", 8, "ample", 12_000, 0.5),
    Case("coding", 8, "short", 1000, 0.2),
    Case("coding", 64, "ample", 3000, 0.5),
    Case("coding", 64, "short", 300, 0.2),
    Case("chat", 8, "ample", 30_000, 0.7),
    Case("chat", 8, "short", 2000, 0.6),
    Case("chat", 64, "ample", 6000, 0.7),
    Case("chat", 64, "short", 300, 0.6),
)
WITHOUT: Final = {
    "prefill_weight": replace(DEFAULT, prefill_weight=1),
    "moving_queue_weight": replace(DEFAULT, moving_queue_weight=1),
    "scarce_fetch_weight": replace(DEFAULT, scarce_fetch_weight=1),
    "evicted_share_max": replace(DEFAULT, evicted_share_max=-1),  # the router always assumes cache pressure
    "decode_tokens": replace(DEFAULT, decode_tokens=0),
    "burst_share": replace(DEFAULT, burst_share=inf),
    "tie_fetch_share": replace(DEFAULT, tie_fetch_share=1),
}
"""For each term of the router's scoring function, the routing parameters with that term disabled."""


def ttft_s(requests: list[TracedRequest], case: Case, parameters: RoutingParameters, seeds: range) -> dict[str, float]:
    """Replay `requests` once per seed, and return the mean and p90 TTFT in seconds, each averaged over the seeds."""
    chunk_tokens = CHUNK_TOKENS[case.trace]
    machine = Machine(
        defaults.PREFILL_TOKENS_PER_S,
        defaults.OUTPUT_TOKEN_MS / 1000,
        defaults.LINK_GBIT * 1e9 / 8,
        chunk_tokens,
        chunk_tokens * TOKEN_BYTES,
    )

    _, prefill_tokens = unbounded(requests, chunk_tokens)
    span_s = (requests[-1].timestamp - requests[0].timestamp) / 1000
    speed = span_s * case.load * case.nodes * machine.prefill_tokens_per_s / prefill_tokens

    results = []
    for seed in seeds:
        replay = Replay(case.nodes, case.chunks, machine, POLICIES["kvmesh"], Random(seed), parameters)
        replay.run(requests, speed)
        results.append(replay.document()["ttft_s"])
    return {name: fmean(result[name] for result in results) for name in ("mean", "p90")}


def read_trace(path: Path) -> list[TracedRequest]:
    """The first `REQUESTS` requests of the trace at `path`."""
    requests = traces.read_trace(path)
    traces.separate_tenants(requests)
    traces.chain_ids(requests)
    return requests[:REQUESTS]


def main() -> None:
    """Print JSON lines: for each of `CASES`, the TTFT with default routing, then the TTFT ratio of each ablation."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name in CHUNK_TOKENS:
        parser.add_argument(name, type=Path, help=f"the {name} trace")
    parser.add_argument("--seeds", type=int, default=3, metavar="N")
    parser.add_argument("--without", nargs="*", choices=WITHOUT, default=list(WITHOUT), metavar="PARAMETER")
    arguments = parser.parse_args()

    requests = {name: read_trace(getattr(arguments, name)) for name in CHUNK_TOKENS}
    seeds = range(1, arguments.seeds + 1)
    for case in CASES:
        baseline = ttft_s(requests[case.trace], case, DEFAULT, seeds)
        print(json.dumps(case._asdict() | {"ttft_s": baseline}), flush=True)

        for name in arguments.without:
            ablated = ttft_s(requests[case.trace], case, WITHOUT[name], seeds)
            ratios = {statistic: round(ablated[statistic] / baseline[statistic], 3) for statistic in baseline}
            print(json.dumps(case._asdict() | {"without": name, "ttft_ratio": ratios}), flush=True)


if __name__ == "__main__":
    main()
