"""Connects a `WeightWatch` to SGLang's scheduler, which tells a storage backend of no update.

However a trainer writes the weights, it calls the scheduler: to update them, to flush the cache, to resume. So the
watch wraps each request to the scheduler that is not known to be harmless, and each flush, which may come later than
its request. SGLang's `HookRegistry` is not used: it ignores a late hook on a function that another plugin has hooked.

A flush that only kvmesh has requested, after a purge, follows no update. It costs no checksum, and changes no name.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any, Final

from kvmesh.engines.sglang import flush
from kvmesh.engines.sglang.process import SCHEDULER_MODULE
from kvmesh.engines.sglang.rank_weights import RankWeights
from kvmesh.engines.sglang.ranks import ranks_of_process
from kvmesh.engines.sglang.weight_watch import WeightWatch

HARMLESS_REQUESTS: Final = frozenset(
    {
        "TokenizedGenerateReqInput", "TokenizedEmbeddingReqInput", "BatchTokenizedGenerateReqInput",
        "BatchTokenizedEmbeddingReqInput", "AbortReq", "OpenSessionReqInput", "CloseSessionReqInput",
        "ReleaseUocrDocReqInput", "GetInternalStateReq", "GetHiCacheL3LayoutReq", "GetWeightsByNameReqInput",
        "LoadLoRAAdapterReqInput", "LoadLoRAAdapterFromTensorsReqInput", "UnloadLoRAAdapterReqInput",
        "AttachHiCacheStorageReqInput", "DetachHiCacheStorageReqInput", "ClearHiCacheReqInput",
        "AddExternalCorpusReqInput", "RemoveExternalCorpusReqInput", "ListExternalCorporaReqInput",
        "PauseGenerationReqInput", "ExpertDistributionReq", "ProfileReq", "ShutdownReq",
    }
)  # fmt: skip
"""They neither change weights nor end an update. Any other request costs one checksum."""

_watch: WeightWatch | None = None


def watch(scheduler: Any) -> WeightWatch:
    """The watch of this process's `scheduler`, which has loaded its model. The first call starts it."""
    global _watch  # it outlives the backends
    if _watch is None:
        _watch = WeightWatch(RankWeights(scheduler), ranks_of_process)
        try:
            _add_hooks(_watch)
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            _watch.give_up(error)
    return _watch


def watch_caller() -> WeightWatch | None:
    """`watch` the scheduler that is creating a backend. None if this process has no scheduler, and so no weights."""
    if _watch is not None or SCHEDULER_MODULE not in sys.modules:
        return _watch

    # SGLang passes a backend no reference to it. If none is found, the watch fails and says so.
    callers = (caller.frame.f_locals.get("self") for caller in inspect.stack(context=0))
    scheduler_class = sys.modules[SCHEDULER_MODULE].Scheduler
    return watch(next((caller for caller in callers if isinstance(caller, scheduler_class)), None))


def _add_hooks(weights: WeightWatch) -> None:
    from sglang.srt.managers import mm_schedule
    from sglang.srt.managers.cache_controller import HiCacheController
    from sglang.srt.managers.scheduler import TypeBasedDispatcher  # its own module differs between releases

    dispatch: Callable[..., Any] = TypeBasedDispatcher.__call__
    reset: Callable[..., None] = HiCacheController.reset

    flush_callers: set[str] = set()  # since the last flush

    def dispatch_and_look(dispatcher: Any, request: Any) -> Any:
        kind = type(request).__name__
        if kind in HARMLESS_REQUESTS or (kind == flush.FLUSH_REQUEST and getattr(request, "pp_probe", False)):
            return dispatch(dispatcher, request)
        if flush.is_own(request):
            flush_callers.add("kvmesh")
            return dispatch(dispatcher, request)

        if kind == flush.FLUSH_REQUEST:
            flush_callers.add("operator")
        else:
            flush_callers.discard("kvmesh")  # that flush has failed, and this request may cause one
        with weights.call():
            return dispatch(dispatcher, request)

    def reset_and_look(controller: Any) -> None:
        reset(controller)
        if mm_schedule.embedding_cache is not None:
            mm_schedule.embedding_cache.clear()  # before 1.0, SGLang keeps the encoder outputs of earlier weights
        if flush_callers != {"kvmesh"}:
            weights.flushed()
        flush_callers.clear()

    TypeBasedDispatcher.__call__ = dispatch_and_look
    HiCacheController.reset = reset_and_look
