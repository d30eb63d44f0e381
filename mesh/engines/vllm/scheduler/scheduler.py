"""The scheduler side: which requests wait for which blocks, step by step.

The methods have the names of vLLM's hooks that call them:

    on_arrival                    a request has reached the engine during a step: starts its lookup (`arrivals`)
    on_new_request                the scheduler gets it: starts the lookup in another thread, unless that was done
    get_num_new_matched_tokens    how many tokens could be loaded; None while that is not known. See `refresher`
    update_state_after_alloc      vLLM has allocated blocks for those tokens: plans a load
    build_connector_meta          one step: its loads, and a save for each chunk that was completed
    update_connector_output       the loads and saves that the workers have finished
    request_finished              for a decode engine: see `handover`

These rules keep the model's output correct; the rules for saves are in `saves`:

- The last token is never loaded: the model computes it to choose the next one.
- A load begins where vLLM's own prefix cache ends, so it never writes to blocks that other requests use.
- A partial load is not repeated: the request is computed from where the load ended. With sliding-window or recurrent
  layers, vLLM can continue only at the planned position, so it discards the whole load. Then the chunks that did arrive
  are offered once more.

Runs in the scheduler's thread, and waits only for lookups: see `lookup_wait`.
"""

from __future__ import annotations

import functools
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from kvmesh import limits_reached
from kvmesh.engines.hints import Hint
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import BlockIds, HeadSlice, LoadJob, StepPlan, StepReport, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.active_saves import BlockPool
from kvmesh.engines.vllm.scheduler.arrivals import Arrivals
from kvmesh.engines.vllm.scheduler.chains import Media
from kvmesh.engines.vllm.scheduler.checkpoints import Checkpoints
from kvmesh.engines.vllm.scheduler.handover.params import handover_of, is_for_decoder
from kvmesh.engines.vllm.scheduler.handover.wait import HandoverWait
from kvmesh.engines.vllm.scheduler.handover_sender import HandoverSender
from kvmesh.engines.vllm.scheduler.loads import add_slices, count_blocks, load_parts
from kvmesh.engines.vllm.scheduler.lookup_wait import LookupWait
from kvmesh.engines.vllm.scheduler.lookups import QUEUE_HEAD_REQUESTS, LookupClient
from kvmesh.engines.vllm.scheduler.prefix_lookup import FindSpaces, PrefixLookup, tail_slice
from kvmesh.engines.vllm.scheduler.refresher import LookupRefresher
from kvmesh.engines.vllm.scheduler.reports import Reporter, Serving, keeping_report, scheduled_report, tagged_report
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker, hint_of
from kvmesh.engines.vllm.scheduler.saves import BoundaryStates, SavePlanner, savers_of
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.engines.vllm.scheduler.step_timer import StepTimer
from kvmesh.protocol.prompt_tags import PromptTag
from kvmesh.protocol.reasons import Reason
from kvmesh.transport import supervisor

ENGINE_ASK_AGAIN_S: Final = 1.0
"""A lookup that found no namespace is repeated after this time, so that at least the request's chunks are saved."""
ENGINE_LOAD_INTERVAL_S: Final = 0.5
"""The interval between load reports to the agent."""
ENGINE_LOADS_SHARE: Final = 2
"""At most this fraction (1/n) of the cache's blocks may wait for loads."""
ENGINE_IDLE_OFFERS_MAX: Final = 8
"""How often vLLM may fail to allocate blocks for a load while the engine is idle. Then the request is prefilled: vLLM
needs more free blocks for a load than for a prefill, and would wait for them for ever."""
TAIL_ALONE_S: Final = 0.02
"""A load costs its request a step. So a tail is loaded without any whole chunk only if its prefill takes longer."""

_NO_STATES: Final[Mapping[str, BoundaryStates]] = {}

log = logging.getLogger("vllm.kvmesh")


