"""Watches the queue, the prefill time and the requests of SGLang's scheduler, which storage backends cannot see.

Three of its methods are hooked, as in `updates`. The hooks run in the scheduler's thread. They read a few attributes,
pass plain values to a `reports.Reporter`, and never raise.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import pkgutil
import sys
import time
import weakref
from typing import Any, Final

import msgspec

from kvmesh.engines.hints import hint_in, marks_warm_up
from kvmesh.engines.sglang.reports import EngineLoad, FinishedRequest, Prompt, Reporter, StartedRequest, TaggedRequest
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.prompt_tags import RESPONSE_ID_PREFIX, SGLANG_0_HEADER, split_tag

log = logging.getLogger("sglang.kvmesh")

LOAD_INTERVAL_S: Final = 0.25
"""The interval between load reports while the engine only decodes."""
_MODULE: Final = "sglang.srt.managers.scheduler"
_HEALTH_CHECK: Final = "HEALTH_CHECK"
"""The id prefix of SGLang's own requests for ``/health``."""


class StepWatcher:
    """Turns the steps of one scheduler into reports."""

    def __init__(self, reporter: Reporter) -> None:
        self.is_active = False
        """Whether the scheduler hooks are installed and have not failed."""
        self._reporter = reporter
        self._tag_header = _routing_key_header()
        self._queued: weakref.WeakSet[Any] = weakref.WeakSet()
        self._started: weakref.WeakSet[Any] = weakref.WeakSet()
        self._hinted: list[tuple[Any, FinishedRequest]] = []
        self._prefilled = (0, 0)
        self._was_prefill = self._is_idle = False
        self._report_at = 0.0
        self._waiting_since: dict[str, float] = {}

    def queue(self, scheduler: Any, request: Any) -> None:
        """Called just before `request` enters the scheduler's queue.

        If a router has tagged the request, reports the tag, and restores the client's original routing key before the
        scheduling policy reads it.
        """
        if not self.is_active or request in self._queued:  # it enters again after a retraction
            return

        try:
            self._queued.add(request)
            request.routing_key, tag = split_tag(request.routing_key)
            if tag is None and request.rid.startswith(RESPONSE_ID_PREFIX):
                _, tag = split_tag(request.rid)
            if tag is not None:
                self._reporter.send(TaggedRequest(_prompt_of(scheduler, request, request.origin_input_ids), tag))
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            self._give_up(error)

    def step(self, scheduler: Any, batch: Any) -> None:
        """Called just before the scheduler runs `batch`, or with None when the scheduler is idle."""
        if not self.is_active:
            return

        try:
            is_prefill = batch is not None and batch.forward_mode.is_extend_without_speculative()
            if is_prefill:
                for request in batch.reqs:
                    if request not in self._started and not request.rid.startswith(_HEALTH_CHECK):
                        self._start(scheduler, request)

            is_idle = batch is None
            changed = is_prefill or self._was_prefill or self._is_idle != is_idle
            self._was_prefill = is_prefill
            self._is_idle = is_idle

            if changed or time.monotonic() >= self._report_at:
                running_tokens = batch.extend_num_tokens if is_prefill else 0
                self._report_load(scheduler, batch, running_tokens)
                self._report_finished(scheduler)
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            self._give_up(error)

    def _give_up(self, error: Exception) -> None:
        self.is_active = False
        self._reporter.send(EngineLoad())
        log.warning("kvmesh cannot follow this engine's scheduler, so routers do not know its load (%r)", error)

    def _start(self, scheduler: Any, request: Any) -> None:
        self._started.add(request)
        params = request.sampling_params.custom_params
        prompt = _prompt_of(scheduler, request, request.origin_input_ids)
        engine_tokens = request.cached_tokens_device + request.cached_tokens_host
        loaded_tokens = request.cached_tokens_storage

        hint = hint_in(params, "custom_params", log)
        label = hint.label if hint else ""
        self._reporter.send(StartedRequest(prompt, engine_tokens, loaded_tokens, marks_warm_up(params), label))
        if hint is not None:
            self._hinted.append((request, FinishedRequest(prompt, hint)))

    def _report_load(self, scheduler: Any, batch: Any, running_tokens: int) -> None:
        total = (scheduler.total_prefill_uncached_tokens, scheduler.total_prefill_busy_us)
        tokens, busy_us = (now - before for now, before in zip(total, self._prefilled, strict=True))
        self._prefilled = total
        self._report_at = time.monotonic() + LOAD_INTERVAL_S

        queue_tokens = scheduler.load_inquirer.get_num_waiting_uncached_tokens() + running_tokens
        running: set[int] = set()
        if batch is not None:
            running = {*map(id, scheduler.running_batch.reqs), *map(id, batch.reqs)}

        now = time.monotonic()
        page_tokens = scheduler.page_size
        self._waiting_since = {
            request.rid: self._waiting_since.get(request.rid, now) for request in scheduler.waiting_queue
        }
        report = EngineReport(
            queue_tokens=queue_tokens,
            open_requests=len(scheduler.waiting_queue) + len(running),
            slots=scheduler.max_running_requests,
            oldest_wait_s=now - min(self._waiting_since.values(), default=now),
            rank=_data_parallel_rank(),
            tag_header=self._tag_header,
        )

        with contextlib.suppress(NotImplementedError, AttributeError, TypeError):  # some caches have no single size
            free = _free_tokens(scheduler)
            blocks = {"blocks": scheduler.max_total_num_tokens // page_tokens, "free_blocks": free // page_tokens}
            report = msgspec.structs.replace(report, block_tokens=page_tokens, **blocks)

        load = EngineLoad(report, now, _is_bigram(scheduler), is_paused=functools.partial(_is_paused, scheduler))
        self._reporter.send(load._replace(prefilled_tokens=tokens, prefilled_s=busy_us / 1e6))

    def _report_finished(self, scheduler: Any) -> None:
        """Report the finished requests with hints, which cover the output too. SGLang drops some aborted requests
        without finishing them, so all count as finished once it is idle."""
        hinted = self._hinted
        self._hinted = []
        for request, report in hinted:
            if request.finished() or (self._is_idle and not scheduler.waiting_queue):
                tokens = [*request.origin_input_ids, *request.output_ids[:-1]]  # the last token has no KV cache
                self._reporter.send(report._replace(prompt=_prompt_of(scheduler, request, tokens)))
            else:
                self._hinted.append((request, report))


def _prompt_of(scheduler: Any, request: Any, tokens: Any) -> Prompt:
    return Prompt(tokens[:], request.extra_key or "", request.cache_salt or "", _is_bigram(scheduler))


def _routing_key_header() -> str:
    """The request header that SGLang passes on to its scheduler."""
    try:
        from sglang.srt.constants import ROUTING_KEY_HEADER
    except ImportError:
        return SGLANG_0_HEADER
    return str(ROUTING_KEY_HEADER)


def _data_parallel_rank() -> int:
    """This replica's rank. The storage configuration has 0 for all replicas of ``--dp-size``."""
    from sglang.srt.runtime_context import get_parallel

    return int(get_parallel().dp_rank or 0)


def _free_tokens(scheduler: Any) -> int:
    """The room for full attention, to which ``max_total_num_tokens`` refers. With sliding windows, ``available_size``
    is that of their smaller pool (``sglang/srt/mem_cache/allocator/swa.py``)."""
    allocator = scheduler.token_to_kv_pool_allocator
    available_size = getattr(allocator, "full_available_size", allocator.available_size)
    return int(available_size() + scheduler.tree_cache.evictable_size())


def _is_paused(scheduler: Any) -> bool | None:
    """Whether ``/pause_generation`` has stopped the scheduler; None if this release keeps that elsewhere."""
    if hasattr(scheduler, "pause_state"):
        return getattr(scheduler.pause_state, "paused", None)
    return getattr(scheduler, "_engine_paused", None)  # before SGLang 1.0


def _is_bigram(scheduler: Any) -> bool:
    return bool(getattr(scheduler.tree_cache, "tree_core", scheduler.tree_cache).is_eagle)


_watchers: weakref.WeakSet[StepWatcher] = weakref.WeakSet()
_hooked: set[str] = set()


def watch(watcher: StepWatcher) -> None:
    """Activate `watcher` for as long as it lives, if this process has a scheduler."""
    if _MODULE not in sys.modules:
        return

    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    hooks = {
        "_add_request_to_queue": (_before_queue, HookType.BEFORE),
        "run_batch": (_before_batch, HookType.BEFORE),
        "on_idle": (_when_idle, HookType.AFTER),
    }
    try:
        for name in hooks.keys() - _hooked:
            target = f"{_MODULE}.Scheduler.{name}"
            pkgutil.resolve_name(target)
            HookRegistry.register(target, *hooks[name])
            _hooked.add(name)
        HookRegistry.apply_hooks()
    except Exception as error:  # noqa: BLE001 - other releases may fail in any way
        log.warning("kvmesh cannot follow this engine's scheduler, so routers do not know its load (%r)", error)
    else:
        watcher.is_active = True
        _watchers.add(watcher)


def _before_queue(scheduler: Any, req: Any, *_: Any, **__: Any) -> None:
    for watcher in _watchers:
        watcher.queue(scheduler, req)


def _before_batch(scheduler: Any, batch: Any, *_: Any, **__: Any) -> None:
    for watcher in _watchers:
        watcher.step(scheduler, batch)


def _when_idle(_result: Any, scheduler: Any, *_: Any, **__: Any) -> None:
    _before_batch(scheduler, None)
