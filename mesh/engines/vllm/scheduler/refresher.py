"""Repeats the lookups of requests that wait in vLLM's queue.

Under load a request waits for seconds. Meanwhile other engines store its prefix, or the mesh evicts it. So its lookup
is repeated when vLLM is about to schedule it and the result is stale, and from time to time while it is near the head
of the queue. The latter also prefetches, so that the transfer overlaps the wait. The rest of the queue is looked up
rarely, only to keep its chunks recent.

A request never loses its turn for a repeated lookup: until the new result arrives, the old one is used. Runs in the
scheduler's thread, and never waits.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Final

from kvmesh.engines.vllm.scheduler.lookup.lookups import QUEUE_HEAD_REQUESTS
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import PrefixLookup
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker

LOOKUP_FRESH_S: Final = 0.025
"""The age in seconds at which a lookup is repeated when vLLM is about to schedule its request.
See also `PrefixLookup.fresh_s`."""
QUEUE_HEAD_INTERVAL_S: Final = 0.25
QUEUE_REST_INTERVAL_S: Final = 10.0
REFRESH_CALLS_PER_S: Final = 200.0
"""The rate limit on calls to the agent. A lookup makes one for each worker and kind of layers, and each call takes
about 0.2 ms in the scheduler's process."""
REFRESH_BURST: Final = 32.0
"""The largest burst of repeated lookups. Half of it is reserved for requests that are being scheduled."""


class LookupRefresher:
    """The repeated lookups of one engine. `calls`: how many calls to the agent one lookup makes."""

    def __init__(self, submit: Callable[[PrefixLookup], None], calls: int) -> None:
        self._submit = submit
        self._lookups_per_s = REFRESH_CALLS_PER_S / calls
        self._allowance = REFRESH_BURST
        self._counted_at = 0.0
        self._refresh_rest_at = 0.0

    def refresh(self, tracker: RequestTracker, now: float) -> None:
        """Repeat the lookup of a request that vLLM is about to schedule, if it is stale."""
        self._refresh(tracker, now, LOOKUP_FRESH_S, 0.0, prefetches=False)

    def refresh_head(self, waiting: Iterable[RequestTracker], now: float) -> None:
        """Repeat lookups, with prefetch, for the head of the queue. `waiting`: the oldest first."""
        for tracker in itertools.islice(waiting, QUEUE_HEAD_REQUESTS):
            tracker.adopt_newer()
            lookup = tracker.lookup
            needs_prefetch = (
                lookup is not None and not lookup.prefetches and lookup.local_chunks < lookup.loadable_chunks
            )
            age_s = 0.0 if needs_prefetch else QUEUE_HEAD_INTERVAL_S
            self._refresh(tracker, now, age_s, REFRESH_BURST / 2, prefetches=True)

    def refresh_rest(self, waiting: Iterable[RequestTracker], now: float) -> None:
        """Repeat the old lookups behind the head of the queue that have found chunks on this node."""
        if now < self._refresh_rest_at:
            return

        self._refresh_rest_at = now + QUEUE_HEAD_INTERVAL_S
        for tracker in itertools.islice(waiting, QUEUE_HEAD_REQUESTS, None):
            if tracker.lookup is not None and tracker.lookup.local_chunks:
                self._refresh(tracker, now, QUEUE_REST_INTERVAL_S, REFRESH_BURST / 2, prefetches=False)

    def _refresh(self, tracker: RequestTracker, now: float, age_s: float, reserve: float, *, prefetches: bool) -> None:
        """Repeat a lookup older than `age_s`, unless that would leave the token bucket with less than `reserve`."""
        tracker.adopt_newer()
        lookup = tracker.lookup
        if lookup is None or tracker.newer is not None or tracker.bypass or not lookup.done.is_set():
            return
        if not lookup.wants_load:
            return

        if age_s:
            age_s = lookup.fresh_s(age_s)
        if now - lookup.asked_at < age_s or (lookup.by_cache and not any(lookup.chains.values())):
            return

        self._allowance = min(REFRESH_BURST, self._allowance + (now - self._counted_at) * self._lookups_per_s)
        self._counted_at = now
        if self._allowance >= reserve + 1:
            self._allowance -= 1
            tracker.newer = lookup.again(now, prefetches=prefetches)
            self._submit(tracker.newer)
