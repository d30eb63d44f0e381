"""Watches the queue, the prefill time and the requests of SGLang's scheduler, which storage backends cannot see.

`hooks` calls a `StepWatcher` in the scheduler's thread. Its methods read a few attributes, pass plain values to a
`reports.Reporter`, and never raise.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from kvmesh.engines.hints import Hint, hint_in, marks_warm_up
from kvmesh.engines.notices import Notices
from kvmesh.engines.sglang import flush
from kvmesh.engines.sglang.labels import PageLabels, RunningRequest
from kvmesh.engines.sglang.reports import EngineLoad, FinishedRequest, Prompt, Reporter, StartedRequest, TaggedRequest
from kvmesh.engines.sglang.salts import PageSalts
from kvmesh.keys.prompts import page_seed
from kvmesh.keys.salt_marks import salt_mark
from kvmesh.protocol.engine_report import START_S, EngineReport
from kvmesh.protocol.prompt_tags import RESPONSE_ID_PREFIX, SGLANG_0_HEADER, split_tag
from kvmesh.protocol.routed_hints import as_params, split_hint, with_hint

log = logging.getLogger("sglang.kvmesh")

LOAD_INTERVAL_S: Final = 0.25
"""The interval between load reports while the engine only decodes."""
LISTEN_S: Final = 60.0
"""The API server listens within this time of the scheduler's first step, and before its first request."""
NOTICED_S: Final = 8.0
"""By then the routers' health checks have found that it listens."""
FLUSH_RETRY_S: Final = 0.5
"""A request that arrives in the same step, or another rank that is not idle yet, makes a flush fail."""
_HEALTH_CHECK: Final = "HEALTH_CHECK"
"""The id prefix of SGLang's own requests for ``/health``."""


@dataclass(slots=True)
class _OpenRequest:
    """A request until its end was reported. SGLang may free it before that, also without finishing it."""

    request: weakref.ref[Any]
    prompt: Prompt
    output_ids: Sequence[int]
    """SGLang's own sequence, to which it appends."""
    running: RunningRequest
    hint: Hint | None
    queued_at: float
    has_started: bool = False
    """Never for SGLang's health checks, which are not reported, nor on a decode server, which prefills nothing."""
    prefilled_ids: Sequence[int] | None = None
    """`output_ids` when its last prefill began."""
    is_retracted: bool = False


