"""The entry point in ``sglang.srt.plugins``.

SGLang calls `register` in each of its processes, before it loads a model. It does so wherever kvmesh is installed, so
a server without a hierarchical cache must run as if it were not. One that has no storage backend yet is watched, since
kvmesh's may be attached at run time.
"""

from __future__ import annotations

import functools
import json
import logging
import sys
from collections.abc import Callable
from typing import Any, Final

from kvmesh.engines.sglang.process import SCHEDULER_MODULE

_TOKENIZE: Final = "sglang.srt.managers.tokenizer_manager.TokenizerManager._tokenize_one_request"
_GENERATE: Final = "sglang.srt.managers.tokenizer_manager.TokenizerManager.generate_request"

log = logging.getLogger("sglang.kvmesh")


def register() -> None:
    """Run around the start of this process's scheduler, if any, and before the API server passes a request on."""
    if module := sys.modules.get(SCHEDULER_MODULE):
        module.Scheduler.__init__ = functools.partialmethod(_start_scheduler, module.Scheduler.__init__)

    if hooks := sys.modules.get("sglang.srt.plugins.hook_registry"):  # SGLang's loader of plugins has imported it
        hooks.HookRegistry.register(_GENERATE, _keep_dropped_fields, hooks.HookType.BEFORE)
        if _is_before_1():
            hooks.HookRegistry.register(_TOKENIZE, _ignore_media_names, hooks.HookType.BEFORE)


def _is_before_1() -> bool:
    return getattr(sys.modules.get("sglang"), "__version__", "").startswith("0.")


def _keep_dropped_fields(manager: Any, obj: Any, request: Any = None, *_: Any, **__: Any) -> None:
    """Pass on the hint of an HTTP `request` whose API drops it, also without kvmesh's router.

    Raises `ValueError` for a salt that was dropped, to which SGLang responds with status 400.
    """
    body = getattr(request, "_json", None)  # FastAPI has parsed it
    if not isinstance(body, dict) or not (body.get("custom_params") or body.get("cache_salt")):
        return
    if not _may_use_mesh(manager.server_args):
        return

    from kvmesh.protocol.routed_hints import DROPPED_SALT, DROPPING_PATHS, split_hint, with_hint

    path = request.url.path
    if _is_before_1() and path.endswith("/v1/messages") and body.get("cache_salt"):
        raise ValueError(DROPPED_SALT)

    params = body.get("custom_params")
    if path.endswith(DROPPING_PATHS) and isinstance(params, dict) and params.get("kvmesh") is not None:
        routing_key, _routers_copy = split_hint(obj.routing_key)
        obj.routing_key = with_hint(routing_key, json.dumps(params["kvmesh"]).encode())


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
