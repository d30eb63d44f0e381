"""How the connectors patch vLLM, and read or change its private state. `client_inputs`, `media` and `purging` too.

vLLM's connector API offers none of this. ``make test-releases`` checks the names in each supported release. This module
reads vLLM's objects and imports none of them at its top, so that tests can replace them.

| kvmesh uses | to | if a release changes it |
|---|---|---|
| `preprocess_add_request`, wrapped | look up and prefetch during a step | both start a step later |
| the engine core's RPCs and resets, wrapped | notice weight updates | the log says that nothing is shared |
| the workers' parameters (`worker.weights`) | see what an update has changed | any reset or RPC ends sharing |
| `_load_adapter`, wrapped (`worker.adapters`) | know each adapter's weights | the log says that nothing is shared |
| `Executor.__init__`, wrapped (`model_files`) | note files before their load | a `chmod` at the start ends sharing |
| a request's `_block_hasher`, wrapped | keep adapters' versions apart | the log says that nothing is shared |
| the engine core's `is_running` | tell routers of a shutdown | routers notice by refused requests |
| the engine core's `is_sleeping` | tell a pause from a stall | `doctor` takes a pause for a stall |
| the GPU worker's memory sizes | pin within what vLLM leaves | a tenth of the GPU stays free |
| the scheduler's `defer_block_free` | start loads before the GPU is idle | loads wait for the GPU |
| a step's `finished_recving`, extended | end a load a step earlier | such loads never end |
| `kv_load_failure_policy`, set | recompute after a failed load | set it yourself, or such requests fail |
| `user_specified_block_size`, set | keep states right on a CPU | set `--block-size` |
| a request's `shared_prefix_boundary`, set | get states at checkpoints | only a prompt's last state is saved |
| a request's `block_hashes`, recomputed | isolate unshareable requests | an internal error is logged |
| the pool's `unpin_blocks`, blocks' `ref_cnt` | learn when a block is reused | the log says that nothing is shared |
| the pool's `free_blocks`, wrapped | reuse unsaved windows last | more saves are dropped |
| the pool's `evict_blocks` | uncache states after their save | an internal error is logged |
| lookups and the pool's caching, wrapped (`purging`) | drop a purge's blocks | purges name the engine |
| the encoder cache manager, wrapped (`purging`) | drop a purge's encoder outputs | purges name the engine |
| the pool's `kv_event_queue` | repeat KV events after a reset | an internal error is logged |
| `ProcessorInputs.get_mm_hashes`, wrapped | hash media alike on all nodes | only equal model paths share them |
"""

from __future__ import annotations

import functools
import inspect
import logging
import math
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from kvmesh.base.units import GIB
from kvmesh.client.gpu.gpu_budget import EngineBudget

MARGIN_BYTES_MIN: Final = GIB
MARGIN_SHARE: Final = 0.75
"""Beside its activations, vLLM keeps this share of them free, or `MARGIN_BYTES_MIN` (``measure_kv_cache_bytes``)."""
LINGER_S: Final = 5.0
"""How long an engine keeps its busy loop running after SIGTERM, in seconds, so that routers notice the shutdown. It
exceeds an idle engine's report interval plus a router's poll interval."""

log = logging.getLogger("vllm.kvmesh")


# --- the engine core, to which vLLM gives a connector no reference ----------------------------------------------------
def calling_engine() -> Any:
    """The engine core that is constructing the caller; None if none is on the call stack."""
    return _calling(lambda owner: hasattr(owner, "set_weight_version"))


def calling_scheduler() -> Any:
    """The scheduler that is constructing the caller; None if none is on the call stack."""
    return _calling(lambda owner: hasattr(owner, "update_from_output"))


def _calling(is_wanted: Callable[[type], bool]) -> Any:
    """The innermost object on the call stack whose class `is_wanted`; None if there is none."""
    frame = inspect.currentframe()
    while frame is not None and not is_wanted(type(frame.f_locals.get("self"))):
        frame = frame.f_back
    return None if frame is None else frame.f_locals["self"]


def shutdown_watch() -> Callable[[], bool]:
    """A function that returns whether the calling engine has had SIGTERM (``EngineCoreProc.is_running``)."""
    engine = calling_engine()
    if not hasattr(engine, "is_running"):
        return lambda: False

    engine_ref = weakref.ref(engine)

    def is_leaving() -> bool:
        core = engine_ref()
        return core is None or not core.is_running()

    return is_leaving


