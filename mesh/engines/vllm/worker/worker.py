"""The worker side: moves chunks between the mesh and the engine's blocks, in threads of its own.

A load copies the chunks as they arrive (`load_stream`). It may end early, and then reports how many leading chunks
arrived. The scheduler has the model prefill the rest. This holds for every failure: an agent that is
absent or exits, a peer that dies, a checksum mismatch, an internal error.

A save first looks up which chunks the mesh already has, and skips those. Saves share one thread, so they take one core
at most. vLLM may give a save's blocks to other requests meanwhile. The save is then cancelled before anything is
written there, and chunks copied after that are discarded.

On a GPU, kernels that vLLM has launched may still be pending: a drafter writes its layers after the output that vLLM's
scheduler waits for, and free blocks may still be written to. So a copy first waits for the work that was launched
before its step, except for the loads of `StepPlan.are_blocks_idle`.

There is no layer-wise loading overlapped with the forward pass. Loading is a small part of the TTFT of a remote cache
hit, so little latency could be hidden. And all requests of a step would wait for its slowest layer.

vLLM's thread only puts work into queues and takes results out. No method raises, since that would crash the engine.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any, Final

import torch

from kvmesh.base.errors import AgentUnavailableError, KVMeshError
from kvmesh.client.mesh import Mesh
from kvmesh.client.results import PutResult
from kvmesh.client.tensors import BatchWriter
from kvmesh.cost.price import PrefillCost, chunks_worth_loading
from kvmesh.engines.link import AgentLink
from kvmesh.engines.outage import NO_ROOM, Outage
from kvmesh.engines.vllm.messages import BESIDE_CHUNKS, HeadSlice, LoadSource, SaveJob, StepPlan, StepReport
from kvmesh.engines.vllm.purging.save_check import BlockSaveCheck
from kvmesh.engines.vllm.worker.load_stream import ENGINE_LOAD_THREADS, LoadStream
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.keys.namespace import with_parents

SAVE_CHUNKS_MAX: Final = 64
"""A save of more chunks is split into several puts, so that its first chunks can be loaded early and no worker reserves
all of the agent's memory."""
ENGINE_THREADS_START_S: Final = 5.0
"""How long a new pool thread waits for the others to start."""

_EMPTY_REPORT: Final = StepReport()

log = logging.getLogger("vllm.kvmesh")


RIVALS_MAX: Final = 8
"""The upper bound on the factor by which a load's time limit is extended when concurrent loads share the network."""

log = logging.getLogger("vllm.kvmesh")


class LoadQueue:
    """Runs a worker's loads round-robin on a thread pool. Any thread may submit a load.

    If there are more loads than `threads`, they take turns after each piece. So all of them advance, and
    a short load does not wait for the end of long ones. `on_end` is called once for each load.
    """

    def __init__(self, threads: Executor, on_end: Callable[[LoadStream], None]) -> None:
        self.threads = threads
        self._on_end = on_end
        self._loads: set[LoadStream] = set()
        self._lock = threading.Lock()

    def submit(self, load: LoadStream) -> None:
        """Begin a load, or queue it."""
        with self._lock:
            self._loads.add(load)
            prefills_s = {other: other.job.pace.prefill_s for other in self._loads if other.job.pace is not None}

        total_s = sum(prefills_s.values())
        for other, prefill_s in prefills_s.items():
            other.rivals = max(other.rivals, min(len(prefills_s), total_s / prefill_s, RIVALS_MAX))
        self.threads.submit(self._run, load)

    def _run(self, load: LoadStream) -> None:
        try:
            if not load.run(lambda: len(self._loads)):
                self.threads.submit(self._run, load)
                return
        except Exception:
            if not load.cancelled.is_set():  # a worker that closes takes no more work
                log.exception("internal error in kvmesh: a load failed; its tokens are recomputed")

        with self._lock:
            self._loads.remove(load)
        self._on_end(load)


