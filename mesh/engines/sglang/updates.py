"""Detects weight updates in a running SGLang engine, which does not report them to storage backends.

SGLang lets plug-ins hook any of its functions (``sglang/srt/plugins``). These are hooked:

- The last function of each code path that replaces weights. Most paths have just flushed the cache at that point. So
  pages saved earlier belong to the old weights, and pages saved later to the new ones.
- The function that flushes the cache. If weights are written without SGLang (RDMA), the cache may be flushed later.
  Until then pages of the old weights are still saved.
"""

from __future__ import annotations

import pkgutil
import weakref
from collections.abc import Callable
from typing import Any

from kvmesh.engines.notices import Notices

_UPDATER = "sglang.srt.managers.scheduler_components.weight_updater.SchedulerWeightUpdaterManager"
_UPDATED = (f"{_UPDATER}.flush_cache_after_weight_update", f"{_UPDATER}.end_weight_update")
_EMPTIED = "sglang.srt.managers.cache_controller.HiCacheController.reset"


class _Updates:
    """The process-wide state of weight update detection: whether an update was seen, and whom to notify."""

    def __init__(self) -> None:
        self.seen = False
        """Whether the weights have been replaced in this process."""
        self.hooked = False
        self.error = ""
        """Why the hooks could not be installed."""
        self.listeners: list[weakref.WeakMethod[Callable[[], None]]] = []

    def updated(self, result: Any, *_: Any, **__: Any) -> None:
        # An update that fails may have written some weights, unless it never began.
        if "no weight-update session" not in str(getattr(result, "message", "")):
            self.seen = True
            self.emptied()

    def emptied(self, *_: Any, **__: Any) -> None:
        if not self.seen:
            return
        for reference in self.listeners:
            listener = reference()
            if listener is not None:
                listener()


_updates = _Updates()


def call_after_updates(listener: Callable[[], None], notices: Notices) -> bool:
    """Register the bound method `listener`, by weak reference, to be called whenever saved pages may be stale: after a
    weight update, and after each later cache flush.

    Returns whether weights were already replaced since this was first called in this process.
    """
    if not _updates.hooked:
        _updates.hooked = True
        _add_hooks()
    if _updates.error:
        reason = f"kvmesh cannot detect weight updates in this engine ({_updates.error})"
        notices.warn(reason, "restart it after each one")

    _updates.listeners = [known for known in _updates.listeners if known() is not None]
    _updates.listeners.append(weakref.WeakMethod(listener))
    return _updates.seen


def _add_hooks() -> None:
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    hooks = {**dict.fromkeys(_UPDATED, _updates.updated), _EMPTIED: _updates.emptied}
    try:
        for target, hook in hooks.items():
            pkgutil.resolve_name(target)
            HookRegistry.register(target, hook, HookType.AFTER)
        HookRegistry.apply_hooks()
    except Exception as error:  # noqa: BLE001 - other releases may fail in any way
        _updates.error = repr(error)