def pause_watch() -> Callable[[], bool]:
    """A function that returns whether the calling engine is paused or sleeps (``EngineCore.is_sleeping``)."""
    engine = calling_engine()
    if not hasattr(engine, "is_sleeping"):
        return lambda: False

    engine_ref = weakref.ref(engine)

    def is_paused() -> bool:
        core: Any = engine_ref()
        return hasattr(core, "scheduler") and bool(core.is_sleeping())

    return is_paused


def linger_watch(config: Any, is_leaving: Callable[[], bool]) -> Callable[[], bool]:
    """Return a function that tells whether an engine that has received SIGTERM must keep its busy loop running, because
    routers may not have noticed the shutdown yet.

    In its loop the core refuses new requests, and routers retry them. A request or a call of ``/is_sleeping`` that
    comes after the loop may never be answered, and the API server then waits for it for ever
    (``vllm/v1/engine/core.py``). The delay follows the last request, and is at most half of ``--shutdown-timeout``.
    """
    linger_s = min(LINGER_S, getattr(config, "shutdown_timeout", 0) / 2)
    until = math.inf

    def lingers() -> bool:
        nonlocal until
        if not is_leaving():
            return False
        now = time.monotonic()
        until = min(until, now + linger_s)
        return now < until

    return lingers


def idle_blocks_watch(config: Any, cache_config: Any) -> Callable[[], bool]:
    """Return a function that tells whether newly allocated blocks are safe from writes by steps still in flight.

    With ``defer_block_free``, a request's blocks are freed only after the output of its last step, which follows all of
    that step's writes (``vllm/v1/core/sched/scheduler.py``). A drafter writes after that output, and zeroing and
    HiSparse touch blocks outside a request's steps.
    """
    is_special = getattr(cache_config, "needs_kv_cache_zeroing", True) or config.speculative_config is not None
    if is_special or getattr(cache_config, "hisparse_host_num_blocks", None):
        return lambda: False

    engine = calling_engine()
    if engine is None:
        return lambda: False

    engine_ref = weakref.ref(engine)
    return lambda: getattr(getattr(engine_ref(), "scheduler", None), "defer_block_free", False)


def watch_arrivals(on_arrival: Callable[[Any], None]) -> None:
    """Call `on_arrival` with each (request, data-parallel wave) in the calling engine's input thread. The scheduler
    gets the request a step later."""
    engine = calling_engine()
    preprocess = getattr(engine, "preprocess_add_request", None)
    if preprocess is None:
        return

    def preprocess_add_request(*args: Any, **kwargs: Any) -> Any:
        arrived = preprocess(*args, **kwargs)
        on_arrival(arrived)
        return arrived

    engine.preprocess_add_request = preprocess_add_request


def call_after(engine: Any, method: str, then: Callable[..., None]) -> None:
    """Patch an engine core's `method` to call `then` with the same arguments, also after a failure."""
    original = getattr(engine, method)

    @functools.wraps(original)  # vLLM converts the arguments by their annotations
    def watched(*args: Any, **kwargs: Any) -> Any:
        try:
            return original(*args, **kwargs)
        finally:
            then(*args, **kwargs)

    setattr(engine, method, watched)


# --- the GPU worker, to which a connector has no reference either -----------------------------------------------------
def calling_worker() -> Any:
    """The worker that is registering its KV cache; None if none is on the call stack."""
    return _calling(lambda owner: hasattr(owner, "determine_available_memory"))


def memory_budget(torch_bytes: int) -> EngineBudget | None:
    """How the worker that is registering its KV cache has divided its GPU. `torch_bytes`: torch's present allocations.

    None if vLLM has not sized the cache by ``--gpu-memory-utilization``, or if this release keeps its sizes elsewhere.
    """
    worker = calling_worker()
    snapshot = getattr(worker, "init_snapshot", None)
    requested_bytes = getattr(worker, "requested_memory", None)
    peak_bytes = getattr(worker, "peak_activation_memory", None)
    if snapshot is None or requested_bytes is None or peak_bytes is None:
        return None

    settings = worker.cache_config
    if settings.kv_cache_memory_bytes or settings.num_gpu_blocks_override:
        return None

    extensible = getattr(worker.model_runner, "extensible_kv_cache", None)  # it is sized again after the warm-up
    peak_bytes = getattr(extensible, "reserved_headroom_bytes", peak_bytes)
    margin_bytes = max(MARGIN_BYTES_MIN, int(MARGIN_SHARE * peak_bytes))
    return EngineBudget(
        utilization=getattr(settings, "resolved_gpu_memory_utilization", settings.gpu_memory_utilization),
        withheld_bytes=int(snapshot.free_memory - requested_bytes - margin_bytes),
        torch_peak_bytes=torch_bytes + max(peak_bytes, getattr(extensible, "torch_reserve_growth_bytes", 0)),
    )