class MeshConnectorWorker:
    """Runs all loads and saves of one worker. `caches`: the worker's paged cache for each kind of layer."""

    def __init__(self, link: AgentLink, caches: Mapping[int, PagedCache], rank: int) -> None:
        self._link = link
        self._caches = caches
        self._rank = rank
        self._device = next(iter(caches.values())).device

        self._loads = {source: self._new_queue(source) for source in LoadSource}
        """Each source has threads of its own, so that no load waits for a slower one."""
        self._savers = _threads(1, "kvmesh-saves", self._device)

        self._wait_for_model: Callable[[], object] = lambda: None
        """Blocks until the GPU work that was launched before the current step is done."""
        self._cancelled_loads: dict[str, threading.Event] = {}
        """For each load, by request: set once the load is cancelled."""
        self._cancelled_saves: dict[int, threading.Event] = {}
        """For each save, by `job_id`: set once vLLM reuses its blocks."""

        self._lock = threading.Lock()
        self._loaded: set[str] = set()
        self._failed: set[str] = set()
        self._invalid_block_ids: set[int] = set()
        self._report = StepReport()
        self._node = ""
        """The name of this worker's agent, as it was last reported."""
        self._may_pin = False
        self._purge_check = BlockSaveCheck()
        self._dropping = Outage(log, "kvmesh drops this worker's saves", "kvmesh saves this worker's KV cache again")
        self._connect_soon()

    # --- vLLM's thread ---------------------------------------------------------------------------------------------
    def cancel_saves(self, saves: Iterable[int]) -> None:
        """Cancel these saves, by `job_id`: vLLM is about to overwrite their blocks."""
        for job_id in saves:
            cancelled = self._cancelled_saves.get(job_id)
            if cancelled is not None:
                cancelled.set()

    def note_model_work(self) -> None:
        """Record a CUDA event at the start of a step. The step's copies wait only for the GPU work before it."""
        if self._device.type == "cuda":
            launched = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
            launched.record()
            self._wait_for_model = launched.synchronize

    def start_kv_transfers(self, plan: StepPlan) -> None:
        """Start the loads and saves of a step."""
        if not self._may_pin and self._device.type == "cuda":
            self._may_pin = True  # only after vLLM's CUDA graph capture, which registering host memory would break
            self._connect_soon()

        for load in plan.loads:
            wait_for_model = (lambda: None) if plan.are_blocks_idle else self._wait_for_model
            stream = LoadStream(load, self._link, self._caches, self._rank, wait_for_model)
            self._cancelled_loads[load.request_id] = stream.cancelled
            self._loads[load.source].submit(stream)

        saves = [save for save in plan.saves if self._rank in save.slices]
        for save in saves:
            self._cancelled_saves[save.job_id] = threading.Event()
        if saves:
            self._savers.submit(self._save_step, saves, self._wait_for_model)

    def cancel_loads(self, request_ids: Collection[str]) -> None:
        """Cancel the loads of these finished requests. Does not wait for the loads to end."""
        for request_id in request_ids:
            cancelled = self._cancelled_loads.get(request_id)
            if cancelled is not None:
                cancelled.set()

    def take_finished_loads(self) -> tuple[set[str], set[str]]:
        """The requests whose loads have ended since the last call, and those of them whose whole load has failed.

        See also `take_invalid_block_ids`.
        """
        with self._lock:
            loaded, self._loaded = self._loaded, set()
            failed, self._failed = self._failed, set()
        for request_id in loaded:
            del self._cancelled_loads[request_id]
        return loaded, failed

    def take_whole_loads(self) -> dict[str, float]:
        """Like `take_finished_loads`, but only the loads that have filled all their blocks, each with its duration."""
        if not self._loaded:
            return {}

        with self._lock:
            whole = (self._loaded & self._report.load_s.keys()) - self._report.partial_loads.keys()
            self._loaded -= whole
            for request_id in whole:
                del self._cancelled_loads[request_id]
            return {request_id: self._report.load_s.pop(request_id) for request_id in whole}

    def take_invalid_block_ids(self) -> set[int]:
        """Blocks that a load should have filled and did not.

        They belong to requests that `take_finished_loads` has returned or will return.
        """
        with self._lock:
            block_ids, self._invalid_block_ids = self._invalid_block_ids, set()
        return block_ids

    def take_report(self) -> StepReport | None:
        """The report for the scheduler side; None if it is empty."""
        with self._lock:
            if self._report == _EMPTY_REPORT:
                return None
            report, self._report = self._report, StepReport()
        return report

    def sleep(self) -> None:
        """Call before the KV cache's memory is released. Blocks until no thread uses that memory."""
        for cache in self._caches.values():
            cache.sleep()

    def wake(self) -> None:
        """Resume transfers after the KV cache's memory has been reallocated."""
        for cache in self._caches.values():
            cache.wake()
        if self._may_pin:
            self._connect_soon()  # resume pinning host memory, which pauses during sleep

    def close(self) -> None:
        """Cancel queued transfers and disconnect from the agent. Running transfers stop after their current piece."""
        self.cancel_loads(self._cancelled_loads)
        for threads in (*(queue.threads for queue in self._loads.values()), self._savers):
            threads.shutdown(wait=False, cancel_futures=True)
        self._link.close()

    # --- the threads -----------------------------------------------------------------------------------------------
    def _connect(self) -> None:
        """Connect to the agent, so that the first load need not. On a GPU, begin to register the arena with CUDA.

        Also called after each job: the agent may have restarted, and must learn of a fallback to slower GPU copies."""
        with contextlib.suppress(KVMeshError), self._link.use() as mesh:
            if self._may_pin:
                mesh.start_pinning(*(cache.gpu for cache in self._caches.values() if cache.gpu is not None))
            with self._lock:
                if mesh.node != self._node:
                    self._node = self._report.nodes[self._rank] = mesh.node

    def _connect_soon(self) -> None:
        self._loads[LoadSource.PEER].threads.submit(self._connect)

    def _new_queue(self, source: LoadSource) -> LoadQueue:
        threads = _threads(ENGINE_LOAD_THREADS, f"kvmesh-{source.name.lower()}-loads", self._device)
        return LoadQueue(threads, self._end_load)

    def _end_load(self, stream: LoadStream) -> None:
        """Record a load's result for the scheduler side: its counts, and the blocks that it did not fill."""
        load = stream.job
        counts = stream.counts
        counts["load_us"] += round((time.monotonic() - stream.began_at) * 1e6)

        whole, tails = (
            [(part, stream.good_chunks(part)) for kind, part in parts.items() if kind in self._caches]
            for parts in (load.parts, load.tails)
        )
        short = [(part, good) for part, good in whole + tails if good < part.chunks]
        invalid = {
            block
            for part, good in short
            for block in {*part.filled_block_ids(part.chunks)} - {*part.filled_block_ids(good)}
        }
        filled = {block for part, good in whole + tails for block in part.filled_block_ids(good)}
        counts["loaded_blocks"] += len(filled - invalid)

        with self._lock:
            self._report.counts += counts
            self._report.load_s[load.request_id] = counts["load_us"] / 1e6
            if stream.reason:
                self._report.load_reasons[load.request_id] = stream.reason
            if short:
                prefixes = [good for part, good in whole if not part.is_all_or_nothing]
                self._report.partial_loads[load.request_id] = min(prefixes, default=0)
                if load.reports_invalid_blocks:
                    self._invalid_block_ids |= invalid
                else:
                    self._failed.add(load.request_id)
            self._loaded.add(load.request_id)
        self._connect()

    def _save_step(self, saves: Sequence[SaveJob], wait_for_model: Callable[[], object]) -> None:
        """Run the saves of one step. They are one job of the pool, since each job costs both threads GIL time."""
        for save in saves:
            self._save(save, self._cancelled_saves[save.job_id], wait_for_model)
        self._connect()

    def _save(self, save: SaveJob, cancelled: threading.Event, wait_for_model: Callable[[], object]) -> None:
        counts: Counter[str] = Counter()
        start = time.monotonic()
        try:
            wait_for_model()
            self._put(save, cancelled, counts)
        except Exception as error:
            ended = counts["known_chunks"] + counts["saved_chunks"]
            counts["dropped_chunks"] = len(save.slices[self._rank].keys) - ended
            if not isinstance(error, KVMeshError):
                log.exception("internal error in kvmesh: a save failed")
            elif not isinstance(error, AgentUnavailableError):  # `AgentLink` already logs this error
                self._dropping.failed(error)

        counts["save_us"] += round((time.monotonic() - start) * 1e6)
        self._end_save(save, counts)

    def _end_save(self, save: SaveJob, counts: Counter[str]) -> None:
        """Record a finished save, successful or not, in the report for the scheduler side."""
        del self._cancelled_saves[save.job_id]
        with self._lock:
            self._report.counts += counts
            self._report.completed_saves[save.job_id] += 1

    def _put(self, save: SaveJob, cancelled: threading.Event, counts: Counter[str]) -> None:
        """Store the chunks of a save that the mesh lacks. Raises `KVMeshError` once the save is `cancelled`."""
        heads = save.slices[self._rank]
        keys = heads.keys

        def raise_if_cancelled() -> None:
            if cancelled.is_set():
                raise KVMeshError("vLLM reused their blocks")

        cache = self._caches[save.kind]
        size = len(save.block_ids[0]) // len(keys)
        starts = {key: index * size for index, key in enumerate(keys)}

        def copy(views: Mapping[bytes, Any]) -> None:
            block_ids = [
                [block for key in views for block in row[starts[key] : starts[key] + size]] for row in save.block_ids
            ]
            cache.read(block_ids, [*views.values()])
            raise_if_cancelled()  # after the copy: vLLM overwrites the blocks only after `cancelled` is set
            self._purge_check.raise_if_purged(mesh, save.followed)

        writer = BatchWriter(cache.batch_chunks(size), copy, is_flat=True)
        raise_if_cancelled()
        with self._link.use() as mesh:
            known = _known_chunks(mesh, save, heads)
            counts["known_chunks"] += known

            linked: Sequence[bytes] = with_parents(keys, heads.parent)
            for first in range(known, len(keys), SAVE_CHUNKS_MAX):
                chunks = dict.fromkeys(linked[first : first + SAVE_CHUNKS_MAX], writer)
                end = len(save.beside) - (len(keys) - first - len(chunks))
                beside = save.beside[max(end - len(chunks) - BESIDE_CHUNKS, 0) : end] if save.beside else ()
                result = mesh.put(
                    heads.space, chunks, ttl_s=save.ttl_s, label=save.label, is_whole=False, beside=beside
                )
                self._count_put(result, counts)

    def _count_put(self, result: PutResult, counts: Counter[str]) -> None:
        counts["saved_chunks"] += result.stored
        counts["saved_bytes"] += result.bytes_stored
        counts["known_chunks"] += result.existed
        counts["dropped_chunks"] += result.refused
        if result.refused:
            self._dropping.failed(NO_ROOM)
        else:
            self._dropping.succeeded()


