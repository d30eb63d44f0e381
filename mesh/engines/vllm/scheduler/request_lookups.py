"""Keeps the lookup of each request current: starts it, repeats it, and waits for it or gives it up.

A lookup starts when its request arrives (`arrivals`), and again after a preemption. It is repeated while the request
waits in the queue (`refresher`). Runs in the scheduler's thread, except for `on_arrival`, and blocks only within the
budget of `LookupWait`.
"""

from __future__ import annotations

import functools
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.handover.params import handover_of, is_for_decoder
from kvmesh.engines.vllm.scheduler.handover.wait import HandoverWait
from kvmesh.engines.vllm.scheduler.lookup.arrivals import Arrivals
from kvmesh.engines.vllm.scheduler.lookup.chains import Media
from kvmesh.engines.vllm.scheduler.lookup.lookups import QUEUE_HEAD_REQUESTS, LookupClient
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import FindSpaces, PrefixLookup
from kvmesh.engines.vllm.scheduler.refresher import LookupRefresher
from kvmesh.engines.vllm.scheduler.reports import Reporter, tagged_report
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker, hit_tokens_max
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.protocol.reasons import Reason

ENGINE_LOOKUP_WAIT_S: Final = 0.001
"""How long the scheduler may wait for the agent between two steps, for all requests together."""
ENGINE_STEP_SHARE: Final = 0.02
ENGINE_LOOKUP_WAIT_S_MAX: Final = 0.02
"""After a long step the scheduler may wait for `ENGINE_STEP_SHARE` of the step's time, up to this bound."""
ENGINE_NEW_LOOKUP_SHARE: Final = 0.5
"""For a newly started lookup, the scheduler may block for this fraction of a step's duration divided by the number of
running requests, up to `ENGINE_LOOKUP_WAIT_S_MAX`."""
ENGINE_LOOKUP_TIMEOUT_S: Final = 0.25
"""The minimum lookup timeout, in seconds; `ENGINE_LOOKUP_SHARE` may extend it. On timeout, the prompt is prefilled."""
ENGINE_LOOKUP_SHARE: Final = 0.1
"""A lookup's total timeout and no-progress timeout, as a fraction of those for loading the same prompt."""
PAUSE_FACTOR: Final = 9.0
"""An engine that only waits for handovers pauses for this many times the CPU time of its step."""
PAUSE_S_MAX: Final = 0.1
"""The longest pause: a request that arrives during a pause is delayed by it."""