# --- settings, which the scheduler reads right after it has constructed its connector ---------------------------------
def recompute_failed_loads(transfer_config: Any) -> Any:
    """Make vLLM recompute after a failed load; by default it fails the request. Call this in the connector's
    constructor.

    A MultiConnector gives its children a copy of the configuration, while the scheduler reads the original. So the
    original is changed too; it is found in the stack frame of the constructor's caller. Returns the outermost transfer
    configuration.
    """
    constructor = getattr(inspect.currentframe(), "f_back", None)
    caller = getattr(constructor, "f_back", None)
    outer_config = getattr(caller, "f_locals", {}).get("vllm_config")
    outermost = transfer_config if outer_config is None else outer_config.kv_transfer_config

    transfer_config.kv_load_failure_policy = "recompute"
    outermost.kv_load_failure_policy = "recompute"
    return outermost


def pin_block_size(config: Any) -> None:
    """Keep vLLM from caching recurrent states under the wrong tokens.

    vLLM ends prefill steps at multiples of the block size, so that a block has the state at its end. After startup,
    vLLM 0.32 on a CPU resets a size that the user has not set (``CpuPlatform.check_and_update_config``). Steps then
    cross block boundaries, and the state from before such a step is cached as the one at the boundary.
    """
    config.cache_config.user_specified_block_size = True


# --- requests and steps -----------------------------------------------------------------------------------------------
def retained_position(request: Any) -> int:
    """The token position, other than the prompt's end, at which vLLM caches the request's sliding window or recurrent
    state; 0 if there is none. vLLM's prefix lookup sets it to the end of a shared prefix that lacks a cached one."""
    return int(getattr(request, "shared_prefix_boundary", 0))


def retain_position(request: Any, tokens: int) -> None:
    """Have vLLM cache the window or state after `tokens` tokens. For a state it also ends a step there, and reports the
    block. Its own offloading connector does the same."""
    request.shared_prefix_boundary = tokens


def change_salt(request: Any, salt: str) -> None:
    """Set a new request's cache salt and rehash its blocks, as vLLM's ``PrefixLMScheduler._salt_by_kind`` does."""
    request.cache_salt = salt
    request.block_hashes.clear()
    request.update_block_hashes()


def salt_block_hashes(request: Any, salt: str) -> None:
    """Add `salt` to a new request's block hashes alone. Its `cache_salt` stays, for KV events and as our tenant."""
    hash_blocks = request._block_hasher  # noqa: SLF001
    if hash_blocks is None:  # vLLM's prefix caching is off
        return

    def hash_with_salt(hashed: Any) -> Any:
        plain = hashed.cache_salt
        hashed.cache_salt = f"{salt} {plain or ''}"
        try:
            return hash_blocks(hashed)
        finally:
            hashed.cache_salt = plain

    request._block_hasher = hash_with_salt  # noqa: SLF001
    request.block_hashes.clear()
    request.update_block_hashes()


def add_finished_loads(connector_output: Any, request_ids: Iterable[str]) -> None:
    """Mark these requests' loads as finished in a step's output, before vLLM reads it. Without transfer polling, the
    output lists only the loads that had finished when the step was launched."""
    connector_output.finished_recving = {*(connector_output.finished_recving or ()), *request_ids}


# --- the block pool ---------------------------------------------------------------------------------------------------
def is_empty(pool: Any) -> bool:
    """Whether no request has a block, and the prefix cache is empty. The null block is never free."""
    return bool(pool.get_num_free_blocks() == pool.num_gpu_blocks - 1 and not len(pool.cached_block_hash_to_block))


def queued_events(pool: Any) -> Iterable[Any]:
    """The KV events that vLLM is about to publish."""
    events: Iterable[Any] = pool.kv_event_queue
    return events


