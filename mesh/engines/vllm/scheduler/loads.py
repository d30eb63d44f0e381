"""Decides which tokens are loaded, and which chunks fill which blocks. The scheduler side of loads.

These rules keep the model's output correct:

- The last token is never loaded: the model computes it to choose the next one.
- A load begins where vLLM's own prefix cache ends, so it never writes to blocks that other requests use.
- A partial load is not repeated: the request is computed from where the load ended. With sliding-window or recurrent
  layers, vLLM can continue only at the planned position, so it discards the whole load. Then the chunks that did arrive
  are offered once more, except to vLLM 0.36, which takes no second load.

Runs in the scheduler's thread, and waits only for lookups: see `LookupWait`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from kvmesh.engines.vllm.messages import (
    NULL_BLOCK_ID,
    BlockIds,
    HeadSlice,
    LoadJob,
    LoadPart,
    LoadSource,
    StepReport,
    WorkerCacheSpec,
)
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import PrefixLookup, tail_slice
from kvmesh.engines.vllm.scheduler.request_lookups import RequestLookups
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.protocol.reasons import Reason

ENGINE_LOADS_SHARE: Final = 2
"""At most this fraction (1/n) of the cache's blocks may wait for disks and peers, and as many for hits in memory."""
ENGINE_IDLE_OFFERS_MAX: Final = 8
"""How often vLLM may fail to allocate blocks for a load while the engine is idle. Then the request is prefilled: vLLM
needs more free blocks for a load than for a prefill, and would wait for them for ever."""
TAIL_ALONE_S: Final = 0.02
"""A load delays its request by one step. So if only tail blocks (no whole chunk) can be loaded, they are loaded only if
prefilling them would take at least this many seconds."""


