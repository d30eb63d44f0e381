"""Prints, as JSON, the connector's CPU time per decode step, under vLLM's real scheduler and without a model.

On a GPU, CPU time in the scheduler's and the worker's threads determines the inter-token latency.
`benchmarks.engines.vllm_servers` runs this script with the Python interpreter that has vLLM installed.
"""

from __future__ import annotations

import importlib
import json
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from tests.support.agents import LocalAgents

STEPS = 512
"""The number of decode steps measured. Each request fills two 256-token chunks, so the mean includes KV saves."""
SCHEDULER_HOOKS = ("build_connector_meta", "update_connector_output", "take_events", "get_kv_connector_stats")
WORKER_HOOKS = (
    "handle_preemptions", "bind_connector_metadata", "get_transfer_results", "get_block_ids_with_load_errors",
    "build_connector_worker_meta",
)  # fmt: skip

# These test harnesses have no type annotations, so they are imported dynamically to hide them from mypy.
real_scheduler: Any = importlib.import_module("tests.mesh.engines.vllm.real_scheduler")
random_cache: Any = importlib.import_module("tests.mesh.engines.vllm.random_cache")


def _time(owner: Any, names: tuple[str, ...], spent_ns: Counter[str], account: str) -> None:
    for name in names:

        def timed(*args: Any, call: Any = getattr(owner, name)) -> Any:  # noqa: B008
            start_ns = time.thread_time_ns()
            result = call(*args)
            spent_ns[account] += time.thread_time_ns() - start_ns
            return result

        setattr(owner, name, timed)


def measure(folder: Path, requests: int) -> dict[str, float]:
    """Mean CPU µs per decode step: in vLLM's scheduler excluding the connector ("vllm"), and in the connector's
    "scheduler" and "worker" hooks."""
    transfer = real_scheduler.mesh_connector(socket=str(folder / "a.sock"), revision="r")
    engine = random_cache.RandomCacheVllm(
        folder, transfer, blocks=requests * 64, max_num_seqs=requests, max_num_batched_tokens=8192, max_model_len=1024
    )

    for number in range(requests):
        # Vary the prompt lengths, so that the requests fill and save their KV chunks in different steps.
        prompt = [number + 1, *range(100, 160 + number % 256)]
        engine.add(f"r{number}", prompt, STEPS + 128)
    while not all(request.num_output_tokens > 1 for request in engine.requests.values()):
        engine.step()

    spent_ns = Counter[str]()
    _time(engine.scheduler, ("schedule", "update_from_output"), spent_ns, "whole")
    _time(engine.scheduler.connector, SCHEDULER_HOOKS, spent_ns, "scheduler")
    _time(engine.workers[0], WORKER_HOOKS, spent_ns, "worker")
    for _ in range(STEPS):
        engine.step()
    engine.close()

    spent_ns["vllm"] = spent_ns.pop("whole") - spent_ns["scheduler"]
    return {account: total_ns / STEPS / 1000 for account, total_ns in spent_ns.items()}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name, LocalAgents(Path(name)) as agents:
        agents.start("a", memory=256 << 20)
        print(json.dumps(measure(Path(name), int(sys.argv[1]))))