class BlockPoolAdapter:
    """Adapts vLLM's block pool to the `active_saves.BlockPool` protocol.

    `may_evict`: whether `release` may evict blocks from vLLM's prefix cache. True if vLLM itself does not cache sliding
    windows and recurrent states at regular intervals.
    """

    def __init__(self, pool: Any, *, may_evict: bool) -> None:
        self._pool = pool
        self._may_evict = may_evict
        self._blocks = pool.blocks
        self._touch = pool.touch
        self._unpin = pool.unpin_blocks
        self._free_blocks = pool.free_blocks
        self._reused: Callable[[int], None] = lambda _: None
        self._protected: set[int] = set()
        self._moved: set[int] = set()
        """The protected blocks that went to the end of the free queue, instead of its front."""
        self._is_patched = False

    @property
    def free(self) -> int:
        """See `BlockPool`."""
        return int(self._pool.get_num_free_blocks())

    def is_cached(self, block: int, request: Any, tokens: int) -> bool:
        """See `BlockPool`."""
        cached = self._blocks[block]
        # vLLM appends the KV cache group, in 4 bytes, to the request's hash (``kv_cache_utils.get_block_hash``).
        return cached.block_hash_num_tokens == tokens and cached.block_hash[:-4] in reversed(request.block_hashes)

    def watch(self, blocks: Sequence[int], reused: Callable[[int], None]) -> None:
        """See `BlockPool`. vLLM's only way to register a reuse callback is ``unpin_blocks``, which also drops a
        reference and moves unreferenced blocks in the free queue. To prevent both effects, each block's reference count
        is raised by two for the call."""
        self._reused = reused
        watched = [self._blocks[block] for block in blocks]

        for block in watched:
            block.ref_cnt += 2
        self._unpin(watched, self._on_reuse)
        for block in watched:
            block.ref_cnt -= 1

    def protect(self, blocks: Sequence[int]) -> None:
        """See `BlockPool`."""
        self._protected.update(blocks)
        if not self._is_patched:
            self._is_patched = True
            self._pool.free_blocks = self._free_protected_last

    def release(self, blocks: Sequence[int], *, evicts: bool) -> None:
        """See `BlockPool`. The blocks that vLLM does not cache return to the front of its free queue."""
        moved = self._moved.intersection(blocks)
        self._moved -= moved
        self._protected.difference_update(blocks)

        if evicts and self._may_evict:
            self._pool.evict_blocks(set(blocks))
            moved.update(blocks)

        uncached = [self._blocks[block] for block in moved if self._blocks[block].block_hash is None]
        idle = [block for block in uncached if not block.ref_cnt]
        self._touch(idle)
        self._free_blocks(idle)

    def _free_protected_last(self, ordered_blocks: Iterable[Any], *args: Any, **kwargs: Any) -> None:
        """Replaces vLLM's ``free_blocks``, which puts uncached blocks at the front of the free queue, to be reused
        first. This version puts protected blocks at the back instead."""
        blocks = list(ordered_blocks)
        last = []
        if self._protected:
            protected = [block for block in blocks if block.block_id in self._protected]
            last = [block for block in protected if block.ref_cnt == 1 and block.block_hash is None]

        for block in last:
            block.ref_cnt += 1
        self._free_blocks(blocks, *args, **kwargs)
        if last:
            self._unpin(last, self._on_reuse)
            self._moved.update(block.block_id for block in last)

    def _on_reuse(self, block: Any) -> None:
        self._protected.discard(block.block_id)
        self._moved.discard(block.block_id)
        self._reused(block.block_id)


# --- the API server ---------------------------------------------------------------------------------------------------
def wrap_media_hashes(model_name: Callable[[str], str], client_prefix: str) -> None:
    """Hash multimodal inputs with `model_name` of the model's path, and put `client_prefix` before the identifiers that
    a client has chosen. Does nothing if this vLLM has no ``ProcessorInputs.get_mm_hashes``."""
    try:
        from vllm.multimodal.processing.inputs import ProcessorInputs

        original = ProcessorInputs.get_mm_hashes
    except (ImportError, AttributeError) as error:
        log.debug("multimodal hashes depend on the model's path: %s", error)
        return
    if hasattr(original, "__wrapped__"):
        return

    @functools.wraps(original)
    def get_mm_hashes(self: Any, model_id: str, *args: Any, **kwargs: Any) -> Any:
        hashes = original(self, model_name(model_id), *args, **kwargs)
        for modality, names in (getattr(self, "mm_uuid_items", None) or {}).items():
            if modality not in hashes:
                continue
            for index, name in enumerate(names):
                if name is not None and not hashes[modality][index].startswith(client_prefix):
                    hashes[modality][index] = f"{client_prefix}{hashes[modality][index]}"
        return hashes

    ProcessorInputs.get_mm_hashes = get_mm_hashes
