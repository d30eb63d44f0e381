"""vLLM's real scheduler with a connector, and meters on all threads. Runs in vLLM's environment, under a `GilMeter`.

All workers live in this process. So with several, their messages are pickled as vLLM would, and their threads are told
from the scheduler's by name.
"""

# ruff: noqa: SLF001 - this module extends a test harness, whose steps are private

from __future__ import annotations

import copy
import gc
import os
import pickle
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch

from benchmarks.engines.cost.connectors import CONNECTORS, Connector, real_scheduler
from kvmesh.engines.vllm.scheduler.scheduler import MeshConnectorScheduler

KV_HEADS = 8
BLOCK_TOKENS = 16
GPU_BLOCKS = 426_000 // BLOCK_TOKENS
STEP_S = 0.007
TOKEN_S = 25e-6
"""With `STEP_S`, the virtual duration of a step, from which kvmesh learns the prefill throughput."""
ANSWER_TOKEN = 7
SCHEDULER_HOOKS = (
    "on_new_request", "may_load_async", "get_num_new_matched_tokens", "update_state_after_alloc",
    "build_connector_meta", "get_external_cache_hit_sources", "update_connector_output", "request_finished",
    "request_finished_all_groups", "take_events", "get_kv_connector_stats", "has_pending_push_work",
)  # fmt: skip
CLOCK_NS = min(-time.thread_time_ns() + time.thread_time_ns() for _ in range(1000))
"""What one reading of the clock costs."""


class Model(NamedTuple):
    """A Llama, and its tensor-parallel size."""

    layers: int
    tp: int


MODELS = {"8B": Model(32, 1), "70B": Model(80, 8)}