class LookupWait:
    """How long vLLM's scheduler waits for lookups: between two steps, and for one request in total.

    Blocking the scheduler delays all requests. But a lookup that outlasts the wait costs its request a whole step, or
    its cache hit. Runs in the scheduler's thread.

    The scheduler's time budget for lookups. `clock` is that of `PrefixLookup.asked_at`.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._late: PrefixLookup | None = None
        """A lookup that timed out. Until it returns, the agent counts as hung."""
        self._late_at = 0.0
        self._progress = 0
        self._progress_at = -math.inf
        self.step_planned()

    def step_planned(self) -> None:
        """Reset the time budget for the next step."""
        self._planned_at = time.monotonic()
        self._waited_s = 0.0
        self._cpu_s = time.thread_time()

    def pause(self, answered: threading.Event, requests: Collection[RequestTracker]) -> None:
        """Sleep if all `requests` of an idle engine wait for handovers. Otherwise vLLM would busy-loop, scanning all of
        them in an empty step every millisecond. The sleep ends early when `answered` is set by a finished lookup."""
        answered.clear()
        if requests and all(tracker.awaits_handover and not tracker.bypass for tracker in requests):
            answered.wait(min(PAUSE_FACTOR * (time.thread_time() - self._cpu_s), PAUSE_S_MAX))

    def wait_for(self, lookup: PrefixLookup, running: int) -> bool:
        """Block on a lookup within this step's time budget, and return whether it is done.

        `running`: the number of running requests, all of which the wait delays.
        """
        start = time.monotonic()
        share = ENGINE_STEP_SHARE
        is_new = self._clock() - lookup.asked_at < ENGINE_LOOKUP_WAIT_S_MAX
        if is_new and lookup.wait is None and not self._is_agent_hung:
            share = max(share, ENGINE_NEW_LOOKUP_SHARE / max(running, 1))

        share_s = min(share * (start - self._planned_at - self._waited_s), ENGINE_LOOKUP_WAIT_S_MAX)
        is_done = lookup.done.wait(max(0.0, max(ENGINE_LOOKUP_WAIT_S, share_s) - self._waited_s))
        self._waited_s += time.monotonic() - start
        return is_done

    def gives_up(self, lookup: PrefixLookup, progress: int) -> bool:
        """Whether to abandon an unfinished lookup, and prefill its prompt. `progress`: see `LookupClient.progress`."""
        now = self._clock()
        tokens = len(lookup.tokens)
        if progress != self._progress:
            self._progress = progress
            self._progress_at = now

        # A lookup that begins during a hang has waited since its start. Each has its own limit, by its prompt's length.
        silent_since = max(lookup.asked_at, self._progress_at)
        if self._late is not None and self._is_agent_hung and lookup.asked_at >= self._late_at:
            silent_since = self._late.asked_at

        is_stalled = now - silent_since >= _share_of(lookup.rate.stall_s(tokens))
        if not is_stalled and now - lookup.asked_at < _share_of(lookup.rate.deadline_s(tokens)):
            return False

        if not self._is_agent_hung:
            self._late = lookup
            self._late_at = now
        return True

    @property
    def _is_agent_hung(self) -> bool:
        return self._late is not None and not self._late.done.is_set()


def _share_of(load_s: float) -> float:
    return max(ENGINE_LOOKUP_TIMEOUT_S, ENGINE_LOOKUP_SHARE * load_s)


class RequestLookups:
    """The lookups of one engine's requests. `requests`: all unfinished ones, which the scheduler keeps up to date."""

    def __init__(
        self,
        client: LookupClient,
        caches: Sequence[WorkerCacheSpec],
        settings: SchedulerSettings,
        *,
        requests: dict[str, RequestTracker],
        rate: PrefillRate,
        reporter: Reporter,
        counts: Counter[str],
        clock: Callable[[], float],
    ) -> None:
        self.client = client
        self._settings = settings
        self._requests = requests
        self._rate = rate
        self._reporter = reporter
        self._counts = counts
        self._clock = clock

        has_tails = settings.tail_tokens != settings.chunk_tokens and not any(cache.is_state for cache in caches)
        self._tail_tokens = settings.tail_tokens if has_tails else 0
        calls_per_cache = 2 if settings.tails and self._tail_tokens else 1
        self._refresher = LookupRefresher(client.submit, len(caches) * calls_per_cache)
        self._lookup_wait = LookupWait(clock)
        self._arrivals = Arrivals()

        self.waiting: dict[str, RequestTracker] = {}
        """The requests that have neither run nor loaded yet, the oldest first."""
        self._is_prefilling = False
        """Whether the most recently planned step includes prefill, and so may take long."""
        self._arrival_prefetches = 0
        """How many requests have started a prefetch on arrival since the last step was planned."""

    # --- starting ----------------------------------------------------------------------------------------------------
    def on_arrival(self, request: Any, spaces: FindSpaces) -> None:
        """Start the lookup of a request without media. During a prefill, it also prefetches if the request will be near
        the head of the queue. Called in vLLM's input thread."""
        prefetches = self._is_prefilling and len(self.waiting) + self._arrival_prefetches < QUEUE_HEAD_REQUESTS
        is_disaggregated = is_for_decoder(request) or handover_of(request) is not None  # `start` looks it up again
        if not self._settings.loads or (is_disaggregated and not prefetches):
            return

        lookup = self._new_lookup(request, (), spaces, has_tail=self._settings.tails)
        lookup.prefetches = prefetches
        if prefetches:
            self._arrival_prefetches += 1
        if not is_disaggregated:
            self._arrivals.add(request, lookup)
        self.client.submit(lookup)

    def add(self, tracker: RequestTracker) -> None:
        """Queue a new request, and start its lookup unless `on_arrival` has."""
        tracker.hit_tokens_max = self._hit_tokens_max(tracker.request)
        if self._settings.loads:
            self.waiting[tracker.request.request_id] = tracker
            self._rate.waiting_requests = len(self.waiting)

        lookup = self._arrivals.take(tracker.request, tracker.spaces)
        if lookup is not None:
            self._attach(tracker, lookup)
        else:
            self.start(tracker)

    def start(self, tracker: RequestTracker, chunks: int | None = None) -> None:
        """Start a lookup of a request's tokens, for a hit of at most `chunks` chunks."""
        request = tracker.request
        may_take_handover = self._settings.handovers and tracker.lookup is None and tracker.hit_tokens_max is None
        handover = handover_of(request) if may_take_handover else None
        has_tail = self._settings.tails or tracker.hands_over or handover is not None

        lookup = self._new_lookup(request, tracker.media, tracker.spaces, has_tail=has_tail, chunks=chunks)
        if handover is not None:
            lookup.wait = HandoverWait(handover, time.monotonic())

        self._attach(tracker, lookup)
        self.client.submit(lookup)

    def _new_lookup(
        self, request: Any, media: Media, spaces: FindSpaces, *, has_tail: bool, chunks: int | None = None
    ) -> PrefixLookup:
        # The last token is not loaded, but a draft model may read it ahead.
        end = request.num_tokens if self._settings.lookahead_tokens else request.num_tokens - 1

        limit = self._hit_tokens_max(request) if self._settings.loads else 0
        if chunks is not None:
            limit = min(chunks * self._settings.chunk_tokens, end if limit is None else limit)

        return PrefixLookup(
            request.all_token_ids[:end],
            media,
            spaces,
            self._rate,
            hit_tokens_max=limit,
            asked_at=self._clock(),
            tail_tokens=self._tail_tokens if has_tail else 0,
        )

    def _hit_tokens_max(self, request: Any) -> int | None:
        return hit_tokens_max(request, returns_experts=self._settings.returns_experts)

    def _attach(self, tracker: RequestTracker, lookup: PrefixLookup) -> None:
        """Make `lookup` the current one of a request. It may be running, or done."""
        tracker.lookup = lookup
        tracker.newer = None
        tracker.preemptions_at_lookup = tracker.request.num_preemptions

        if tracker.tag is not None:
            lookup.on_keys = functools.partial(self._report_keys, tracker)
            if lookup.by_cache:  # check after setting `on_keys`, to avoid a race with the lookup thread
                self._report_keys(tracker, lookup)

    def _report_keys(self, tracker: RequestTracker, lookup: PrefixLookup) -> None:
        """Called as soon as a lookup has its keys. So routers learn them while the request still waits in the queue."""
        tag, tracker.tag = tracker.tag, None
        if tag is not None:
            self._reporter.send(tagged_report(tag, tracker, lookup), tracker.fence)

    # --- waiting -----------------------------------------------------------------------------------------------------
    def result(self, tracker: RequestTracker) -> PrefixLookup | None:
        """The finished lookup of a request that vLLM is about to schedule.

        None if the lookup is not done. If it has taken too long, this also sets the request's `bypass`.
        """
        if tracker.preemptions_at_lookup != tracker.request.num_preemptions:
            self.start(tracker)  # preempted: the request has more tokens than at its last lookup

        tracker.considered_at = self._clock()
        self._refresher.refresh(tracker, tracker.considered_at)
        if tracker.newer is not None and self._wait_for(tracker.newer):
            tracker.adopt_newer()

        lookup = tracker.lookup
        assert lookup is not None
        wait = lookup.wait
        if wait is not None:
            # Block on a handover's lookup only if the remote prefill has already finished (`wait_s` is 0).
            is_done = lookup.done.is_set() if wait.handover.wait_s else self._wait_for(lookup)
            if not is_done:
                if wait.is_overdue(time.monotonic()):
                    self.client.handovers.update(wait, wait.time_out)
                    self._give_up(tracker)
                return None

        if lookup.done.is_set() or self._wait_for(lookup):
            return lookup
        if self._lookup_wait.gives_up(lookup, self.client.progress):
            self._give_up(tracker)
        return None

    def cancel_handover(self, tracker: RequestTracker) -> None:
        """End a request's wait for a remote prefill, if it has one."""
        wait = tracker.lookup.wait if tracker.lookup is not None else None
        if wait is not None:
            self.client.handovers.update(wait, wait.cancel)

    def _wait_for(self, lookup: PrefixLookup) -> bool:
        return self._lookup_wait.wait_for(lookup, running=len(self._requests) - len(self.waiting))

    def _give_up(self, tracker: RequestTracker) -> None:
        tracker.bypass = True
        tracker.load_reason = Reason.LATE
        self._counts["late_lookups"] += 1

    # --- each step ---------------------------------------------------------------------------------------------------
    def refresh_queue(self, *, is_prefilling: bool) -> None:
        """Repeat the lookups of waiting requests. `is_prefilling`: the new step computes prompt tokens."""
        self._rate.waiting_requests = len(self.waiting)
        self._refresher.refresh_head(self.waiting.values(), self._clock())
        self._refresher.refresh_rest(self.waiting.values(), self._clock())
        self._is_prefilling = is_prefilling
        self._arrival_prefetches = 0

    def step_planned(self, *, may_pause: bool) -> None:
        """Reset the time budget for lookups. `may_pause`: the engine is idle, so `LookupWait.pause` may sleep."""
        if may_pause:
            self._lookup_wait.pause(self.client.answered, self._requests.values())
        self._lookup_wait.step_planned()
