"""The connector's CPU time in a decode step, under vLLM's own scheduler and without a model. Prints it as JSON.

On a GPU the scheduler's and the worker's threads set the inter-token latency. A script for vLLM's interpreter, which
`benchmarks.engines.vllm_servers` runs.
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
"""The measured steps. Each request completes two chunks in them, so the mean includes its saves."""
SCHEDULER_HOOKS = ("build_connector_meta", "update_connector_output", "take_events", "get_kv_connector_stats")
WORKER_HOOKS = (
    "handle_preemptions", "bind_connector_metadata", "get_transfer_results", "get_block_ids_with_load_errors",
    "build_connector_worker_meta",
)  # fmt: skip

# These harnesses have no types, so they are imported where mypy does not follow.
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
    """Mean µs of a step: in vLLM's scheduler without the connector, and in the connector's hooks on each side."""
    transfer = real_scheduler.mesh_connector(socket=str(folder / "a.sock"), revision="r")
    engine = random_cache.RandomCacheVllm(
        folder, transfer, blocks=requests * 64, max_num_seqs=requests, max_num_batched_tokens=8192, max_model_len=1024
    )

    for number in range(requests):
        prompt = [number + 1, *range(100, 160 + number % 256)]  # the lengths differ, so chunks end in different steps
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
