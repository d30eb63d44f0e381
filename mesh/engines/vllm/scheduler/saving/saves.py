"""Decides which blocks are saved, and when the workers may read them. The scheduler side of saves.

These rules keep wrong bytes out of the mesh:

- A chunk is saved when the scheduler has *processed* the output of the step that computed its last token. By then a GPU
  has written it, it contains no draft token, and it does not change any more.
- Blocks that a request found in vLLM's prefix cache may still be computed by another request in the same step. So
  nothing of a request is saved before its own first output.
- Blocks are not held while they are saved. A save is cancelled if vLLM reuses one of them (`active_saves`).
- Sliding-window and recurrent layers release blocks while the request runs: as soon as vLLM has processed the output of
  the step that filled them. So these saves are registered when that step is planned, while the request still has the
  blocks, and start after its output. They are made only at `checkpoints`. The end of a response is not known in
  advance, so a tentative save of the latest window or state is registered, and replaced as decoding proceeds.
- A draft model's layers have read some tokens beyond a chunk, so its save also waits until these are accepted.
- With speculative decoding, the block of a recurrent state holds drafts until vLLM has copied the accepted state there.
  So states are never taken by position: vLLM reports each state's block. It may do so after a step's output, and
  release the block before the report arrives. A state is saved only if vLLM's prefix cache still has its block.

A tail (`chains`) is saved where another request is likely to continue: at the end of a request, at the end of a prompt
that is handed over, and where a cache hit has ended, since a shared prefix ends there. When requests are queued, vLLM
may reuse a finished request's blocks before they are saved. In that case, each prompt's tail is also saved right after
its prefill.

Runs in the scheduler's thread, and never waits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.limits import TAIL_TTL_S
from kvmesh.engines.hints import Hint
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.resaves import ResaveLimit
from kvmesh.engines.vllm.messages import BESIDE_CHUNKS, NULL_BLOCK_ID, BlockIds, HeadSlice, SaveJob, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.lookup.chains import chain_of, tail_of
from kvmesh.engines.vllm.scheduler.refresher import LOOKUP_FRESH_S
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker, hint_of
from kvmesh.engines.vllm.scheduler.saving.active_saves import ActiveSave, ActiveSaves, BlockPool
from kvmesh.engines.vllm.scheduler.saving.checkpoints import Checkpoints, chunks_of
from kvmesh.engines.vllm.scheduler.saving.lost_history import may_save
from kvmesh.keys.namespace import ROOT_KEY
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

type BoundaryStates = Sequence[tuple[int, int, int]]
"""The recurrent states that a step produces: (KV cache group, block id, number of tokens that the state covers)."""

RESAVED_CHUNKS_MAX: Final = 64
"""If a save would include more chunks than this from the request's cache hit, it first waits for any refreshed lookup
in flight, which may show that the mesh already has them."""
HIT_ENDS_MAX: Final = 4096
"""How many cache-hit end positions (by chunk key) to remember, so that the blocks following each one are saved
speculatively only once."""


class SavePlanner:
    """Plans one engine's saves. `caches`: the caches of all workers."""

    def __init__(
        self,
        pool: BlockPool,
        caches: Iterable[WorkerCacheSpec],
        checkpoints: Checkpoints,
        rate: PrefillRate,
        counts: Counter[str],
        *,
        resaves: ResaveLimit,
        clock: Callable[[], float],
        chunk_tokens: int,
        lookahead_tokens: int = 0,
    ) -> None:
        """`counts`: see `stats`. `lookahead_tokens`: see `Namespace.lookahead_tokens`."""
        self._pool = pool
        self._savers = savers_of(caches)
        self._checkpoints = checkpoints
        self._rate = rate
        self._resaves = resaves
        self._chunk_tokens = chunk_tokens
        self._lookahead_tokens = lookahead_tokens
        self._hit_ends: BoundedDict[bytes, None] = BoundedDict(HIT_ENDS_MAX)
        self.active = ActiveSaves(pool, self._savers, counts, clock)

    def saving_upto(self, tracker: RequestTracker) -> dict[tuple[int, bool], int]:
        """How far a request's active saves extend: (`WorkerCacheSpec.kind`, is tail) -> exclusive end chunk index."""
        saves = (save for save in self.active if save.tracker is tracker and not save.is_cancelled)
        return {
            (save.kind, save.is_tail): save.chunks.stop for save in sorted(saves, key=lambda save: save.chunks.stop)
        }

    @property
    def savers(self) -> list[WorkerCacheSpec]:
        """The worker caches that perform saves. Replicas of the same KV heads are left out."""
        return [cache for caches in self._savers.values() for cache in caches]

    # --- before a step -----------------------------------------------------------------------------------------------
    def add_pending_saves(
        self, tracker: RequestTracker, tokens: int, block_ids_of: Callable[[], BlockIds], states: BoundaryStates
    ) -> None:
        """Before a step computes `tokens` tokens of a request, record saves of blocks that vLLM releases after it."""
        first = tracker.request.num_computed_tokens
        for cache, *_ in self._savers.values():
            if cache.is_state and states:
                self._add_states(tracker, cache, states)
            elif not cache.is_state and cache.reach is not None:
                self._add_windows(tracker, cache, range(first, first + tokens), block_ids_of)

        if not tracker.hands_over:
            return

        end = self._handed_tokens(tracker)
        if first <= end < first + tokens:
            tails = self._tail_saves(tracker, end, block_ids_of())  # this step still has the blocks to hand over
            tracker.pending_saves += map(self.active.add, tails)

    def _add_windows(
        self, tracker: RequestTracker, cache: WorkerCacheSpec, tokens: range, block_ids_of: Callable[[], BlockIds]
    ) -> None:
        size = self._chunk_tokens
        request = tracker.request
        first = tokens.start // size
        end = min(tokens.stop // size, CHAIN_CHUNKS_MAX)
        if tokens.start == tracker.cached_tokens and tracker.loaded_from is None:
            first = chunks_of(cache, first, size).start  # also save the window that vLLM's own cache hit ends with
        if first >= end:
            return

        # The last chunk may end in drafts or lack its lookahead tokens. Then the response ends one chunk earlier.
        first_of_end = max(chunks_of(cache, end - 1, size).start, request.num_prompt_tokens // size)
        wanted = self._checkpoints.wanted_chunks(tracker, cache, range(first, end))
        for_end = set(range(max(first_of_end, first), end)) - wanted
        if not wanted and not for_end:
            return

        block_ids = block_ids_of()
        for index in sorted(for_end):
            chunk = range(index, index + 1)
            blocks = self._chunk_block_ids(cache, chunk, block_ids)
            if blocks is not None:
                tracker.end_saves.append(self.active.add(ActiveSave(tracker, cache.kind, chunk, blocks)))

        # Chunks whose lookahead tokens are not known get a separate save, so that the others need not wait.
        known = (request.num_tokens - self._lookahead_tokens) // size
        held = {index for index in wanted if self._chunk_block_ids(cache, range(index, index + 1), block_ids)}
        for chunks in _runs(held, cut_at=known):
            blocks = self._chunk_block_ids(cache, chunks, block_ids)
            assert blocks is not None
            tracker.pending_saves.append(self.active.add(ActiveSave(tracker, cache.kind, chunks, blocks)))

    def _add_states(self, tracker: RequestTracker, cache: WorkerCacheSpec, states: BoundaryStates) -> None:
        by_tokens: dict[int, dict[int, int]] = {}
        for group, block, tokens in states:
            if self._pool.is_cached(block, tracker.request, tokens):
                by_tokens.setdefault(tokens, {})[group] = block

        for tokens, blocks in by_tokens.items():
            end, rest = divmod(tokens, self._chunk_tokens)
            if rest or end > CHAIN_CHUNKS_MAX or not all(group in blocks for group in cache.groups):
                continue

            save = ActiveSave(tracker, cache.kind, range(end - 1, end), [[blocks[group]] for group in cache.groups])
            save.evicts = end not in self._checkpoints.fixed(tracker) and tokens != tracker.cached_tokens
            if self._checkpoints.wanted_chunks(tracker, cache, save.chunks):
                tracker.pending_saves.append(self.active.add(save))
            elif tokens > tracker.request.num_prompt_tokens:
                tracker.end_saves.append(self.active.add(save))

    def drop_pending_saves(self, tracker: RequestTracker) -> None:
        """The request has finished or lost its blocks: give up the saves that have not started."""
        for save in filter(self.active.__contains__, tracker.pending_saves):
            self.active.drop(save)
        for save in filter(self.active.__contains__, tracker.end_saves):
            self.active.remove(save)
        tracker.pending_saves = []
        tracker.end_saves = []

    # --- after a step's output ---------------------------------------------------------------------------------------
    def save(self, tracker: RequestTracker, block_ids_of: Callable[[], BlockIds], *, is_end: bool = False) -> None:
        """Save the chunks of a request that were completed since the last call.

        The request's lookup must be done, and it must have no active load.
        """
        final = self._final_tokens(tracker)
        if not final:
            return

        if tracker.is_saved is None:
            tracker.is_saved = may_save(tracker, self.savers, self.active, self._resaves)

        chunks = min(final // self._chunk_tokens, CHAIN_CHUNKS_MAX)
        self._save_full_attention(tracker, chunks, block_ids_of, is_end=is_end)
        if is_end:
            self._keep_end_saves(tracker, chunks)
        self._start_pending_saves(tracker, chunks)

        if not tracker.has_saved_hit_end and not tracker.hands_over:
            self._save_hit_end(tracker, final, block_ids_of)

        prompt_tokens: int = tracker.request.num_tokens - tracker.request.num_output_tokens
        if not tracker.has_passed_prompt and final >= prompt_tokens:
            tracker.has_passed_prompt = True
            if self._rate.waiting_requests and not tracker.hands_over and prompt_tokens >= self._chunk_tokens:
                self._save_tail(tracker, prompt_tokens, block_ids_of())

    def _save_full_attention(
        self, tracker: RequestTracker, chunks: int, block_ids_of: Callable[[], BlockIds], *, is_end: bool
    ) -> None:
        first = tracker.saved_chunks = max(tracker.saved_chunks, _held_chunks(tracker))
        # A repeated lookup is about to show which chunks of a long hit the mesh has. Without it, all would be saved.
        may_wait = tracker.newer is not None and not is_end and not tracker.hands_over
        is_long_hit = tracker.cached_tokens // self._chunk_tokens - first > RESAVED_CHUNKS_MAX
        if chunks <= first or (may_wait and is_long_hit):
            return

        self._extend_keys(tracker, chunks)
        tracker.saved_chunks = chunks
        new = range(first, chunks)
        for cache, *_ in self._savers.values():
            if cache.reach is not None:
                continue
            block_ids = self._chunk_block_ids(cache, new, block_ids_of())
            if block_ids is not None:
                self._start(ActiveSave(tracker, cache.kind, new, block_ids))

    def _start_pending_saves(self, tracker: RequestTracker, chunks: int) -> None:
        """Start the pending saves of the first `chunks` chunks, whose output is processed."""
        ready = [save for save in tracker.pending_saves if not save.is_tail and save.chunks.stop <= chunks]
        if ready:
            self._extend_keys(tracker, chunks)
        for save in ready:
            if save in self.active:
                self._start(save)
            tracker.pending_saves.remove(save)
        tracker.pending_saves = [save for save in tracker.pending_saves if save in self.active]

    def replace_end_saves(self, tracker: RequestTracker) -> None:
        """Drop the tentative end-of-response saves that a later window or state, with final tokens, has superseded."""
        if not tracker.end_saves:
            return

        chunks = self._final_tokens(tracker) // self._chunk_tokens
        saves = [save for save in tracker.end_saves if save in self.active]
        latest_state = max((save.chunks.stop for save in saves if save.chunks.stop <= chunks), default=0)

        tracker.end_saves = []
        for save in saves:
            cache = self._savers[save.kind][0]
            checkpoint = latest_state if cache.is_state else chunks
            needed = chunks_of(cache, checkpoint, self._chunk_tokens)
            if save.chunks.stop <= needed.start:
                self.active.remove(save)
            else:
                tracker.end_saves.append(save)

    def _keep_end_saves(self, tracker: RequestTracker, chunks: int) -> None:
        """The response has ended after `chunks` chunks: make the tentative saves of its last window or state real."""
        self.replace_end_saves(tracker)
        kept = [save for save in tracker.end_saves if save.chunks.stop <= chunks]
        for save in kept:
            save.evicts = False
            tracker.end_saves.remove(save)
        tracker.pending_saves += kept

    def next_save_at(self, tracker: RequestTracker, *, saves: bool) -> int:
        """The computed-token count at which `save` or `add_pending_saves` must next be called for a decoding request;
        0 if they must be called in every step.

        `saves`: whether saving is enabled for this engine.
        """
        lookup = tracker.lookup
        size = self._chunk_tokens
        chunks: int = tracker.request.num_computed_tokens // size

        if lookup is None:
            return 0 if tracker.pending_saves else (chunks + 1) * size
        if tracker.newer is not None or not lookup.done.is_set() or not lookup.by_cache or tracker.pending_saves:
            return 0

        if not saves:
            return (chunks + 1) * size
        if tracker.hands_over or not tracker.has_passed_prompt or not self._final_tokens(tracker):
            return 0

        end = (min(tracker.saved_chunks, chunks) + 1) * size
        if tracker.has_saved_hit_end:
            return end
        return min(end, tracker.cached_tokens + size - lookup.tail_tokens)

    def _final_tokens(self, tracker: RequestTracker) -> int:
        """How many leading tokens of a request have final KV cache, which may be saved."""
        request = tracker.request
        computed: int = request.num_computed_tokens - request.num_in_flight_tokens
        if tracker.preemptions_at_start != request.num_preemptions or computed <= tracker.cached_tokens:
            return 0
        return max(0, min(computed, int(request.num_tokens) - self._lookahead_tokens))

    def _save_hit_end(self, tracker: RequestTracker, final: int, block_ids_of: Callable[[], BlockIds]) -> None:
        """Save the tail where the cache hit ended. A hit that ends inside a chunk marks the exact end of a shared
        prefix. If it ends on a chunk boundary, the shared prefix may extend further: then the longest possible tail is
        saved, and later requests load as much of it as they share."""
        lookup = tracker.lookup
        end = tracker.cached_tokens
        size = self._chunk_tokens
        assert lookup is not None
        is_guess = end % size == 0
        tail_end = end + size - lookup.tail_tokens if is_guess else end
        if is_guess and end and final < tail_end:
            return  # if the request ends before `tail_end`, `save_end` saves these blocks

        tracker.has_saved_hit_end = True
        loadable = lookup.loadable_chunks * size + lookup.tail_chunks * lookup.tail_tokens
        mesh_has_tail = loadable > end if is_guess else loadable >= end
        if not lookup.tail_tokens or not size <= end < CHAIN_CHUNKS_MAX * size or mesh_has_tail:
            return

        if is_guess:
            self._extend_keys(tracker, end // size)
            key = tracker.keys[self.savers[0].id][end // size - 1]
            if key in self._hit_ends:
                return
            self._hit_ends.put(key, None)

        self._save_tail(tracker, min(tail_end, final), block_ids_of())

    def save_end(self, tracker: RequestTracker, block_ids: BlockIds) -> None:
        """Save the tail of a request that has finished, after `save`."""
        final = self._final_tokens(tracker)
        if not tracker.hands_over:
            if final >= self._chunk_tokens:  # shorter prompts are not looked up
                self._save_tail(tracker, final, block_ids)
            return

        end = self._handed_tokens(tracker)
        if final >= end:
            tails = [save for save in tracker.pending_saves if save.is_tail and save in self.active]
            for save in tails:
                self._start_tail(save, end)
                tracker.pending_saves.remove(save)

    def _handed_tokens(self, tracker: RequestTracker) -> int:
        """How many tokens of the prompt a decode engine loads."""
        size = _tail_tokens(tracker) or self._chunk_tokens
        prompt_tokens = int(tracker.request.num_tokens - tracker.request.num_output_tokens)
        return max(0, prompt_tokens - max(self._lookahead_tokens, 1)) // size * size

    def _save_tail(self, tracker: RequestTracker, end: int, block_ids: BlockIds) -> None:
        for save in self._tail_saves(tracker, end, block_ids):
            self._start_tail(save, end)

    def _tail_saves(self, tracker: RequestTracker, end: int, block_ids: BlockIds) -> list[ActiveSave]:
        """The saves of the whole blocks between the last whole chunk and the token `end`. Empty if vLLM has released a
        sliding window that a hit at `end` needs."""
        size = _tail_tokens(tracker)
        chunks = end // self._chunk_tokens
        if not size or end % self._chunk_tokens < size or chunks >= CHAIN_CHUNKS_MAX:
            return []

        first = chunks * self._chunk_tokens // size
        stop = end // size
        saves = []
        for kind, (cache, *_) in self._savers.items():
            # Where chunked attention restarts, a hit needs no block. But a decode engine waits for the last block.
            start = max(first, min(cache.window.needed_chunks(stop, size).start, stop - 1))
            blocks = self._chunk_block_ids(cache, range(start, stop), block_ids, size)
            if blocks is not None:
                saves.append(ActiveSave(tracker, kind, range(start - first, stop - first), blocks, is_tail=True))
            elif cache.window.needed_tokens(stop * size):
                return []
        return saves

    def _start_tail(self, save: ActiveSave, end: int) -> None:
        tracker = save.tracker
        chunks = end // self._chunk_tokens
        assert tracker.lookup is not None
        self._extend_keys(tracker, chunks)

        tokens = tracker.request.all_token_ids[chunks * self._chunk_tokens : end + self._lookahead_tokens]
        size = tracker.lookup.tail_tokens
        tails = {
            cache.rank: tail_of(_slice(tracker, cache), cache, tokens, tracker.media, chunks=chunks, tail_tokens=size)
            for cache in self._savers[save.kind]
        }
        for rank, tail in tails.items():
            tracker.tail_keys.setdefault((save.kind, rank), []).append(tail.keys)
        self._start(save, tails)

    def _start(self, save: ActiveSave, tails: dict[int, HeadSlice] | None = None) -> None:
        """Queue a save for the workers. A new save is registered as active only at the end, so that an exception
        cannot leave it active forever."""
        tracker = save.tracker
        savers = self._savers[save.kind]
        chains = tails or {cache.rank: _slice(tracker, cache) for cache in savers}
        slices = {rank: chain.piece(save.chunks.start, save.chunks.stop) for rank, chain in chains.items()}
        keys = slices[savers[0].rank].keys

        is_redundant = not (tracker.is_kept or tracker.label) and self.active.is_saving(keys)
        if is_redundant or not tracker.is_saved:
            if save in self.active:
                self.active.remove(save)
            return

        first_saver, *other_savers = self.savers
        first_chain = _slice(tracker, first_saver).keys
        start = len(first_chain) if save.is_tail else save.chunks.start
        beside = _beside(save, keys, first_chain, start) if other_savers else []

        tokens = len(keys) * self._chunk_tokens
        position = start * self._chunk_tokens
        deadline_s = 0.0 if tracker.is_kept else self._rate.deadline_s(tokens, position)
        if save.is_tail:
            rate = self._rate.break_even_at(position)
            ttl_s = _tail_ttl_s(tracker)
        else:
            rate = self._rate.break_even_at(position + tokens / 2)
            ttl_s = None

        if save not in self.active:
            self.active.add(save)
        followed = tracker.fence.followed()
        job = SaveJob(
            save.job_id, save.kind, slices, save.block_ids, deadline_s, rate, ttl_s, tracker.label, beside, followed
        )
        self.active.start(save, job)

    def _chunk_block_ids(
        self, cache: WorkerCacheSpec, chunks: range, block_ids: BlockIds, tail_tokens: int = 0
    ) -> BlockIds | None:
        """The block ids of `chunks` (short tail chunks if `tail_tokens` is set). None if any block is unallocated."""
        indexes = cache.block_indexes(chunks, tail_tokens or self._chunk_tokens)
        if any(len(block_ids[group]) <= indexes[-1] for group in cache.groups):
            return None

        rows = [[block_ids[group][index] for index in indexes] for group in cache.groups]
        return None if any(NULL_BLOCK_ID in row for row in rows) else rows

    def _extend_keys(self, tracker: RequestTracker, chunks: int) -> None:
        """Extend `tracker.keys` to cover the first `chunks` chunks, for each cache that is saved."""
        lookup = tracker.lookup
        assert lookup is not None
        for cache_id in [cache.id for savers in self._savers.values() for cache in savers]:
            space = lookup.by_cache[cache_id]
            keys = tracker.keys.get(cache_id)
            if keys is None:
                keys = tracker.keys[cache_id] = list(lookup.chains[space.digest])

            first = len(keys) * self._chunk_tokens
            last = chunks * self._chunk_tokens
            if last > first:
                tokens = tracker.request.all_token_ids[first : last + self._lookahead_tokens]
                parent = keys[-1] if keys else ROOT_KEY
                keys += map(bytes, chain_of(space, tokens, tracker.media, parent=parent, first=first))


def _slice(tracker: RequestTracker, cache: WorkerCacheSpec) -> HeadSlice:
    """A `HeadSlice` over all of a worker's KV heads, with the request's chunk keys computed so far."""
    assert tracker.lookup is not None
    return HeadSlice(tracker.lookup.by_cache[cache.id], tracker.keys[cache.id], None, (0, cache.heads))


def _beside(save: ActiveSave, keys: Sequence[bytes], first_chain: Sequence[bytes], start: int) -> list[bytes]:
    """`SaveJob.beside` for a save of `keys`, which begins at the position `start` of the first saver's chain."""
    before = first_chain[max(start - BESIDE_CHUNKS, 0) : start]
    if save.is_tail:
        return [*before, *map(bytes, keys)]
    return [*before, *first_chain[start : save.chunks.stop]]


def _tail_tokens(tracker: RequestTracker) -> int:
    """The length of the short chunks of a request's tail; 0 if it has no tail."""
    return 0 if tracker.lookup is None else tracker.lookup.tail_tokens


def _tail_ttl_s(tracker: RequestTracker) -> float:
    hint = hint_of(tracker.request) or Hint()
    return max(TAIL_TTL_S, hint.keep_s or 0.0)


def _held_chunks(tracker: RequestTracker) -> int:
    """How many leading chunks of a request the mesh already has. A stale lookup, from before the request waited, counts
    as 0: the mesh may have evicted the chunks, and the workers look them up again."""
    lookup = tracker.lookup
    if lookup is None or tracker.bypass or tracker.considered_at - lookup.asked_at > lookup.fresh_s(LOOKUP_FRESH_S):
        return 0
    return lookup.local_chunks if tracker.is_kept else lookup.loadable_chunks


def _runs(indexes: set[int], cut_at: int) -> Iterator[range]:
    """Group `indexes` into ranges of consecutive values, with a forced split before `cut_at`."""
    starts = [index for index in sorted(indexes) if index - 1 not in indexes or index == cut_at]
    ends = [index + 1 for index in sorted(indexes) if index + 1 not in indexes or index + 1 == cut_at]
    return map(range, starts, ends)


def savers_of(caches: Iterable[WorkerCacheSpec]) -> dict[int, list[WorkerCacheSpec]]:
    """The worker caches that perform saves, by `WorkerCacheSpec.kind`. If several workers replicate the same heads of
    the same layers, only the lowest rank saves."""
    first: dict[tuple[int, tuple[int, int], tuple[int, int]], WorkerCacheSpec] = {}
    for cache in sorted(caches, key=lambda cache: cache.id):
        first.setdefault((cache.kind, cache.shard, cache.stage), cache)
    return {kind: [cache for cache in first.values() if cache.kind == kind] for kind, *_ in first}