class MeteredEngine(real_scheduler.RealSchedulerVllm):  # type: ignore[misc]
    """An engine with asynchronous scheduling, whose connector finishes its background work after each step."""

    def __init__(self, folder: Path, connector: Connector, model: Model) -> None:
        self.computed_tokens = 0
        self._connector = connector
        self._tp = model.tp
        self._now_s = 1000.0
        self._asked = 0
        self._hooks_ns = Counter[str]()
        """The CPU time of vLLM's own thread, by account: "vllm", or the connector's "scheduler" or "worker"."""
        self._inner_ns = 0

        names = [f"model.layers.{number}.attn" for number in range(model.layers)]
        config = _config(folder, connector, names, model.tp)
        self._takes_arrays = _plans_caches()
        cache, worker_caches = (_planned_caches if _plans_caches() else _listed_caches)(config, names, model.tp)
        workers = [(_of_rank(config, rank), *part) for rank, part in enumerate(worker_caches)]

        with mock.patch.dict(MeshConnectorScheduler.__init__.__kwdefaults__ or {}, clock=lambda: self._now_s):
            super().__init__(config, cache, workers, asynchronous=True)
            connector.prepare(self.workers)
            self.run()

        for name in ("schedule", "update_from_output", "add_request"):
            setattr(self.scheduler, name, self._timed(getattr(self.scheduler, name), "vllm"))
        for name in SCHEDULER_HOOKS:
            if hook := getattr(self.scheduler.connector, name, None):
                setattr(self.scheduler.connector, name, self._timed(hook, "scheduler"))

    def ask(self, prompt: np.ndarray[Any, Any], answer_tokens: int) -> None:
        """Submit a request, and wait for its lookup."""
        self._asked += 1
        sampling = real_scheduler.SamplingParams(max_tokens=answer_tokens, ignore_eos=True)
        tokens = prompt if self._takes_arrays else prompt.tolist()

        request = real_scheduler.Request(f"r{self._asked}", tokens, sampling, None, block_hasher=self._hasher)
        self.scheduler.add_request(request)
        self._connector.finish_background_work(self.scheduler.connector, self.workers, is_idle_step=False)

    def run(self) -> None:
        """Step until the engine is idle."""
        while self.scheduler.has_requests() or self._output is not None:
            self.step()

    @contextmanager
    def measuring(self, count: int) -> Iterator[dict[str, float]]:
        """Yields a dict that has the block's costs after it, each divided by `count`. A worker's are one rank's.

        Its keys are "vllm cpu_ms", and for "scheduler" and "worker" each "cpu_ms", "gil_ms" and "takes", which counts
        how often their background threads take the GIL. In vLLM's own thread, all CPU time counts as GIL time.
        """
        costs: dict[str, float] = {}
        before = self._totals()
        gc.disable()
        yield costs
        gc.enable()
        time.sleep(0.05)  # the threads may be in their last job

        for name, total in self._totals().items():
            ranks = self._tp if name.startswith("worker") else 1
            costs[name] = (total - before[name]) / count / ranks

    def _totals(self) -> dict[str, float]:
        totals = {"vllm cpu_ms": self._hooks_ns["vllm"] / 1e6}
        for side in ("scheduler", "worker"):
            totals[f"{side} cpu_ms"] = totals[f"{side} gil_ms"] = self._hooks_ns[side] / 1e6
            totals[f"{side} takes"] = 0

        names = {thread.native_id: thread.name for thread in threading.enumerate()}
        counters = np.fromfile(Path(os.environ["GIL_METER"], str(os.getpid())), np.int64).reshape(-1, 3)
        for thread_id, held_ns, takes in counters.tolist():
            if thread_id in names and thread_id != os.getpid():
                side = "scheduler" if names[thread_id].startswith(self._connector.scheduler_threads) else "worker"
                cpu_ns = int(Path(f"/proc/self/task/{thread_id}/schedstat").read_text().split()[0])
                totals[f"{side} cpu_ms"] += cpu_ns / 1e6
                totals[f"{side} gil_ms"] += held_ns / 1e6
                totals[f"{side} takes"] += takes
        return totals

    def _timed(self, call: Callable[..., Any], account: str) -> Callable[..., Any]:
        """`call`, adding its CPU time to `account`, less that of the timed calls within it."""

        def timed(*arguments: Any, **named: Any) -> Any:
            outer_ns, self._inner_ns = self._inner_ns, 0
            began_ns = time.thread_time_ns()
            result = call(*arguments, **named)
            took_ns = time.thread_time_ns() - began_ns

            self._hooks_ns[account] += took_ns - self._inner_ns - CLOCK_NS
            self._inner_ns = outer_ns + took_ns + CLOCK_NS
            return result

        return timed

    def _execute(self, plan: Any) -> tuple[Any, Any]:
        requests = self.scheduler.requests
        sampled = [[] if requests[name].is_prefill_chunk else [ANSWER_TOKEN] for name in plan.num_scheduled_tokens]

        outputs = []
        for fields in self._run_workers(plan):
            with mock.patch.object(real_scheduler, "after_forward", return_value=fields):
                outputs.append(real_scheduler._worker_output(None, plan, sampled))

        self.computed_tokens += plan.total_num_scheduled_tokens
        self._now_s += STEP_S + TOKEN_S * plan.total_num_scheduled_tokens
        time.sleep(STEP_S)  # an engine waits for its GPU, and continues with cold CPU caches, whatever its connector
        is_idle_step = not plan.num_scheduled_tokens
        self._connector.finish_background_work(self.scheduler.connector, self.workers, is_idle_step=is_idle_step)
        return plan, outputs[0] if self._tp == 1 else self._timed(self._aggregator.aggregate, "vllm")(outputs)

    def _run_workers(self, plan: Any) -> list[dict[str, Any]]:
        """Call each worker's hooks. Returns the fields of their ``KVConnectorOutput``."""

        def hooks(worker: Any, metadata: Any) -> Any:
            real_scheduler.before_forward(worker, metadata)
            return real_scheduler.after_forward(worker, plan.finished_req_ids)

        if self._tp == 1:
            return [self._timed(hooks, "worker")(self.workers[0], plan.kv_connector_metadata)]

        def hooks_in_process(worker: Any, message: bytes) -> bytes:
            return pickle.dumps(hooks(worker, pickle.loads(message)), pickle.HIGHEST_PROTOCOL)

        message = self._timed(pickle.dumps, "scheduler")(plan.kv_connector_metadata, pickle.HIGHEST_PROTOCOL)
        replies = [self._timed(hooks_in_process, "worker")(worker, message) for worker in self.workers]
        return [self._timed(pickle.loads, "scheduler")(reply) for reply in replies]