class LoadPlanner:
    """Plans one engine's loads. `caches`: the caches of all workers, full attention first. `counts`: see `stats`."""

    def __init__(
        self,
        lookups: RequestLookups,
        caches: Sequence[WorkerCacheSpec],
        settings: SchedulerSettings,
        requests: Mapping[str, RequestTracker],
        counts: Counter[str],
    ) -> None:
        self._lookups = lookups
        self._caches = caches
        self._settings = settings
        self._chunk_tokens = settings.chunk_tokens
        self._requests = requests
        self._counts = counts

        is_one_group = settings.has_one_group and all(cache.groups == (0,) for cache in caches)
        self.reports_invalid_blocks = is_one_group and all(cache.reach is None for cache in caches)
        """See `LoadJob`."""
        self.active: dict[str, LoadJob] = {}
        """The loads that some worker has not finished, by request."""
        self._new: list[LoadJob] = []
        self._partial: dict[str, int] = {}
        """For each load that was partial on some worker, by request id: how many leading chunks arrived."""

    # --- before a load -----------------------------------------------------------------------------------------------
    def offer(self, tracker: RequestTracker, computed: int, *, is_idle: bool) -> int | None:
        """How many tokens can be loaded beyond the `computed` ones that vLLM has cached. None: retry in a later step.

        `is_idle`: the last step computed nothing.
        """
        if tracker.bypass or not self._settings.loads:
            return 0

        lookup = self._lookups.result(tracker)
        if lookup is None:
            return 0 if tracker.bypass else None

        whole_tokens = lookup.loadable_chunks * self._chunk_tokens - computed
        tokens = whole_tokens + lookup.tail_chunks * lookup.tail_tokens
        rate = lookup.rate.break_even_at(computed)
        if tokens <= 0 or (whole_tokens <= 0 and rate is not None and tokens < TAIL_ALONE_S * rate):
            return 0

        source = _source_of(lookup, has_whole_chunks=whole_tokens > 0)
        if self._exceeds_share(tokens, source):
            return None
        if whole_tokens > 0 and self._is_being_loaded(tracker, lookup, computed, source):
            return None

        if is_idle and not self.active:
            tracker.idle_offers += 1
        else:
            tracker.idle_offers = 0
        if tracker.idle_offers > ENGINE_IDLE_OFFERS_MAX:
            tracker.bypass = True
            tracker.load_reason = Reason.NO_ROOM
            return 0

        tracker.offered_from = computed
        return tokens

    def _exceeds_share(self, tokens: int, source: LoadSource) -> bool:
        """Whether another load of `tokens` tokens would tie up too many blocks. False if no other load counts."""
        counted = (load for load in self.active.values() if source > LoadSource.MEMORY or load.source == source)
        loading_blocks = sum(load.num_blocks for load in counted)
        if not loading_blocks:
            return False
        return (loading_blocks + count_blocks(self._caches, tokens)) * ENGINE_LOADS_SHARE > self._settings.num_blocks

    def _is_being_loaded(
        self, tracker: RequestTracker, lookup: PrefixLookup, computed: int, source: LoadSource
    ) -> bool:
        """Whether to wait for another request's load, after which vLLM's prefix cache will serve both requests.

        vLLM shares those blocks only when that whole load has ended. So it must cover half of this hit, and not only a
        system prompt. If it is from a slower source, it must also end with this hit.
        """
        cache = self._caches[0]
        keys = self._lookups.client.head_slices(lookup, cache.id, lookup.writer_tp_size)[0].keys
        last = lookup.loadable_chunks - 1
        middle = (computed // self._chunk_tokens + last) // 2 if cache.reach is None else last

        for request_id, load in self.active.items():
            if request_id != tracker.request.request_id and cache.kind in load.parts:
                loading = load.parts[cache.kind].slices[cache.rank][0].keys
                if (load.source <= source or loading[-1] == keys[last]) and keys[middle] in loading:
                    return True
        return False

    def start(self, tracker: RequestTracker, block_ids: BlockIds, tokens: int) -> None:
        """Queue a load for the workers: vLLM has accepted `tokens` tokens. `block_ids`: all blocks of the request."""
        lookup = tracker.lookup
        assert lookup is not None
        request_id = tracker.request.request_id
        first = tracker.offered_from
        chunks, tail = self._chunks_before(lookup, first + tokens)
        hit = range(first, max(chunks * self._chunk_tokens, tail.stop * lookup.tail_tokens))

        load = LoadJob(
            request_id,
            parts=load_parts(self._caches, range(chunks), self._chunk_tokens, hit, block_ids),
            tails=load_parts(self._caches, tail, lookup.tail_tokens, hit, block_ids) if tail else {},
            reports_invalid_blocks=self.reports_invalid_blocks,
            deadline_s=lookup.rate.load_deadline_s(tokens, first),
            pace=lookup.rate.load_pace(tokens, first),
            source=_source_of(lookup, has_whole_chunks=chunks * self._chunk_tokens > first),
        )

        # Queue it first: vLLM is already waiting for this load. If the code below raises, the workers report a failure.
        self.active[request_id] = load
        self._new.append(load)
        self._counts["loads"] += 1
        self._lookups.waiting.pop(request_id, None)
        tracker.loaded_from = first
        tracker.load_reason = ""

        def whole_slices(cache: WorkerCacheSpec) -> Sequence[HeadSlice]:
            return self._lookups.client.head_slices(lookup, cache.id, lookup.writer_tp_size)

        def tail_slices(cache: WorkerCacheSpec) -> Sequence[HeadSlice]:
            return [tail_slice(lookup, cache, whole, chunks) for whole in whole_slices(cache)]

        add_slices(load.parts, self._caches, chunks, whole_slices)
        add_slices(load.tails, self._caches, len(tail), tail_slices)

    def _chunks_before(self, lookup: PrefixLookup, end: int) -> tuple[int, range]:
        """The number of whole chunks, and the indexes of the tail's short chunks, that cover the first `end` tokens."""
        chunks = min(lookup.loadable_chunks, -(-end // self._chunk_tokens))
        whole_tokens = chunks * self._chunk_tokens
        if end <= whole_tokens:
            return chunks, range(0)
        return chunks, range(whole_tokens // lookup.tail_tokens, -(-end // lookup.tail_tokens))

    def local_tokens(self, tracker: RequestTracker, tokens: int) -> int:
        """How many of the `tokens` tokens that are loaded for a request were local hits, in this node's agent."""
        lookup = tracker.lookup
        if lookup is None:
            return 0

        local = max(0, lookup.local_chunks * self._chunk_tokens - tracker.offered_from)
        if lookup.is_tail_local:
            whole_tokens = max(0, lookup.loadable_chunks * self._chunk_tokens - tracker.offered_from)
            local += max(0, tokens - whole_tokens)
        return min(tokens, local)

    def take_new(self) -> list[LoadJob]:
        """The loads that the workers have to start."""
        new, self._new = self._new, []
        return new

    # --- after a step's output ---------------------------------------------------------------------------------------
    def record_results(self, report: StepReport) -> None:
        """Record the durations, miss reasons and partial results of the loads in the workers' report."""
        for request_id, took_s in report.load_s.items():
            tracker = self._requests.get(request_id)
            if tracker is not None:
                tracker.load_s = max(tracker.load_s, took_s)

        for request_id, reason in report.load_reasons.items():
            tracker = self._requests.get(request_id)
            if tracker is not None:
                tracker.load_reason = reason

        for request_id, good_chunks in report.partial_loads.items():
            self._partial[request_id] = min(good_chunks, self._partial.get(request_id, good_chunks))

    def finish(self, request_ids: Iterable[str]) -> None:
        """Complete the loads of these requests, which all workers have finished, and handle any partial ones."""
        for request_id in request_ids:
            load = self.active.pop(request_id, None)
            good_chunks = self._partial.pop(request_id, None)
            if load is not None and good_chunks is not None:
                self._continue_after(load, good_chunks)

    def _continue_after(self, load: LoadJob, good_chunks: int) -> None:
        """Handle a partial load, of which only the first `good_chunks` chunks arrived."""
        self._counts["short_loads"] += 1
        tracker = self._requests.get(load.request_id)
        if tracker is None:
            return

        if not load.reports_invalid_blocks or not good_chunks:
            tracker.loaded_from = None

        prefix_chunks = tracker.offered_from // self._chunk_tokens + good_chunks
        if load.reports_invalid_blocks or tracker.retried or tracker.bypass or not prefix_chunks:
            tracker.bypass = True  # else the failing load would be offered again, for ever
        else:
            tracker.retried = True
            self._lookups.start(tracker, prefix_chunks)


def _source_of(lookup: PrefixLookup, *, has_whole_chunks: bool) -> LoadSource:
    if lookup.tail_chunks and not lookup.is_tail_local:
        return LoadSource.PEER
    if not has_whole_chunks:
        return LoadSource.MEMORY
    if lookup.local_chunks < lookup.loadable_chunks:
        return LoadSource.PEER
    return LoadSource.DISK if lookup.memory_chunks < lookup.loadable_chunks else LoadSource.MEMORY


def load_parts(
    caches: Sequence[WorkerCacheSpec], chunks: range, chunk_tokens: int, tokens: range, block_ids: BlockIds
) -> dict[int, LoadPart]:
    """For each set of layers (`WorkerCacheSpec.kind`), which of `chunks` to load, and into which blocks, to cover the
    token range `tokens`. vLLM already has the earlier tokens. `add_slices` fills in the chunk keys afterwards."""
    parts: dict[int, LoadPart] = {}
    for cache in {cache.kind: cache for cache in caches}.values():
        first_needed = max(tokens.stop - cache.window.needed_tokens(tokens.stop), tokens.start) // chunk_tokens
        needed = range(max(first_needed, chunks.start), chunks.stop)
        if not needed:
            continue  # vLLM already has these chunks, or they are outside the window

        indexes = cache.block_indexes(needed, chunk_tokens)
        cached = tokens.start // cache.block_tokens  # other requests may use these blocks
        filled = [[block_ids[group][i] if i >= cached else NULL_BLOCK_ID for i in indexes] for group in cache.groups]
        parts[cache.kind] = LoadPart(len(needed), filled, cache.reach is not None)
    return parts


def add_slices(
    parts: dict[int, LoadPart],
    caches: Sequence[WorkerCacheSpec],
    chunks: int,
    slices_of: Callable[[WorkerCacheSpec], Sequence[HeadSlice]],
) -> None:
    """Add to `parts` the source of each worker's heads. Each part ends at chunk number `chunks` of its slices."""
    for cache in caches:
        part = parts.get(cache.kind)
        if part is not None:
            part.slices[cache.rank] = tuple(source.piece(chunks - part.chunks, chunks) for source in slices_of(cache))


def count_blocks(caches: Sequence[WorkerCacheSpec], tokens: int) -> int:
    """How many blocks a load of `tokens` tokens fills."""
    return sum(
        len(cache.groups) * -(-min(tokens, cache.reach or tokens) // cache.block_tokens)
        for cache in {cache.groups: cache for cache in caches}.values()
    )
