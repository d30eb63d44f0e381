"""A vLLM worker that sleeps as long as a GPU would compute: ``--worker-cls paced_worker.PacedWorker``.

As on a GPU, a step returns as soon as it is launched, connectors are polled at that moment, and scheduling is
asynchronous. An engine's KV cache loads share one simulated host-to-GPU bus. The API server, the scheduler, the paged
cache, the connectors and their transfers are real, but the KV cache's content is meaningless. The environment variable
``PACE`` holds the result of `Testbed.timing` as JSON.
"""

from __future__ import annotations

import ctypes
import inspect
import json
import os
import sys
import threading
import time
from collections import deque
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from gpu_timing import GpuTiming  # type: ignore[import-not-found]
from timelines import Timelines, wrap  # type: ignore[import-not-found]
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.forward_context import set_forward_context
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.kv_connector_model_runner_mixin import KVConnectorModelRunnerMixin

TOKEN = 1000
"""The token id that every step samples."""
PREFILL_SHARES = {"fill": 0.01, "warm-up": 0.15}
"""The factor on the simulated prefill time in each phase before the measurement, to shorten these phases.

A faster warm-up would outrun LMCache's eviction, which runs once a second, and LMCache would lose active conversations.
"""
MADV_POPULATE_READ = 22
MADV_POPULATE_WRITE = 23
PACE = GpuTiming(**json.loads(os.environ["PACE"]))
STREAMS_ALL_TOKENS = not os.environ.get("FIRST_AND_LAST_TOKENS")
GPU = SimpleNamespace(busy_until=0.0, bus_until=0.0, lock=threading.Lock(), is_warming=False, prefill_share=1.0)


class Event:
    """Replaces ``torch.cuda.Event`` on the simulated GPU."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self.record()

    def record(self, *_: Any) -> None:
        """Capture all GPU work that was launched so far."""
        self._end = GPU.busy_until

    def synchronize(self) -> None:
        """Sleep until the simulated GPU has finished the work that was launched before `record`."""
        _sleep_until(self._end)


class _Launched(AsyncModelRunnerOutput):  # type: ignore[misc]
    def __init__(self, output: Any) -> None:
        self._output = output
        self._done = Event()

    def get_output(self) -> Any:
        self._done.synchronize()
        return self._output


class PacedWorker(CPUWorker):  # type: ignore[misc]
    """A worker that simulates a GPU's timing instead of running the model. It runs in the scheduler's process."""

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        """Load the model, and find vLLM's `EngineCore` on the call stack, to get access to its scheduler."""
        super().load_model(*args, **kwargs)
        callers = (frame.frame.f_locals.get("self") for frame in inspect.stack(0))
        self._core: Any = next(caller for caller in callers if hasattr(type(caller), "preprocess_add_request"))
        self._timelines: Any = None

    def execute_model(self, step: Any) -> Any:
        """Run the KV connector's hooks for a scheduler step, and queue the step on the simulated GPU."""
        scheduled = step.num_scheduled_tokens
        requests = self._core.scheduler.requests
        if has_kv_transfer_group():
            get_kv_transfer_group().handle_preemptions(step.kv_connector_metadata)

        with (
            set_forward_context(None, self.vllm_config),
            KVConnectorModelRunnerMixin.maybe_get_kv_connector_output(step) as transfers,
        ):
            if scheduled:
                self._occupy_gpu(scheduled, requests)
        if not scheduled:
            return ModelRunnerOutput.with_kv_conn_output_only(transfers)

        sampled = [[] if requests[request_id].is_prefill_chunk else [TOKEN] for request_id in scheduled]
        rows = {request_id: row for row, request_id in enumerate(scheduled)}
        self._launched = _Launched(ModelRunnerOutput([*rows], rows, sampled, kv_connector_output=transfers))
        return None

    def _occupy_gpu(self, scheduled: dict[str, int], requests: dict[str, Any]) -> None:
        """Queue a step on the simulated GPU.

        `scheduled` has each request's tokens in this step, which the scheduler already counts as computed.
        """
        tokens_s = sum(
            PACE.tokens_s(requests[request_id].num_computed_tokens - count, count)
            for request_id, count in scheduled.items()
        )
        begins_at = max(time.monotonic(), GPU.busy_until)
        GPU.busy_until = begins_at + PACE.step_s + tokens_s * GPU.prefill_share

        for request_id in scheduled:
            if self._timelines is not None and not requests[request_id].num_output_tokens:
                self._timelines.record(request_id, "prefilling", begins_at)
                if not requests[request_id].is_prefill_chunk:
                    self._timelines.record(request_id, "prefilled", GPU.busy_until)

    def sample_tokens(self, _grammar: Any) -> Any:
        """The output of the step that was just launched."""
        return self._launched

    def pace(self, phase: str, long_prefill_tokens: str) -> None:
        """Set the simulated prefill speed for the benchmark phase `phase`, and vLLM's long-prefill threshold.

        The first call also patches the scheduler and the connectors. Called through ``/collective_rpc`` on an idle
        engine.
        """
        if self._core.batch_queue is None:
            _schedule_as_on_gpu(self._core)
            _pace_connectors(self.vllm_config.cache_config.block_size)
            _pace_lmcache(self._core.scheduler.connector)
            self._timelines = Timelines(self._core)

        GPU.is_warming = phase in PREFILL_SHARES
        GPU.prefill_share = PREFILL_SHARES.get(phase, 1.0)
        self._core.scheduler.scheduler_config.long_prefill_token_threshold = int(long_prefill_tokens)
        if phase == "run":
            _map_shared_memory()

    def take_timelines(self) -> Any:
        """Return and clear the timestamps of each request's TTFT stages. Called through ``/collective_rpc``."""
        return self._timelines.take()

    def mooncake_segment(self) -> str:
        """The name of this engine's memory segment in Mooncake Store. Called through ``/collective_rpc``."""
        return str(get_kv_transfer_group().connector_worker.store.get_hostname())


