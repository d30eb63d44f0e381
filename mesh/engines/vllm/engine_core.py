"""What the connector reads of vLLM's engine core, to which vLLM gives it no reference."""

from __future__ import annotations

import inspect
import math
import time
import weakref
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import urlsplit

LINGER_S: Final = 5.0
"""Longer than an idle engine's report interval and a router's poll interval together."""


def calling_engine() -> Any:
    """The engine core that is constructing the caller; None if none is on the call stack."""
    frame = inspect.currentframe()
    while frame is not None and not hasattr(type(frame.f_locals.get("self")), "set_weight_version"):
        frame = frame.f_back
    return None if frame is None else frame.f_locals["self"]


def shutdown_watch() -> Callable[[], bool]:
    """Returns whether the calling engine has had SIGTERM (``EngineCoreProc.is_running``)."""
    if not hasattr(engine := calling_engine(), "is_running"):
        return bool
    alive = weakref.ref(engine)
    return lambda: (core := alive()) is None or not core.is_running()


def linger_watch(config: Any, is_leaving: Callable[[], bool]) -> Callable[[], bool]:
    """Returns whether an engine that has had SIGTERM must stay in its loop, because routers may not know yet.

    In its loop the core refuses new requests, and routers retry them. A request or a call of ``/is_sleeping`` that
    comes after the loop may never be answered, and the API server then waits for it for ever
    (``vllm/v1/engine/core.py``). The delay follows the last request, and is at most half of ``--shutdown-timeout``.
    """
    linger_s, until = min(LINGER_S, getattr(config, "shutdown_timeout", 0) / 2), math.inf

    def lingers() -> bool:
        nonlocal until
        if not is_leaving():
            return False
        until = min(until, (now := time.monotonic()) + linger_s)
        return now < until

    return lingers


def idle_blocks_watch(config: Any, cache_config: Any) -> Callable[[], bool]:
    """Returns whether no step in flight can write to a block that the calling engine allocates.

    With ``defer_block_free``, a request's blocks are freed only after the output of its last step, which follows all of
    that step's writes (``vllm/v1/core/sched/scheduler.py``). A drafter writes after that output, and zeroing and
    HiSparse touch blocks outside a request's steps.
    """
    is_special = getattr(cache_config, "needs_kv_cache_zeroing", True) or config.speculative_config is not None
    if is_special or getattr(cache_config, "hisparse_host_num_blocks", None) or (engine := calling_engine()) is None:
        return bool
    alive = weakref.ref(engine)
    return lambda: getattr(getattr(alive(), "scheduler", None), "defer_block_free", False)


def watch_arrivals(on_arrival: Callable[[Any], None]) -> None:
    """Pass on each request, with its wave, from the calling engine's input thread. The scheduler gets it a step
    later."""
    if (preprocess := getattr(engine := calling_engine(), "preprocess_add_request", None)) is not None:

        def preprocess_add_request(*args: Any, **kwargs: Any) -> Any:
            on_arrival(result := preprocess(*args, **kwargs))
            return result

        engine.preprocess_add_request = preprocess_add_request


def endpoint_of(parallel: Any, url: str, ports: int) -> tuple[str, int]:
    """The URL of this data-parallel rank, and its number among the ranks there. `ports`: the setting `engine_ports`.

    An API server numbers the ranks that it serves from 0 (``vllm/v1/engine/input_processor.py``). With a port for each,
    a host's ranks take consecutive ports (``vllm/entrypoints/launchers/dp_supervisor.py``).
    """
    index = int(getattr(parallel, "data_parallel_index", 0))
    if ports > 1 and (parts := urlsplit(url)).port:
        return parts._replace(netloc=f"{parts.netloc.rpartition(':')[0]}:{parts.port + index % ports}").geturl(), 0
    if not index or parallel.data_parallel_external_lb:
        return url, 0
    return url, (parallel.data_parallel_rank_local or 0) if parallel.data_parallel_hybrid_lb else index
