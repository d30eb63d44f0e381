"""Connects each `StepWatcher` of this process to SGLang's scheduler, through ``sglang/srt/plugins``.

The hooks run in the scheduler's thread, and never raise.
"""

from __future__ import annotations

import pkgutil
import sys
import weakref
from collections.abc import Callable
from typing import Any

from kvmesh.engines.sglang import flush
from kvmesh.engines.sglang.process import SCHEDULER_MODULE
from kvmesh.engines.sglang.steps import StepWatcher

_watchers: weakref.WeakSet[StepWatcher] = weakref.WeakSet()
_hooked: set[str] = set()


def watch(watcher: StepWatcher) -> None:
    """Activate `watcher` for as long as it lives, if this process has a scheduler."""
    if SCHEDULER_MODULE not in sys.modules:
        return

    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    try:
        for name in HOOKS.keys() - _hooked:
            target = f"{SCHEDULER_MODULE}.Scheduler.{name}"
            hook, kind = HOOKS[name]
            pkgutil.resolve_name(target)
            HookRegistry.register(target, hook, HookType[kind])
            _hooked.add(name)
        HookRegistry.apply_hooks()
    except Exception as error:  # noqa: BLE001 - other releases may fail in any way
        watcher.give_up(error)
    else:
        watcher.activate()
        _watchers.add(watcher)


def _before_inputs(scheduler: Any, recv_reqs: list[Any], *_: Any, **__: Any) -> None:
    if recv_reqs:
        for watcher in _watchers:
            watcher.receive(scheduler, recv_reqs)


def _before_queue(scheduler: Any, req: Any, *_: Any, **__: Any) -> None:
    for watcher in _watchers:
        watcher.queue(scheduler, req)


def _before_batch(scheduler: Any, batch: Any, *_: Any, **__: Any) -> None:
    for watcher in _watchers:
        watcher.step(scheduler, batch)


def _when_idle(_result: Any, scheduler: Any, *_: Any, **__: Any) -> None:
    _before_batch(scheduler, None)


def _add_own_flush(requests: list[Any], scheduler: Any, *_: Any, **__: Any) -> list[Any]:
    """Only the first rank calls the hooked method, in each turn of its loop, and broadcasts the result."""
    for watcher in _watchers:
        if (request := watcher.flush_request(scheduler)) is not None:
            return [*requests, request]
    return requests


def _after_flush(is_flushed: bool, *_: Any, **__: Any) -> None:
    if is_flushed:
        for watcher in _watchers:
            watcher.flushed()


def _respond(send: Callable[..., None], scheduler: Any, output: Any, recv_req: Any, *args: Any, **kwargs: Any) -> None:
    """The API server would take the response to kvmesh's flush for that to an operator's."""
    if not flush.is_own(recv_req):
        send(scheduler, output, recv_req, *args, **kwargs)


def _before_exit(*_: Any, **__: Any) -> None:
    for watcher in _watchers:
        watcher.leave()


HOOKS: dict[str, tuple[Callable[..., Any], str]] = {
    "process_input_requests": (_before_inputs, "BEFORE"),
    "_add_request_to_queue": (_before_queue, "BEFORE"),
    "run_batch": (_before_batch, "BEFORE"),
    "on_idle": (_when_idle, "AFTER"),
    "_poll_timeout_aborts": (_add_own_flush, "AFTER"),
    "flush_cache": (_after_flush, "AFTER"),
    "send_control_output": (_respond, "AROUND"),
    "release_host_resources": (_before_exit, "BEFORE"),  # SGLang skips it after a crash
}
"""By the name of the scheduler's method: the hook, and its `HookType`."""
