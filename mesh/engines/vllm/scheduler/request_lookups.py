"""Keeps the lookup of each request current: starts it, repeats it, and waits for it or gives it up.

A lookup starts when its request arrives (`arrivals`), and again after a preemption. It is repeated while the request
waits in the queue (`refresher`). Runs in the scheduler's thread, except for `on_arrival`, and blocks only within the
budget of `lookup_wait`.
"""

from __future__ import annotations

import functools
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.handover.params import handover_of, is_for_decoder
from kvmesh.engines.vllm.scheduler.handover.wait import HandoverWait
from kvmesh.engines.vllm.scheduler.lookup.arrivals import Arrivals
from kvmesh.engines.vllm.scheduler.lookup.chains import Media
from kvmesh.engines.vllm.scheduler.lookup.lookups import QUEUE_HEAD_REQUESTS, LookupClient
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import FindSpaces, PrefixLookup
from kvmesh.engines.vllm.scheduler.lookup_wait import LookupWait
from kvmesh.engines.vllm.scheduler.refresher import LookupRefresher
from kvmesh.engines.vllm.scheduler.reports import Reporter, tagged_report
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker, hit_tokens_max
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.protocol.reasons import Reason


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