def _schedule_as_on_gpu(core: Any) -> None:
    """Turn asynchronous scheduling on. vLLM's CPU platform turns it off regardless of the flags."""
    scheduler = core.scheduler
    scheduler.__class__ = AsyncScheduler
    scheduler.defer_block_free = scheduler.connector is not None
    scheduler._spec_token_placeholders = []  # noqa: SLF001
    scheduler.pp_size = 1
    scheduler.decode_stagger = 1

    core.batch_queue = deque(maxlen=2)
    core.batch_queue_size = 2
    core.step_fn = core.step_with_batch_queue
    torch.cuda.Event = Event  # type: ignore[misc,assignment]
    update = scheduler.update_from_output

    def first_and_last_tokens(*args: Any) -> Any:
        batches = update(*args)
        for batch in batches.values():
            batch.outputs = [
                output
                for output in batch.outputs
                if output.finished or scheduler.requests[output.request_id].num_output_tokens == 1
            ]
        return {client: batch for client, batch in batches.items() if batch.outputs}

    if not STREAMS_ALL_TOKENS:
        scheduler.update_from_output = first_and_last_tokens


def _pace_connectors(block_tokens: int) -> None:
    if "kvmesh.engines.vllm.worker.worker" in sys.modules:
        from kvmesh.engines.rate import PrefillRate
        from kvmesh.engines.vllm.worker import load_stream
        from kvmesh.engines.vllm.worker.paged_cache import PagedCache
        from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker

        # Scale down the bytes that a load requests at once, so that they are as many chunks as with a full-size model.
        piece_bytes = round(load_stream.PIECE_BYTES_MAX / float(os.environ["SHRINK_FACTOR"]))
        setattr(load_stream, "PIECE_BYTES_MAX", piece_bytes)  # noqa: B010

        def write(call: Any, cache: Any, *args: Any) -> Any:
            end = reserve_bus(len(args[-1][0]) * block_tokens)
            call(cache, *args)
            return lambda: _sleep_until(end)

        wrap(PagedCache, "write", write)
        wrap(
            MeshConnectorWorker, "note_model_work", lambda _, own: setattr(own, "_wait_for_model", Event().synchronize)
        )
        wrap(PrefillRate, "observe", lambda call, *args: GPU.is_warming or call(*args))

    if store := sys.modules.get("vllm.distributed.kv_transfer.kv_connector.v1.mooncake.store.worker"):

        def load(call: Any, thread: Any, request: Any) -> None:
            spec = request.load_spec
            thread.copy_end = reserve_bus(spec.kvpool_cached_tokens - spec.vllm_cached_tokens)
            call(thread, request)

        def finish(call: Any, thread: Any, request_id: str) -> None:
            _sleep_until(thread.copy_end)
            call(thread, request_id)

        wrap(store.KVCacheStoreRecvingThread, "_handle_request", load)
        wrap(store.KVCacheStoreRecvingThread, "set_finished_request", finish)
        # Make Mooncake save to this engine's own segment, whose name has a port that is chosen only at run time.
        worker = get_kv_transfer_group().connector_worker
        worker.store_replicate_config.preferred_segment = worker.store.get_hostname()


def _pace_lmcache(scheduler_side: Any) -> None:
    """Delay the completion of LMCache's loads by the simulated host-to-GPU copy time.

    The copy can start at once, since LMCache's lookup has already fetched the chunks to this host.
    """
    if type(scheduler_side).__name__ != "LMCacheMPConnector":
        return

    copy_ends: dict[str, float] = {}
    loaded: set[str] = set()

    def allocate(call: Any, request: Any, blocks: Any, tokens: int) -> None:
        if tokens:
            copy_ends[request.request_id] = reserve_bus(tokens)
        call(request, blocks, tokens)

    def get_finished(call: Any, finished_requests: set[str]) -> tuple[Any, set[str]]:
        sent, received = call(finished_requests)
        loaded.update(received or ())

        copied = {request_id for request_id in loaded if copy_ends.get(request_id, 0.0) <= time.monotonic()}
        loaded.difference_update(copied)
        return sent, copied

    wrap(scheduler_side, "update_state_after_alloc", allocate)
    wrap(get_kv_transfer_group(), "get_finished", get_finished)


def reserve_bus(tokens: int) -> float:
    """Queue a simulated host-to-GPU copy of the KV cache of `tokens` tokens, and return its monotonic end time.

    The start is backdated by up to 1 ms, so that a thread that wakes late leaves no idle gap between its copies.
    """
    with GPU.lock:
        GPU.bus_until = max(GPU.bus_until, time.monotonic() - 0.001) + tokens * PACE.copy_token_s * (not GPU.is_warming)
        return float(GPU.bus_until)


def _sleep_until(end: float) -> None:
    if (left_s := end - time.monotonic()) > 0:
        time.sleep(left_s)


def _map_shared_memory() -> None:
    """Prefault large shared memory mappings, which hold the host's KV cache, as registering them with CUDA would."""
    for span, mode in (line.split()[:2] for line in Path("/proc/self/maps").read_text().splitlines()):
        start, end = (int(word, 16) for word in span.split("-"))
        if mode[3] == "s" and end - start >= 64 << 20:
            advice = MADV_POPULATE_WRITE if mode[1] == "w" else MADV_POPULATE_READ
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), advice)