class StepWatcher:
    """Turns the steps of one scheduler into reports. `may_flush`: all ranks would agree on a flush."""

    def __init__(
        self, reporter: Reporter, salts: PageSalts, labels: PageLabels, notices: Notices, *, may_flush: bool
    ) -> None:
        self.is_active = False
        """Whether the scheduler hooks are installed and have not failed."""
        self.has_cache = True
        """Whether requests can hit SGLang's own cache. By default, a decode server's cannot."""
        self._reporter = reporter
        self._tag_header = _routing_key_header()
        self._salts = salts
        self._labels = labels
        self._notices = notices
        self._may_flush = may_flush
        self._known: weakref.WeakKeyDictionary[Any, _OpenRequest] = weakref.WeakKeyDictionary()
        self._open: list[_OpenRequest] = []
        self._prefilled = (0, 0)
        self._was_prefill = self._is_idle = self._has_seen_scheduler = False
        self._report_at = 0.0
        self._flush_at = 0.0
        self._waiting_since: dict[str, float] = {}

    def activate(self) -> None:
        """Called once the hooks are installed."""
        self.is_active = True
        self._reporter.starts_until = time.monotonic() + START_S

    def receive(self, scheduler: Any, inputs: Sequence[Any]) -> None:
        """Called before the scheduler handles new inputs.

        For ``/v1/responses`` a router appends the hint to ``extra_key``, which is restored before anything is named by
        it. The hint moves to the routing key, with which it also reaches the later pipeline stages.
        """
        if not self.is_active:
            return

        try:
            self._meet(scheduler)
            for request in inputs:
                extra_key, hint = split_hint(getattr(request, "extra_key", None))
                if hint and not split_hint(request.routing_key)[1]:
                    request.routing_key = with_hint(request.routing_key, hint)
                if hint:
                    request.extra_key = extra_key
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            self.give_up(error)

    def queue(self, scheduler: Any, request: Any) -> None:
        """Called just before `request` enters the scheduler's queue.

        If a router has tagged the request, reports the tag, and restores the client's original routing key before the
        scheduling policy reads it.
        """
        if not self.is_active:
            return

        self._reporter.starts_until = min(self._reporter.starts_until, time.monotonic() + NOTICED_S)
        try:
            self._meet(scheduler)
            if (tracked := self._known.get(request)) is not None:
                tracked.is_retracted = True
                return

            prompt = self._track(scheduler, request).prompt
            request.routing_key, tag = split_tag(request.routing_key)
            if tag is None and request.rid.startswith(RESPONSE_ID_PREFIX):
                _, tag = split_tag(request.rid)
            if tag is not None:
                self._reporter.send(TaggedRequest(prompt, tag))
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            self.give_up(error)

    def step(self, scheduler: Any, batch: Any) -> None:
        """Called just before the scheduler runs `batch`, or with None when the scheduler is idle."""
        if not self.is_active:
            return

        try:
            self._meet(scheduler)
            is_prefill = batch is not None and batch.forward_mode.is_extend_without_speculative()
            if is_prefill:
                for request in batch.reqs:
                    tracked = self._known.get(request) or self._track(scheduler, request)
                    if not tracked.has_started and not request.rid.startswith(_HEALTH_CHECK):
                        self._start(request, tracked)
                    self._note_prefill(request, tracked)

            is_idle = batch is None
            changed = is_prefill or self._was_prefill or self._is_idle != is_idle
            self._was_prefill = is_prefill
            self._is_idle = is_idle

            if changed or time.monotonic() >= self._report_at:
                running_tokens = batch.extend_num_tokens if is_prefill else 0
                self._report_load(scheduler, batch, running_tokens)
                self._report_finished(scheduler)
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            self.give_up(error)

    def flush_request(self, scheduler: Any) -> Any:
        """A request for all ranks to flush their cache, if it has purged pages and the engine is idle; else None."""
        if not (self.is_active and self._may_flush and self._labels.needs_flush) or time.monotonic() < self._flush_at:
            return None

        try:
            self._meet(scheduler)
            if not scheduler.is_fully_idle():
                return None

            self._flush_at = time.monotonic() + FLUSH_RETRY_S
            return flush.own_request()
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            self.give_up(error)
            return None

    def flushed(self) -> None:
        """Called when SGLang has emptied its cache, for whatever reason."""
        self._labels.note_flush()
        self._report_at = self._flush_at = 0.0

    def leave(self) -> None:
        """Called when the scheduler has left its loop in order."""
        try:
            self._reporter.leave()
        except Exception:
            log.exception("internal error in kvmesh: the engine's exit was not reported")

    def give_up(self, error: Exception) -> None:
        """Stop following a scheduler that differs from those of the supported releases."""
        self.is_active = False
        self._reporter.starts_until = 0.0
        self._reporter.send(EngineLoad())
        self._labels.note_unseen_requests()
        self._notices.warn(
            f"kvmesh cannot follow this engine's scheduler ({error!r:.120}), so routers do not know its load, its "
            "pages get no labels, hints or salt marks, and it follows no purges",
            "upgrade kvmesh, or use an older SGLang",
        )

    def _meet(self, scheduler: Any) -> None:
        """Look at the scheduler once. It may have run before the backend was attached."""
        if self._has_seen_scheduler:
            return

        self._has_seen_scheduler = True
        self.has_cache = scheduler.tree_cache.supports_prefix_sharing()
        if scheduler.total_prefill_uncached_tokens:
            self._labels.note_unseen_requests()

        # It may have bound these methods before they were hooked.
        scheduler.flush_wrapper._flush_cache = scheduler.flush_cache  # noqa: SLF001
        scheduler.flush_wrapper._send_output = scheduler.send_control_output  # noqa: SLF001

    def _track(self, scheduler: Any, request: Any) -> _OpenRequest:
        """Follow a request's pages from now on: a decode server never runs it in a prefill batch."""
        hint = _take_hint(request)
        extra_key = request.extra_key or ""
        salt = request.cache_salt or ""
        running = RunningRequest(
            label=hint.label if hint else "",
            mark=salt_mark(salt),
            prompt_ids=request.origin_input_ids[:],
            output_ids=request.output_ids,
            seed=page_seed(extra_key, salt),
            page_tokens=scheduler.page_size,
            is_bigram=_is_bigram(scheduler),
        )
        self._labels.add(running, gpu_pages=scheduler.max_total_num_tokens // scheduler.page_size)

        prompt = Prompt(running.prompt_ids, extra_key, salt, running.is_bigram, running)
        self._note_salt(prompt, scheduler.page_size)

        tracked = _OpenRequest(weakref.ref(request), prompt, request.output_ids, running, hint, time.monotonic())
        self._known[request] = tracked
        self._open.append(tracked)
        return tracked

    def _note_salt(self, prompt: Prompt, page_tokens: int) -> None:
        start = prompt._replace(tokens=prompt.tokens[: page_tokens + prompt.is_bigram])
        for first_page in start.names(page_tokens):
            self._salts.add(first_page, prompt.salt)

    def _start(self, request: Any, tracked: _OpenRequest) -> None:
        params = request.sampling_params.custom_params
        engine_tokens = request.cached_tokens_device + request.cached_tokens_host
        loaded_tokens = request.cached_tokens_storage

        tracked.has_started = True
        started = StartedRequest(
            tracked.prompt,
            engine_tokens,
            loaded_tokens,
            is_warm_up=marks_warm_up(params),
            label=tracked.running.label,
            uncacheable_tokens=_uncacheable_tokens(request),
            request_id=request.rid,
            wait_s=time.monotonic() - tracked.queued_at,
        )
        self._reporter.send(started)

    def _note_prefill(self, request: Any, tracked: _OpenRequest) -> None:
        """Tell `PageLabels` which pages are computed. SGLang counts the cached tokens only in the first prefill."""
        if tracked.prefilled_ids is None:
            cached_tokens = request.cached_tokens_device + request.cached_tokens_host
        elif tracked.is_retracted or tracked.prefilled_ids is not request.output_ids:
            cached_tokens = len(tracked.prompt.tokens) + len(request.output_ids)
        else:
            return  # a later chunk

        tracked.prefilled_ids = request.output_ids
        tracked.is_retracted = False
        self._labels.note_prefill(tracked.running, request.output_ids, cached_tokens // tracked.running.page_tokens)

    def _report_load(self, scheduler: Any, batch: Any, running_tokens: int) -> None:
        total = (scheduler.total_prefill_uncached_tokens, scheduler.total_prefill_busy_us)
        tokens, busy_us = (now - before for now, before in zip(total, self._prefilled, strict=True))
        self._prefilled = total
        self._report_at = time.monotonic() + LOAD_INTERVAL_S
        self._reporter.starts_until = min(self._reporter.starts_until, time.monotonic() + LISTEN_S)

        queue_tokens = _waiting_tokens(scheduler) + running_tokens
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
            hint_header=self._tag_header,
        )

        with contextlib.suppress(NotImplementedError, AttributeError, TypeError):  # some caches have no single size
            free = _free_tokens(scheduler)
            blocks = {"blocks": scheduler.max_total_num_tokens // page_tokens, "free_blocks": free // page_tokens}
            report = msgspec.structs.replace(report, block_tokens=page_tokens, **blocks)

        load = EngineLoad(report, now, _is_bigram(scheduler), is_paused=functools.partial(_is_paused, scheduler))
        self._reporter.send(load._replace(prefilled_tokens=tokens, prefilled_s=busy_us / 1e6))

    def _report_finished(self, scheduler: Any) -> None:
        """Report the finished requests, since salts and hints cover the output too. SGLang drops some aborted requests
        without finishing them, so all that have started count as finished once it is idle."""
        is_drained = self._is_idle and not scheduler.waiting_queue
        were_open = self._open
        self._open = []

        for tracked in were_open:
            request = tracked.request()
            if request is not None:
                tracked.output_ids = request.output_ids

            if request is None or request.finished() or (is_drained and tracked.has_started):
                self._finish(tracked, scheduler.page_size)
            else:
                self._open.append(tracked)

    def _finish(self, tracked: _OpenRequest, page_tokens: int) -> None:
        tracked.running.is_finished = True
        if not (tracked.output_ids or (tracked.hint and tracked.has_started)):
            return

        tokens: Any = tracked.prompt.tokens[:]
        tokens.extend(tracked.output_ids[:-1])  # the last token has no KV cache
        whole = tracked.prompt._replace(tokens=tokens)
        self._note_salt(whole, page_tokens)  # the output of a short prompt completes its first page
        self._reporter.send(FinishedRequest(whole, tracked.hint))


def _take_hint(request: Any) -> Hint | None:
    """A request's retention hint. One that was appended to its routing key is removed from that."""
    request.routing_key, appended = split_hint(request.routing_key)
    params = as_params(appended) or request.sampling_params.custom_params
    return hint_in(params, "custom_params", log)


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


def _uncacheable_tokens(request: Any) -> int:
    """The prompt tokens whose log probabilities are wanted. SGLang reads no cache for them."""
    start = int(getattr(request, "logprob_start_len", -1))
    if start < 0 or not getattr(request, "return_logprob", False):
        return 0
    return max(len(request.origin_input_ids) - start, 0)


def _waiting_tokens(scheduler: Any) -> int:
    """The tokens that waiting requests have to prefill. Unless SGLang has matched their prefixes, it assumes the recent
    hit rate for all, also for uncacheable tokens."""
    inquirer = scheduler.load_inquirer
    tokens = int(inquirer.get_num_waiting_uncached_tokens())
    uncacheable_tokens = sum(map(_uncacheable_tokens, scheduler.waiting_queue))

    with contextlib.suppress(AttributeError):  # other releases may estimate in another way
        if uncacheable_tokens and not inquirer.waiting_queue_prefix_matched():
            tokens += round(uncacheable_tokens * inquirer.get_recent_cache_hit_rate())
    return tokens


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