class MeshConnectorScheduler:
    """Tracks the requests of one engine. `caches`: the caches of all workers, full attention first."""

    def __init__(
        self,
        lookups: LookupClient,
        pool: BlockPool,
        caches: Sequence[WorkerCacheSpec],
        settings: SchedulerSettings,
        *,
        add_candidate: Callable[[Any, int, bytes], None] | None = None,
        serving: Serving | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`add_candidate` gets each chunk of a request: its index and its key."""
        self._lookups, self._caches, self._settings = lookups, caches, settings
        self._chunk_tokens, self._lookahead_tokens = settings.chunk_tokens, settings.lookahead_tokens
        has_tails = settings.tail_tokens != settings.chunk_tokens and not any(cache.is_state for cache in caches)
        self._tail_tokens = settings.tail_tokens if has_tails else 0
        is_full_attention = all(cache.reach is None for cache in caches)
        is_one_group = settings.has_one_group and all(cache.groups == (0,) for cache in caches)
        self._reports_invalid_blocks = is_full_attention and is_one_group
        self._rate = PrefillRate(deadline_s=settings.deadline_s)
        self._process_counts = _process_counts()
        self._step_timer = StepTimer(self._rate)
        self._refresher = LookupRefresher(
            lookups.submit, len(caches) * (2 if settings.tails and self._tail_tokens else 1)
        )
        self.counts: Counter[str] = Counter()
        """See `stats`."""
        self._is_hybrid = not is_full_attention
        self._checkpoints = Checkpoints(
            [cache for same_form in savers_of(caches).values() for cache in same_form] if settings.saves else [],
            chunk_tokens=self._chunk_tokens,
            block_tokens=settings.tail_tokens,
            step_tokens=settings.step_tokens,
            lookahead_tokens=self._lookahead_tokens,
            interval_tokens=settings.checkpoint_tokens,
        )
        self._saves = SavePlanner(
            pool,
            caches,
            self._checkpoints,
            self._rate,
            self.counts,
            chunk_tokens=self._chunk_tokens,
            lookahead_tokens=self._lookahead_tokens,
        )
        self._add_candidate = add_candidate
        self._clock = clock
        self._requests: dict[str, RequestTracker] = {}
        self._waiting: dict[str, RequestTracker] = {}
        """The requests that have neither run nor loaded yet, the oldest first."""
        self._quiet_tokens: dict[str, int] = {}
        """By running request: how many more tokens it must compute before there can be anything to save."""
        self._loads: dict[str, LoadJob] = {}
        """The active loads, by request, until all workers have finished them."""
        self._new_loads: list[LoadJob] = []
        self._partial_loads: dict[str, int] = {}
        """For each load that some worker has ended early, by request: how many of its chunks are good."""
        self._is_prefilling = False
        """The last step computes prompt tokens, so it may take long."""
        self._arrival_prefetches = 0
        """Since that step."""
        self._arrivals = Arrivals()
        self._is_idle = True
        """The last step computed nothing."""
        self._lookup_wait = LookupWait(clock)
        self._report_load_at = 0.0
        self._unreported: set[str] = set()
        """The requests whose tokens the last report left out: their lookups had yet to show what needs prefill."""
        is_pipelined = any(cache.stage[1] > 1 for cache in caches)
        has_one_chain_per_shard = is_full_attention and not is_pipelined and not any(cache.kind for cache in caches)
        self._serving, self._pool, self._stepped_at = serving or Serving(), pool, clock()
        self._reporter = Reporter(
            lookups, self._rate, self._serving, self._since_step_s, serves_all=has_one_chain_per_shard
        )
        self._sender = HandoverSender(self._saves, lookups.nodes, self._reporter.send, settings.num_blocks, clock)

    # --- loading ---------------------------------------------------------------------------------------------------
    def on_arrival(self, request: Any, spaces: FindSpaces) -> None:
        """Start the lookup of a request without media. During a prefill, it also prefetches if the request will be near
        the head of the queue. Called in vLLM's input thread."""
        prefetches = self._is_prefilling and len(self._waiting) + self._arrival_prefetches < QUEUE_HEAD_REQUESTS
        is_disaggregated = is_for_decoder(request) or handover_of(request) is not None  # it needs another lookup
        if not self._settings.loads or (is_disaggregated and not prefetches):
            return

        lookup = self._new_lookup(request, (), spaces, has_tail=self._settings.tails)
        lookup.prefetches = prefetches
        self._arrival_prefetches += prefetches
        if not is_disaggregated:
            self._arrivals.add(request, lookup)
        self._lookups.submit(lookup)

    def may_load(self, request: Any) -> bool:
        """False if the request is known to load nothing."""
        tracker = self._requests.get(request.request_id)
        return self._settings.loads and (tracker is None or not tracker.bypass)

    def on_new_request(self, request: Any, media: Media, spaces: FindSpaces, tag: PromptTag | None = None) -> None:
        """Track a new request, and start its lookup unless `on_arrival` has. A lookup thread calls `spaces`."""
        self._stepped_at = self._clock()
        tracker = self._requests[request.request_id] = RequestTracker(request, media, spaces, tag=tag)
        tracker.arrived_at = self._stepped_at
        tracker.hands_over = self._settings.handovers and self._settings.saves and is_for_decoder(request)
        hint = hint_of(request) or Hint()
        tracker.is_kept, tracker.label = tracker.hands_over or bool(hint.keep_s), hint.label
        if self._settings.loads:
            self._waiting[request.request_id] = tracker
            self._rate.waiting_requests = len(self._waiting)

        if (lookup := self._arrivals.take(request, spaces)) is not None:
            self._attach(tracker, lookup)
        else:
            self._look_up(tracker)

    def get_num_new_matched_tokens(self, request: Any, computed: int) -> int | None:
        """How many tokens can be loaded after the first `computed`, which vLLM has. None: not known yet."""
        self._quiet_tokens.pop(request.request_id, None)  # the request may have been preempted
        if (tracker := self._requests.get(request.request_id)) is None:
            return 0

        tokens = self._offer(tracker, computed)
        if tokens is not None and self._is_hybrid:
            self._checkpoints.begin(tracker, computed + tokens, is_loaded=tokens > 0)
        return tokens

    def _offer(self, tracker: RequestTracker, computed: int) -> int | None:
        request = tracker.request
        if tracker.bypass or not self._settings.loads:
            return 0
        if tracker.preemptions_at_lookup != request.num_preemptions:
            self._look_up(tracker)  # preempted: the request has more tokens than at its last lookup
        tracker.considered_at = self._clock()
        self._refresher.refresh(tracker, tracker.considered_at)
        if tracker.newer is not None and self._wait_for(tracker.newer):
            tracker.adopt_newer()
        lookup = tracker.lookup
        assert lookup is not None
        wait = lookup.wait  # blocking on a handover's lookup pays only if the remote prefill has ended
        if wait is not None and not (lookup.done.is_set() if wait.handover.wait_s else self._wait_for(lookup)):
            if not wait.is_overdue(time.monotonic()):
                return None
            self._lookups.handovers.update(wait, wait.time_out)
            tracker.bypass, tracker.load_reason = True, Reason.LATE
            self.counts["late_lookups"] += 1
            return 0
        if not lookup.done.is_set() and not self._wait_for(lookup):
            if not self._lookup_wait.gives_up(lookup, self._lookups.progress):
                return None
            tracker.bypass, tracker.load_reason = True, Reason.LATE
            self.counts["late_lookups"] += 1
            return 0
        whole = lookup.loadable_chunks * self._chunk_tokens - computed
        tokens, rate = whole + lookup.tail_chunks * lookup.tail_tokens, lookup.rate.break_even_at(computed)
        if tokens <= 0 or (whole <= 0 and rate is not None and tokens < TAIL_ALONE_S * rate):
            return 0
        waiting = sum(load.num_blocks for load in self._loads.values())
        if waiting and (waiting + count_blocks(self._caches, tokens)) * ENGINE_LOADS_SHARE > self._settings.num_blocks:
            return None
        if whole > 0 and self._is_being_loaded(tracker, computed):
            return None
        tracker.idle_offers = tracker.idle_offers + 1 if self._is_idle and not self._loads else 0
        if tracker.idle_offers > ENGINE_IDLE_OFFERS_MAX:
            tracker.bypass, tracker.load_reason = True, Reason.NO_ROOM
            return 0
        tracker.offered_from = computed
        return tokens

    def update_state_after_alloc(self, request: Any, block_ids: BlockIds, tokens: int) -> None:
        """vLLM has accepted an offer of `tokens` tokens. `block_ids`: all blocks of the request."""
        tracker = self._requests.get(request.request_id)
        if tracker is None or tokens <= 0:
            return
        lookup = tracker.lookup
        assert lookup is not None
        first, chunks, size, short = (
            tracker.offered_from,
            lookup.loadable_chunks,
            self._chunk_tokens,
            lookup.tail_tokens,
        )
        chunks, tail = min(chunks, -(-(first + tokens) // size)), range(0)
        if first + tokens > chunks * size:
            tail = range(chunks * size // short, -(-(first + tokens) // short))
        hit = range(first, max(chunks * size, tail.stop * short))
        parts = load_parts(self._caches, range(chunks), size, hit, block_ids)
        tails = load_parts(self._caches, tail, short, hit, block_ids) if tail else {}
        deadline_s, pace = lookup.rate.load_deadline_s(tokens, first), lookup.rate.load_pace(tokens, first)
        is_local = self.local_tokens(request, tokens) == tokens
        load = LoadJob(request.request_id, parts, self._reports_invalid_blocks, deadline_s, tails, is_local, pace)
        # vLLM waits for this load already. If anything fails below, the workers report that it has failed.
        self._loads[request.request_id] = load
        self._new_loads.append(load)
        self.counts["loads"] += 1
        self._waiting.pop(request.request_id, None)
        tracker.loaded_from, tracker.load_reason = first, ""

        def whole(cache: WorkerCacheSpec) -> Sequence[HeadSlice]:
            return self._lookups.head_slices(lookup, cache.id, lookup.writer_tp_size)

        add_slices(parts, self._caches, chunks, whole)
        add_slices(tails, self._caches, len(tail), lambda one: [tail_slice(lookup, one, s, chunks) for s in whole(one)])

    def local_tokens(self, request: Any, tokens: int) -> int:
        """How many of the `tokens` tokens that are loaded for a request were local hits, in this node's agent."""
        tracker = self._requests.get(request.request_id)
        if tracker is None or tracker.lookup is None:
            return 0
        lookup, first = tracker.lookup, tracker.offered_from
        tail = tokens - max(0, lookup.loadable_chunks * self._chunk_tokens - first) if lookup.is_tail_local else 0
        return min(tokens, max(0, lookup.local_chunks * self._chunk_tokens - first) + max(0, tail))

    def _look_up(self, tracker: RequestTracker, chunks: int | None = None) -> None:
        """Start a lookup of a request's tokens, or only of its first `chunks` chunks."""
        request = tracker.request
        handover = handover_of(request) if self._settings.handovers and tracker.lookup is None else None
        has_tail = self._settings.tails or tracker.hands_over or handover is not None

        lookup = self._new_lookup(request, tracker.media, tracker.spaces, has_tail=has_tail, chunks=chunks)
        if handover is not None:
            lookup.wait = HandoverWait(handover, time.monotonic())

        self._attach(tracker, lookup)
        self._lookups.submit(lookup)

    def _new_lookup(
        self, request: Any, media: Media, spaces: FindSpaces, *, has_tail: bool, chunks: int | None = None
    ) -> PrefixLookup:
        # The last token is not loaded, but a draft model may read it ahead.
        end = request.num_tokens - (not self._lookahead_tokens)
        if chunks is not None:
            end = min(end, chunks * self._chunk_tokens + self._lookahead_tokens)

        return PrefixLookup(
            request.all_token_ids[:end],
            media,
            spaces,
            self._rate,
            wants_load=self._settings.loads,
            asked_at=self._clock(),
            tail_tokens=self._tail_tokens if has_tail else 0,
        )

    def _attach(self, tracker: RequestTracker, lookup: PrefixLookup) -> None:
        """Make `lookup` the current one of a request. It may be running, or done."""
        tracker.lookup = lookup
        tracker.newer = None
        tracker.preemptions_at_lookup = tracker.request.num_preemptions

        if tracker.tag is not None:
            lookup.on_keys = functools.partial(self._report_keys, tracker)
            if lookup.by_cache:  # checked second, since its thread sets this before it reads `on_keys`
                self._report_keys(tracker, lookup)

    def _report_keys(self, tracker: RequestTracker, lookup: PrefixLookup) -> None:
        """Called as soon as a lookup has its keys. So routers learn them while the request still waits in the queue."""
        tag, tracker.tag = tracker.tag, None
        if tag is not None:
            self._reporter.send(tagged_report(tag, tracker, lookup))

    def _wait_for(self, lookup: PrefixLookup) -> bool:
        return self._lookup_wait.wait_for(lookup, running=len(self._requests) - len(self._waiting))

    def _is_being_loaded(self, tracker: RequestTracker, computed: int) -> bool:
        """Whether another request is loading the same chunk. vLLM's prefix cache will then serve both requests."""
        lookup = tracker.lookup
        assert lookup is not None
        cache = self._caches[0]
        index = computed // self._chunk_tokens if cache.reach is None else lookup.loadable_chunks - 1
        key = self._lookups.head_slices(lookup, cache.id, lookup.writer_tp_size)[0].keys[index]
        return any(
            key in load.parts[cache.kind].slices[cache.rank][0].keys
            for request_id, load in self._loads.items()
            if request_id != tracker.request.request_id and cache.kind in load.parts
        )

    def reset_cache(self) -> None:
        """The weights may have changed, and vLLM's own cache was emptied.

        Nothing that was computed before is saved, and nothing more is loaded for existing requests.
        """
        for tracker in self._requests.values():
            self._cancel_wait(tracker)
            tracker.bypass = True
            tracker.lookup = tracker.newer = None

    def _cancel_wait(self, tracker: RequestTracker) -> None:
        if tracker.lookup is not None and (wait := tracker.lookup.wait) is not None:
            self._lookups.handovers.update(wait, wait.cancel)

    # --- saving ----------------------------------------------------------------------------------------------------
    def build_connector_meta(
        self,
        scheduled: dict[str, int],
        block_ids_of: Callable[[str], BlockIds],
        states: Mapping[str, BoundaryStates] = _NO_STATES,
        *,
        are_blocks_idle: bool = False,
    ) -> StepPlan:
        """Plan a step. By request: `scheduled`, the tokens to compute; `states`, the resulting recurrent states."""
        decoded, quiet, prefilled = 0, self._quiet_tokens, None
        prefills: list[tuple[int, int]] = []
        quiet.update((request_id, 0) for request_id, left in states.items() if left and request_id in quiet)
        # This loop runs for every request in every step, and adds to the inter-token latency. Most requests decode and
        # complete no chunk: for those, the loop does not touch the tracker.
        for request_id, computes in scheduled.items():
            if (tokens_left := quiet.get(request_id, 0) - computes) > 0:
                quiet[request_id] = tokens_left
                decoded += computes
            elif (tracker := self._requests.get(request_id)) is None:
                decoded += computes == 1
            else:
                decoded += self._plan_request(tracker, computes, block_ids_of, states.get(request_id, ()))
                if tracker.request.num_computed_tokens < tracker.request.num_tokens - 1:
                    prefilled = tracker.request
                    prefills.append((prefilled.num_computed_tokens, computes))
        self._rate.waiting_requests = len(self._waiting)
        self._refresher.refresh_head(self._waiting.values(), self._clock())
        if self._clock() >= self._report_load_at:
            self._report_load()
        self._stepped_at = self._clock()
        self._is_prefilling = prefilled is not None
        self._arrival_prefetches = 0
        tokens = sum(scheduled.values())
        was_idle, self._is_idle = self._is_idle, not tokens
        if prefilled is not None:
            self._step_timer.planned(
                prefilled, tokens, self._clock(), decoded=decoded, position=_mean_position(prefills)
            )
        plan = StepPlan(
            self._new_loads,
            *self._saves.active.take_new(),
            released=self._sender.take_released(),
            are_blocks_idle=are_blocks_idle and self._reports_invalid_blocks,  # a sliding window frees blocks early
        )
        self._new_loads = []
        if (
            self._settings.pauses
            and was_idle
            and self._is_idle
            and not (plan.released or self._loads or self.has_active_saves)
        ):
            self._lookup_wait.pause(self._lookups.answered, self._requests.values())
        self._lookup_wait.step_planned()
        return plan

    def _plan_request(
        self, tracker: RequestTracker, computes: int, block_ids_of: Callable[[str], BlockIds], states: BoundaryStates
    ) -> int:
        """Plan a request's saves for a step that `computes` tokens of it. Returns how many are decode tokens."""
        request = tracker.request
        if tracker.preemptions_at_start != request.num_preemptions:
            self._begin_running(tracker)
        self._save(tracker, functools.partial(block_ids_of, request.request_id), computes, states)
        left: int = request.num_tokens - request.num_computed_tokens  # tokens scheduled beyond these are drafts
        save_at = self._saves.next_save_at(tracker, saves=self._settings.saves) if left <= 1 else 0
        computed = request.num_computed_tokens + computes
        self._checkpoints.advance(tracker, computed)
        self._quiet_tokens[request.request_id] = int(min(save_at, self._checkpoints.advances_at(computed))) - computed
        return computes if left <= 1 else max(0, computes - left)

    def _begin_running(self, tracker: RequestTracker) -> None:
        """The request is computed from this step on: for the first time, or after a preemption."""
        is_first = tracker.preemptions_at_start < 0
        tracker.preemptions_at_start = tracker.request.num_preemptions
        tracker.cached_tokens = tracker.request.num_computed_tokens
        tracker.saved_chunks = 0  # the mesh may have evicted the chunks while the request waited
        self._saves.drop_pending_saves(tracker)
        self._waiting.pop(tracker.request.request_id, None)
        if tracker.request.request_id in self._unreported:
            self._report_load_at = 0.0  # no report is made during a step, and this one may be a long prefill
        if is_first:
            self._reporter.send(scheduled_report(tracker, self._lookups, handovers=self._settings.handovers))

    def request_finished(self, request: Any, block_ids: BlockIds) -> tuple[bool, dict[str, Any] | None]:
        """The request has finished or was aborted. It still has its blocks.

        Returns whether the blocks are held until a `StepPlan` releases them, and the parameters for a decode engine.
        """
        self._waiting.pop(request.request_id, None)
        self._quiet_tokens.pop(request.request_id, None)
        tracker = self._requests.pop(request.request_id, None)
        if tracker is not None:
            self._cancel_wait(tracker)
            self._save(tracker, lambda: block_ids, is_end=True)
            self._saves.drop_pending_saves(tracker)
            if (keeping := keeping_report(tracker)) is not None:
                self._reporter.send(keeping)
            if not self._requests:
                self._report_load()
            if tracker.hands_over:
                is_prefilled = bool(request.num_output_tokens) and request.request_id not in self._loads
                return self._sender.finish(tracker, block_ids, is_prefilled=is_prefilled)
        return False, None

    def _report_load(self) -> None:
        """Report the engine's queue to the agent, for routers."""
        now, queued = self._clock(), [one for one in self._requests.values() if not one.awaits_handover]
        tokens = {one.request.request_id: self._tokens_to_prefill(one) for one in queued}
        self._unreported = {request_id for request_id, count in tokens.items() if count is None}
        counts = [(one.request.num_tokens, tokens[one.request.request_id]) for one in queued]
        prefills = [(end - count, count) for end, count in counts if count]

        report = msgspec.structs.replace(
            self._serving.limits,
            queue_tokens=sum(count for _, count in prefills),
            queue_position=round(_mean_position(prefills)),
            open_requests=len(self._requests),
            free_blocks=self._pool.free,
            oldest_wait_s=now - next((one.arrived_at for one in queued if one.preemptions_at_start < 0), now),
        )
        self._reporter.send(report)
        self._report_load_at = now + ENGINE_LOAD_INTERVAL_S

    def _tokens_to_prefill(self, tracker: RequestTracker) -> int | None:
        """None while the request waits for its lookup."""
        request, lookup, cached = tracker.request, tracker.lookup, 0
        if not request.num_computed_tokens and lookup is not None and self.may_load(request):
            if not lookup.done.is_set():
                return None
            cached = lookup.loadable_chunks * self._chunk_tokens + lookup.tail_chunks * lookup.tail_tokens
        return max(int(request.num_tokens - request.num_computed_tokens) - cached, 0)

    def _since_step_s(self) -> float:
        """Called by the reporter's thread."""
        return max(self._clock() - self._stepped_at, 0.0) if self._requests else 0.0

    def _save(
        self,
        tracker: RequestTracker,
        block_ids_of: Callable[[], BlockIds],
        computes: int = 0,
        states: BoundaryStates = (),
        *,
        is_end: bool = False,
    ) -> None:
        """Save the chunks that were completed, and record those that the next step completes with `computes` tokens."""
        tracker.adopt_newer()
        lookup = tracker.lookup
        if self._settings.saves:
            try:
                if lookup is not None and lookup.done.is_set() and tracker.request.request_id not in self._loads:
                    if lookup.by_cache:
                        self._saves.save(tracker, block_ids_of, is_end=is_end)
                        if is_end:
                            self._saves.save_end(tracker, block_ids_of())
                    elif self._clock() - lookup.asked_at > ENGINE_ASK_AGAIN_S:  # the weights were being read
                        self._look_up(tracker)
                if computes:
                    self._saves.replace_end_saves(tracker)
                    self._saves.add_pending_saves(tracker, computes, block_ids_of, states)
            except Exception:
                # Do not raise: the loads of this step must still go out. The request's save is not retried.
                log.exception("internal error in kvmesh: a request's KV cache was not saved")
                tracker.lookup = None
        self._add_candidates(tracker, computes)

    def _add_candidates(self, tracker: RequestTracker, computes: int) -> None:
        """Make a request's new chunks candidates for KV events (`events`)."""
        lookup = tracker.lookup
        if self._add_candidate is None or lookup is None or not lookup.done.is_set() or not lookup.by_cache:
            return
        first = next(iter(lookup.by_cache))
        keys = tracker.keys.get(first) or lookup.chains[lookup.by_cache[first].digest]
        # A candidate expires, and a long prefill takes minutes: so the chunks of later steps have to wait.
        end = min(len(keys), (tracker.request.num_computed_tokens + computes) // self._chunk_tokens)
        for index in range(tracker.announced_chunks, end):
            self._add_candidate(tracker.request, index, keys[index])
        tracker.announced_chunks = max(tracker.announced_chunks, end)

    # --- results ---------------------------------------------------------------------------------------------------
    def update_connector_output(self, report: StepReport | None, loaded: Iterable[str]) -> None:
        """The output of a step: the workers' `report`, and the requests whose load all workers have ended."""
        self._step_timer.processed(self._clock())
        if report is not None:
            self._lookups.nodes.update(report.nodes)
            self._saves.active.count_completed(report.completed_saves)
            self._sender.update()
            self.counts += report.counts
            for request_id, took_s in report.load_s.items():
                if (tracker := self._requests.get(request_id)) is not None:
                    tracker.load_s = max(tracker.load_s, took_s)
            for request_id, reason in report.load_reasons.items():
                if (tracker := self._requests.get(request_id)) is not None:
                    tracker.load_reason = reason
            for request_id, good in report.partial_loads.items():
                self._partial_loads[request_id] = min(good, self._partial_loads.get(request_id, good))
        for request_id in loaded:
            load = self._loads.pop(request_id, None)
            if (good_chunks := self._partial_loads.pop(request_id, None)) is not None and load is not None:
                self._continue_after(request_id, load, good_chunks)

    def close(self) -> None:
        """Stop the lookup and report threads."""
        self._lookups.close()
        self._reporter.close()

    @property
    def has_active_saves(self) -> bool:
        """Whether the engine must keep stepping: the workers report finished saves only with a step's output."""
        return bool(self._saves.active) or self._sender.is_busy

    def take_counts(self) -> Counter[str]:
        """The counts since the last call, for the engine's metrics."""
        before, self._process_counts = self._process_counts, _process_counts()
        self.counts.update(self._process_counts - before)
        counts = +self.counts  # drops zero counts
        self.counts.clear()
        return counts

    def _continue_after(self, request_id: str, load: LoadJob, good: int) -> None:
        """Handle a partial load, of which only the first `good` chunks arrived."""
        tracker = self._requests.get(request_id)
        self.counts["short_loads"] += 1
        if tracker is None:
            return
        if not load.reports_invalid_blocks or not good:
            tracker.loaded_from = None
        good += tracker.offered_from // self._chunk_tokens
        if load.reports_invalid_blocks or tracker.retried or tracker.bypass or not good:
            tracker.bypass = True  # else the failing load would be offered again, for ever
        else:
            tracker.retried = True
            self._look_up(tracker, good)


def _process_counts() -> Counter[str]:
    return Counter(task_errors=supervisor.errors.total(), limits_reached=limits_reached.counts.total())


def _mean_position(prefills: Sequence[tuple[int, int]]) -> float:
    """The mean position of tokens in their prompts. `prefills`: the first position and the tokens of each request."""
    tokens = sum(count for _, count in prefills)
    return sum(count * (first + count / 2) for first, count in prefills) / max(tokens, 1)