@contextmanager
def metered_engine(connector_name: str, model_name: str) -> Iterator[MeteredEngine]:
    """An engine for one of `MODELS`, with one of `CONNECTORS`."""
    with (
        # Without a driver, torch's CUDA build looks for one in each call. With a GPU, it remembers the count.
        mock.patch.object(torch.cuda, "device_count", lambda: 0),  # noqa: PT008 - a mock would cost more than the call
        TemporaryDirectory() as folder,
        CONNECTORS[connector_name]() as connector,
        closing(MeteredEngine(Path(folder), connector, MODELS[model_name])) as engine,
    ):
        yield engine


def _config(folder: Path, connector: Connector, layer_names: list[str], tp: int) -> Any:
    shape = {"num_attention_heads": KV_HEADS, "num_key_value_heads": KV_HEADS, "hidden_size": 64}
    with mock.patch.dict(real_scheduler.CONFIG, shape, num_hidden_layers=len(layer_names)):
        config = real_scheduler.engine_config(
            folder, connector.transfer, layer_names, max_model_len=131_072, max_num_batched_tokens=8192,
            max_num_seqs=256, enable_chunked_prefill=True, async_scheduling=False, block_size=BLOCK_TOKENS,
        )  # fmt: skip

    config.scheduler_config.async_scheduling = True
    config.cache_config.kv_cache_layout = "LBHNC"
    config.cache_config.num_gpu_blocks = GPU_BLOCKS
    config.parallel_config.tensor_parallel_size = config.parallel_config.world_size = tp
    return config


def _of_rank(config: Any, rank: int) -> Any:
    """A worker's configuration. A single worker shares the scheduler's, as in vLLM."""
    if config.parallel_config.world_size == 1:
        return config

    own = copy.copy(config)
    own.parallel_config = copy.copy(config.parallel_config)
    own.parallel_config.rank = rank
    return own


def _plans_caches() -> bool:
    """Whether this is a release with ``kv_cache_planning``, such as 0.36, rather than one like 0.32."""
    from vllm.v1 import kv_cache_interface

    return hasattr(kv_cache_interface, "KVCacheLayerConfig")


def _attention(tp: int) -> dict[str, Any]:
    """A head has 2 bytes for each token, where Llama's has 512."""
    return {"block_size": BLOCK_TOKENS, "num_kv_heads": KV_HEADS // tp, "head_size": 1, "dtype": torch.uint8}


def _planned_caches(config: Any, names: list[str], tp: int) -> tuple[Any, list[tuple[Any, Any]]]:
    """The scheduler's cache configuration, and each worker's with its tensors, whose pages nothing touches."""
    from vllm.v1.core import kv_cache_planning
    from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
    from vllm.v1.kv_cache_interface import AttentionSpec
    from vllm.v1.kv_cache_layout import KVCacheLayout
    from vllm.v1.worker.utils import allocate_kv_cache

    layers = [dict.fromkeys(names, FullAttentionManager.layer_config(AttentionSpec(**_attention(tp))))] * tp
    config.cache_config.num_gpu_blocks_override = GPU_BLOCKS
    groups = kv_cache_planning.get_global_kv_cache_groups(config, layers)
    cache, parts = kv_cache_planning.plan_kv_cache(config, layers, [1 << 30] * tp, groups)

    with mock.patch.object(torch, "zeros", torch.empty):
        return cache, [(part, allocate_kv_cache(part, torch.device("cpu"), KVCacheLayout.LBHNC)) for part in parts]


def _listed_caches(_config: Any, names: list[str], tp: int) -> tuple[Any, list[tuple[Any, Any]]]:
    """The same for vLLM 0.32."""
    from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec

    group = KVCacheGroupSpec(names, FullAttentionSpec(**_attention(tp)))
    cache = KVCacheConfig(GPU_BLOCKS, [], [group], prefix_cache_retention_interval=0)

    shape = (GPU_BLOCKS, KV_HEADS // tp, BLOCK_TOKENS, 2)
    return cache, [(cache, {name: torch.empty(shape, dtype=torch.uint8) for name in names}) for _ in range(tp)]
