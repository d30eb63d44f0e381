"""The entry point in ``sglang.srt.plugins``.

SGLang calls `register` in each of its processes, before it loads a model. It does so wherever kvmesh is installed, so
a server without a hierarchical cache must run as if it were not. One that has no storage backend yet is watched, since
kvmesh's may be attached at run time.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Callable
from typing import Any, Final

from kvmesh.engines.sglang.process import SCHEDULER_MODULE

_TOKENIZE: Final = "sglang.srt.managers.tokenizer_manager.TokenizerManager._tokenize_one_request"

log = logging.getLogger("sglang.kvmesh")


def register() -> None:
    """Run around the start of this process's scheduler, if it has one, and before the tokenizer of SGLang 0.5."""
    if module := sys.modules.get(SCHEDULER_MODULE):
        module.Scheduler.__init__ = functools.partialmethod(_start_scheduler, module.Scheduler.__init__)

    if getattr(sys.modules.get("sglang"), "__version__", "").startswith("0."):
        from sglang.srt.plugins.hook_registry import HookRegistry, HookType

        HookRegistry.register(_TOKENIZE, _ignore_media_names, HookType.BEFORE)


def _ignore_media_names(manager: Any, request: Any) -> None:
    """Before 1.0, SGLang names an image's pages by its client's ``mm_hashes``, which would then hold on all engines.
    Without them it hashes the content, as later releases do."""
    if getattr(request, "mm_hashes", None) and _may_use_mesh(manager.server_args):
        request.mm_hashes = None


def _start_scheduler(scheduler: Any, start: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    after_load = _before_load()
    start(scheduler, *args, **kwargs)
    if after_load is not None:
        after_load(scheduler)


def _before_load() -> Callable[[Any], object] | None:
    """Record the model's files if this server may use kvmesh. Returns the function that then watches the weights."""
    try:
        from sglang.srt.runtime_context import get_server_args

        args = get_server_args()
        if not _may_use_mesh(args):
            return None

        from kvmesh.engines.sglang import model_files, updates

        model_files.record(args)
    except Exception:  # other releases may fail in any way; a backend then acts as without the plugin
        log.debug("kvmesh cannot record the model's files", exc_info=True)
        return None
    return updates.watch


def _may_use_mesh(args: Any) -> bool:
    has_storage = args.enable_hierarchical_cache or args.disaggregation_decode_enable_offload_kvcache
    return bool(has_storage) and args.hicache_storage_backend in (None, "dynamic")