def _known_chunks(mesh: Mesh, save: SaveJob, heads: HeadSlice) -> int:
    """The number of leading chunks to skip when saving: the mesh has them, and loading them beats a prefill."""
    rate = save.prefill_tokens_per_s
    shards = len(save.slices)
    reply = mesh.lookup(
        heads.space, heads.keys, deadline_s=save.deadline_s, prefill_tokens_per_s=rate, each=True, shards=shards
    )

    # A load would fetch one shard per saving worker, so multiply the fetch time by the number of shards.
    costs_s = [shards * fetch_s for fetch_s in itertools.accumulate(reply.fetch_s[: reply.chunks])]
    prefill = None if rate is None else PrefillCost(rate)
    return chunks_worth_loading(costs_s, heads.space.chunk_tokens, prefill, save.deadline_s)


def _threads(count: int, name: str, device: torch.device) -> ThreadPoolExecutor:
    """A pool whose threads are all started. Starting one later could fail while vLLM waits for a load."""

    def begin() -> None:
        if device.type == "cuda":
            torch.cuda.set_device(device)  # a new thread defaults to GPU 0, and would allocate memory there
        if device.type == "cpu":
            # vLLM pins a worker to its compute cores. Widen the affinity, so that copies can use the spare cores.
            with contextlib.suppress(OSError):
                os.sched_setaffinity(0, range(os.cpu_count() or 1))

    threads = ThreadPoolExecutor(count, thread_name_prefix=name, initializer=begin)
    all_started = threading.Event()
    for _ in range(count):
        threads.submit(all_started.wait, ENGINE_THREADS_START_S)  # the pool adds a thread only if none is idle
    all_started.set()
    return threads
