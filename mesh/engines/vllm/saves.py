"""Decides which blocks are saved, and when the workers may read them. The scheduler side of saves.

These rules keep wrong bytes out of the mesh:

- A chunk is saved when the scheduler has *processed* the output of the step that computed its last token. By then a GPU
  has written it, it contains no draft token, and it does not change any more.
- Blocks that a request found in vLLM's prefix cache may still be computed by another request in the same step. So
  nothing of a request is saved before its own first output.
- Blocks are not held while they are saved: vLLM has all of its cache for requests, and may empty it at any time. It
  calls back when it reuses one of the blocks. Then the save is cancelled, and the workers learn of that before the step
  that overwrites the block.
- Sliding-window and recurrent layers release blocks while the request runs: as soon as vLLM has processed the output of
  the step that filled them. So these saves are recorded with that step, while the request still has the blocks. They
  start after its output.
- A draft model's layers have read some tokens beyond a chunk, so its save also waits until these are accepted.
- With speculative decoding, the block of a recurrent state holds drafts until vLLM has copied the accepted state there.
  So states are never taken by position: vLLM reports each state's block. It may do so after a step's output, and
  release the block before the report arrives. A state is saved only if vLLM's prefix cache still has its block.

A tail (`chains`) is saved where another request is likely to continue: at the end of a request, at the end of a prompt
that is handed over, and where a cache hit has ended, since a shared prefix ends there. While requests wait, vLLM may
reuse the blocks of one that finishes before they are saved. Then the end of each prompt is saved after its prefill.

Runs in the scheduler's thread, and never waits.
"""

from __future__ import annotations

import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.chains import TAIL_TTL_S, chain_of, tail_of
from kvmesh.engines.vllm.hints import hint_of
from kvmesh.engines.vllm.messages import BESIDE_CHUNKS, NULL_BLOCK_ID, HeadSlice, SaveJob, WorkerCacheSpec
from kvmesh.engines.vllm.refresher import LOOKUP_FRESH_S
from kvmesh.engines.vllm.request_tracker import RequestTracker
from kvmesh.keys.namespace import ROOT_KEY
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

BoundaryStates = Sequence[tuple[int, int, int]]
"""The recurrent states that a step leaves: (KV cache group, block, tokens up to there)."""
BlockIds = Sequence[Sequence[int]]
"""The blocks of a request: a list for each of vLLM's KV cache groups."""

RESAVED_CHUNKS_MAX: Final = 64
"""A save of more cached chunks than this waits for a lookup that is under way."""
HIT_ENDS_MAX: Final = 4096
"""How many hits' last chunks are remembered, so that the tail after each is saved speculatively only once."""

_job_ids = itertools.count()
"""Unique per process, even with several engines: `metadata.MeshConnectorMetadata` cancels saves in all its workers."""


class BlockPool(Protocol):
    """vLLM's block pool."""

    @property
    def free(self) -> int:
        """The blocks that no request uses."""

    def is_cached(self, block: int, request: Any, tokens: int) -> bool:
        """Whether vLLM's prefix cache has this block as the end of the first `tokens` tokens of the request."""

    def watch(self, blocks: Sequence[int], reused: Callable[[int], None]) -> None:
        """Call `reused` with the first of these blocks that another request gets. It may be called for each."""


@dataclass(slots=True)
class _ActiveSave:
    """A save that the workers have not ended, or that waits for the output of its step."""

    tracker: RequestTracker
    kind: int
    chunks: range
    """The chunks' indexes in the prompt."""
    block_ids: BlockIds
    keys: Sequence[bytes] = ()
    """The chunk keys of the first worker that saves. Empty while the save waits for an output."""
    is_cancelled: bool = False
    """vLLM has reused one of the save's blocks."""
    is_tail: bool = False
    """If true, `chunks` are indexes of short chunks within the tail."""


class SavePlanner:
    """Tracks one engine's saves until all workers have finished them. `caches`: the caches of all workers."""

    def __init__(
        self,
        pool: BlockPool,
        caches: Iterable[WorkerCacheSpec],
        rate: PrefillRate,
        counts: Counter[str],
        *,
        chunk_tokens: int,
        lookahead_tokens: int = 0,
    ) -> None:
        """`counts`: see `stats`. `lookahead_tokens`: see `Namespace.lookahead_tokens`."""
        self._pool = pool
        self._savers = _savers(caches)
        self._rate = rate
        self._counts = counts
        self._chunk_tokens = chunk_tokens
        self._lookahead_tokens = lookahead_tokens
        self._active: dict[int, _ActiveSave] = {}
        """By `job_id`."""
        self._readers: dict[int, list[int]] = {}
        """For each block the saves that read it. Some of them may have ended."""
        self._new: dict[int, SaveJob] = {}
        self._cancelled: list[int] = []
        self._completed: Counter[int] = Counter()
        self._hit_ends: OrderedDict[bytes, None] = OrderedDict()

    @property
    def has_active_saves(self) -> bool:
        """Whether some worker has not ended all saves yet. Cancelled saves count, too."""
        return bool(self._active)

    def saving_upto(self, tracker: RequestTracker) -> dict[tuple[int, bool], int]:
        """By form of layers, and whether it is the tail: where the active saves of a request end, in chunks."""
        saves = (save for save in self._active.values() if save.tracker is tracker and not save.is_cancelled)
        return {
            (save.kind, save.is_tail): save.chunks.stop for save in sorted(saves, key=lambda save: save.chunks.stop)
        }

    @property
    def savers(self) -> list[WorkerCacheSpec]:
        """The caches that are saved."""
        return [cache for caches in self._savers.values() for cache in caches]

    def take_new(self) -> tuple[list[SaveJob], list[int]]:
        """The saves that the workers have to start, and those that they have to cancel."""
        new, self._new = list(self._new.values()), {}
        cancelled, self._cancelled = self._cancelled, []
        return new, cancelled

    def count_completed(self, counts: Counter[int]) -> None:
        """Record finished saves. `counts`: by `job_id`, how many more workers have finished each."""
        self._completed.update(counts)
        for job_id in counts:
            if self._completed[job_id] >= len(self._savers[self._active[job_id].kind]):
                del self._completed[job_id], self._active[job_id]

    def _reused(self, block: int) -> None:
        """Cancel the saves that read this block: vLLM is about to overwrite it."""
        for job_id in self._readers.pop(block, ()):
            save = self._active.get(job_id)
            if save is None or save.is_cancelled:
                continue
            save.is_cancelled = True
            if self._savers[save.kind][0].reach is None and not save.is_tail:
                save.tracker.saved_chunks = min(save.tracker.saved_chunks, save.chunks.start)
            if save.keys and self._new.pop(job_id, None) is None:
                self._cancelled.append(job_id)
            else:  # the save was not sent to the workers yet
                self._drop(job_id)

    def _drop(self, job_id: int) -> None:
        save = self._active.pop(job_id)
        chunks = len(save.chunks) * len(self._savers[save.kind])
        self._counts["computed_chunks"] += 0 if save.keys else chunks
        self._counts["dropped_chunks"] += chunks

    def add_pending_saves(
        self, tracker: RequestTracker, tokens: int, block_ids_of: Callable[[], BlockIds], states: BoundaryStates
    ) -> None:
        """Before a step computes `tokens` tokens of a request, record saves of blocks that vLLM releases after it."""
        first = tracker.request.num_computed_tokens
        chunks = range(first // self._chunk_tokens, (first + tokens) // self._chunk_tokens)
        for cache, *_ in self._savers.values():
            if cache.is_state and states:
                self._add_states(tracker, cache, states)
            elif not cache.is_state and cache.reach is not None and chunks:
                self._add_windows(tracker, cache, chunks, block_ids_of())
        self.stop_at_handover(tracker, first + tokens)
        if tracker.hands_over and first <= (end := self._handed_tokens(tracker)) < first + tokens:
            for save in self._tail_saves(tracker, end, block_ids_of()):  # this step still has the blocks to hand over
                self._add_waiting(save)

    def _add_windows(self, tracker: RequestTracker, cache: WorkerCacheSpec, chunks: range, block_ids: BlockIds) -> None:
        if self._chunk_block_ids(cache, chunks[:1], block_ids) is None:
            chunks = chunks[1:]  # vLLM has released a part of the first chunk in an earlier step
        # The last chunks' lookahead tokens may be drafts, or never come. A separate save keeps the others from waiting.
        known = max(0, (tracker.request.num_tokens - self._lookahead_tokens) // self._chunk_tokens - chunks.start)
        for some in filter(None, (chunks[:known], chunks[known:])):
            self._add_pending(tracker, cache, some, self._chunk_block_ids(cache, some, block_ids))

    def _add_states(self, tracker: RequestTracker, cache: WorkerCacheSpec, states: BoundaryStates) -> None:
        by_tokens: dict[int, dict[int, int]] = {}
        for group, block, tokens in states:
            if self._pool.is_cached(block, tracker.request, tokens):
                by_tokens.setdefault(tokens, {})[group] = block
        for tokens, blocks in by_tokens.items():
            if tokens % self._chunk_tokens == 0 and all(group in blocks for group in cache.groups):
                end = tokens // self._chunk_tokens
                self._add_pending(tracker, cache, range(end - 1, end), [[blocks[group]] for group in cache.groups])

    def _add_pending(
        self, tracker: RequestTracker, cache: WorkerCacheSpec, chunks: range, block_ids: BlockIds | None
    ) -> None:
        if block_ids is not None and chunks.stop <= CHAIN_CHUNKS_MAX:
            self._add_waiting(_ActiveSave(tracker, cache.kind, chunks, block_ids))

    def _add_waiting(self, save: _ActiveSave) -> None:
        job_id = next(_job_ids)
        self._watch(job_id, save.block_ids)
        self._active[job_id] = save
        save.tracker.pending_saves.append(job_id)

    def drop_pending_saves(self, tracker: RequestTracker) -> None:
        """The request has finished or lost its blocks: drop the saves that wait for an output."""
        for job_id in tracker.pending_saves:
            if job_id in self._active:
                self._drop(job_id)
        tracker.pending_saves = []

    def save(self, tracker: RequestTracker, block_ids_of: Callable[[], BlockIds], *, is_end: bool = False) -> None:
        """Save the chunks of a request that were completed since the last call.

        The request's lookup must be done, and it must have no active load.
        """
        if not (final := self._final_tokens(tracker)):
            return
        chunks = min(final // self._chunk_tokens, CHAIN_CHUNKS_MAX)
        first = tracker.saved_chunks = max(tracker.saved_chunks, _held_chunks(tracker))
        # A repeated lookup is about to show which chunks of a long hit the mesh has. Without it, all would be saved.
        may_wait = tracker.newer is not None and not is_end and not tracker.hands_over
        if chunks > first and not (
            may_wait and tracker.cached_tokens // self._chunk_tokens - first > RESAVED_CHUNKS_MAX
        ):
            self._extend_keys(tracker, chunks)
            tracker.saved_chunks = chunks
            for cache, *_ in self._savers.values():
                if cache.reach is None:
                    new = range(first, chunks)
                    if (block_ids := self._chunk_block_ids(cache, new, block_ids_of())) is not None:
                        self._start(next(_job_ids), _ActiveSave(tracker, cache.kind, new, block_ids))
        # The output for these chunks is processed, so their pending saves can start.
        waiting = {job_id: self._active[job_id] for job_id in tracker.pending_saves if job_id in self._active}
        tracker.pending_saves = [job_id for job_id, one in waiting.items() if one.is_tail or one.chunks.stop > chunks]
        ready = {job_id: self._active.pop(job_id) for job_id in waiting if job_id not in tracker.pending_saves}
        if ready:
            self._extend_keys(tracker, chunks)
        for job_id, save in ready.items():
            self._start(job_id, save)
        if not tracker.has_saved_hit_end and not tracker.hands_over:
            self._save_hit_end(tracker, final, block_ids_of)
        prompt_tokens: int = tracker.request.num_tokens - tracker.request.num_output_tokens
        if not tracker.has_passed_prompt and final >= prompt_tokens:
            tracker.has_passed_prompt = True
            if self._rate.waiting_requests and not tracker.hands_over and prompt_tokens >= self._chunk_tokens:
                self._save_tail(tracker, prompt_tokens, block_ids_of())

    def next_save_at(self, tracker: RequestTracker, *, saves: bool) -> int:
        """How many tokens a decoding request must have computed before `save` or `add_pending_saves` can have work
        again; 0 if that may be in any step. `saves`: this engine saves at all."""
        lookup, size = tracker.lookup, self._chunk_tokens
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
        return end if tracker.has_saved_hit_end else min(end, tracker.cached_tokens + size - lookup.tail_tokens)

    def _final_tokens(self, tracker: RequestTracker) -> int:
        """How many leading tokens of a request have final KV cache, which may be saved."""
        request = tracker.request
        computed: int = request.num_computed_tokens - request.num_in_flight_tokens
        if tracker.preemptions_at_start != request.num_preemptions or computed <= tracker.cached_tokens:
            return 0
        return max(0, min(computed, int(request.num_tokens) - self._lookahead_tokens))

    def _save_hit_end(self, tracker: RequestTracker, final: int, block_ids_of: Callable[[], BlockIds]) -> None:
        """Save the tail where the cache hit ended. A hit that ends within a chunk shows where a shared prefix ends. One
        on a chunk boundary does not: then the longest tail is saved, and later requests load as much as they share."""
        lookup, end, size = tracker.lookup, tracker.cached_tokens, self._chunk_tokens
        assert lookup is not None
        found = lookup.loadable_chunks * size + lookup.tail_chunks * lookup.tail_tokens
        is_guess, last = end % size == 0, end + size - lookup.tail_tokens
        if is_guess and end and final < last:
            return  # if the request ends before `last`, `save_end` saves these blocks
        tracker.has_saved_hit_end = True
        if not lookup.tail_tokens or not size <= end < CHAIN_CHUNKS_MAX * size or found >= end + is_guess:
            return
        if is_guess:
            self._extend_keys(tracker, end // size)
            if (key := tracker.keys[self.savers[0].id][end // size - 1]) in self._hit_ends:
                return
            self._hit_ends[key] = None
            if len(self._hit_ends) > HIT_ENDS_MAX:
                self._hit_ends.popitem(last=False)
        self._save_tail(tracker, min(last if is_guess else end, final), block_ids_of())

    def save_end(self, tracker: RequestTracker, block_ids: BlockIds) -> None:
        """Save the tail of a request that has finished, after `save`."""
        final = self._final_tokens(tracker)
        if not tracker.hands_over:
            if final >= self._chunk_tokens:  # shorter prompts are not looked up
                self._save_tail(tracker, final, block_ids)
        elif final >= (end := self._handed_tokens(tracker)):
            for job_id in [one for one in tracker.pending_saves if one in self._active and self._active[one].is_tail]:
                tracker.pending_saves.remove(job_id)
                self._start_tail(job_id, self._active.pop(job_id), end)

    def stop_at_handover(self, tracker: RequestTracker, computed: int) -> None:
        """Have vLLM end a step where a decode engine will continue: recurrent states exist only at the ends of steps.

        vLLM stops at a request's ``shared_prefix_boundary``, which its own offloading connector sets, too. A boundary
        that it has found itself comes first. `computed`: the tokens that the request has before its next step.
        """
        if tracker.hands_over and any(cache.is_state for cache in self.savers):
            end = self._handed_tokens(tracker)
            if not computed < getattr(tracker.request, "shared_prefix_boundary", 0) < end:
                tracker.request.shared_prefix_boundary = end

    def _handed_tokens(self, tracker: RequestTracker) -> int:
        """How many tokens of the prompt a decode engine loads."""
        request, size = tracker.request, (tracker.lookup and tracker.lookup.tail_tokens) or self._chunk_tokens
        return (
            max(0, int(request.num_tokens - request.num_output_tokens) - max(self._lookahead_tokens, 1)) // size * size
        )

    def _save_tail(self, tracker: RequestTracker, end: int, block_ids: BlockIds) -> None:
        for save in self._tail_saves(tracker, end, block_ids):
            self._start_tail(next(_job_ids), save, end)

    def _tail_saves(self, tracker: RequestTracker, end: int, block_ids: BlockIds) -> list[_ActiveSave]:
        """The saves of the whole blocks between the last whole chunk and the token `end`. Empty if vLLM has released a
        sliding window that a hit at `end` needs."""
        size, chunks = tracker.lookup.tail_tokens if tracker.lookup else 0, end // self._chunk_tokens
        if not size or end % self._chunk_tokens < size or chunks >= CHAIN_CHUNKS_MAX:
            return []
        saves, first = [], chunks * self._chunk_tokens // size
        for kind, (cache, *_) in self._savers.items():
            # Where chunked attention restarts, a hit needs no block. But a decode engine waits for the last block.
            own = range(
                max(first, min(cache.window.needed_chunks(end // size, size).start, end // size - 1)), end // size
            )
            if (blocks := self._chunk_block_ids(cache, own, block_ids, size)) is not None:
                saves.append(
                    _ActiveSave(tracker, kind, range(own.start - first, own.stop - first), blocks, is_tail=True)
                )
            elif cache.window.needed_tokens(own.stop * size):
                return []
        return saves

    def _start_tail(self, job_id: int, save: _ActiveSave, end: int) -> None:
        tracker, chunks = save.tracker, end // self._chunk_tokens
        assert tracker.lookup is not None
        self._extend_keys(tracker, chunks)
        tokens = tracker.request.all_token_ids[chunks * self._chunk_tokens : end + self._lookahead_tokens]
        size = tracker.lookup.tail_tokens
        tails = {
            cache.rank: tail_of(_slice(tracker, cache), cache, tokens, tracker.media, chunks=chunks, tail_tokens=size)
            for cache in self._savers[save.kind]
        }
        tracker.tail_keys += [list(tail.keys) for tail in tails.values()]
        self._start(job_id, save, tails)

    def _start(self, job_id: int, save: _ActiveSave, tails: dict[int, HeadSlice] | None = None) -> None:
        """Queue a save for the workers. It is marked active last, since after an exception it would never finish."""
        tracker, savers = save.tracker, self._savers[save.kind]
        slices = {
            rank: one.piece(save.chunks.start, save.chunks.stop)
            for rank, one in (tails or {cache.rank: _slice(tracker, cache) for cache in savers}).items()
        }
        keys = slices[savers[0].rank].keys
        others = [other.keys for other in self._active.values() if keys[0] in other.keys and not other.is_cancelled]
        if not (tracker.is_kept or tracker.label) and any(keys[-1] in other for other in others):
            return  # another request saves the same chunks
        save.keys = keys
        first, *more = self.savers
        chain = _slice(tracker, first).keys
        start = len(chain) if save.is_tail else save.chunks.start
        before = chain[max(start - BESIDE_CHUNKS, 0) : start]
        beside = [*before, *(map(bytes, keys) if save.is_tail else chain[start : save.chunks.stop])] if more else []

        tokens, position = len(keys) * self._chunk_tokens, start * self._chunk_tokens
        deadline_s = 0.0 if tracker.is_kept else self._rate.deadline_s(tokens, position)
        rate = self._rate.break_even_at(position if save.is_tail else position + tokens / 2)
        ttl_s = _tail_ttl_s(tracker) if save.is_tail else None
        job = SaveJob(job_id, save.kind, slices, save.block_ids, deadline_s, rate, ttl_s, tracker.label, beside)

        self._watch(job_id, save.block_ids)
        self._active[job_id], self._new[job_id] = save, job
        self._counts["computed_chunks"] += len(keys) * len(savers)

    def _watch(self, job_id: int, block_ids: BlockIds) -> None:
        blocks = [block for row in block_ids for block in row]
        self._pool.watch(blocks, self._reused)
        for block in blocks:
            others = [other for other in self._readers.get(block, ()) if other in self._active and other != job_id]
            self._readers[block] = [*others, job_id]

    def _chunk_block_ids(
        self, cache: WorkerCacheSpec, chunks: range, block_ids: BlockIds, tail_tokens: int = 0
    ) -> BlockIds | None:
        """The blocks of these chunks, whole or short; None if the request does not have all of them any more."""
        indexes = cache.block_indexes(chunks, tail_tokens or self._chunk_tokens)
        if any(len(block_ids[group]) <= indexes[-1] for group in cache.groups):
            return None
        found = [[block_ids[group][index] for index in indexes] for group in cache.groups]
        return None if any(NULL_BLOCK_ID in row for row in found) else found

    def _extend_keys(self, tracker: RequestTracker, chunks: int) -> None:
        """Compute the keys of the first `chunks` chunks for each cache that is saved, as far as they are missing."""
        lookup = tracker.lookup
        assert lookup is not None
        for cache_id in [cache.id for savers in self._savers.values() for cache in savers]:
            space = lookup.by_cache[cache_id]
            if (keys := tracker.keys.get(cache_id)) is None:
                keys = tracker.keys[cache_id] = list(lookup.chains[space.digest])
            first, last = len(keys) * self._chunk_tokens, chunks * self._chunk_tokens
            if last > first:
                tokens = tracker.request.all_token_ids[first : last + self._lookahead_tokens]
                parent = keys[-1] if keys else ROOT_KEY
                keys += map(bytes, chain_of(space, tokens, tracker.media, parent=parent, first=first))


def _slice(tracker: RequestTracker, cache: WorkerCacheSpec) -> HeadSlice:
    """All heads of a worker, and the keys that are known of a request's chunks there."""
    assert tracker.lookup is not None
    return HeadSlice(tracker.lookup.by_cache[cache.id], tracker.keys[cache.id], None, (0, cache.heads))


def _tail_ttl_s(tracker: RequestTracker) -> float:
    hint = hint_of(tracker.request)
    return max(TAIL_TTL_S, (hint and hint.keep_s) or 0.0)


def _held_chunks(tracker: RequestTracker) -> int:
    """How many leading chunks of a request the mesh already has. A stale lookup, from before the request waited, counts
    as 0: the mesh may have evicted the chunks, and the workers look them up again."""
    lookup = tracker.lookup
    if lookup is None or tracker.bypass or tracker.considered_at - lookup.asked_at > lookup.fresh_s(LOOKUP_FRESH_S):
        return 0
    return lookup.local_chunks if tracker.is_kept else lookup.loadable_chunks


def _savers(caches: Iterable[WorkerCacheSpec]) -> dict[int, list[WorkerCacheSpec]]:
    """The caches that are saved, by form of layers. Of workers with the same heads of the same layers, only the first
    one saves."""
    first: dict[tuple[int, tuple[int, int], tuple[int, int]], WorkerCacheSpec] = {}
    for cache in sorted(caches, key=lambda cache: cache.id):
        first.setdefault((cache.kind, cache.shard, cache.stage), cache)
    return {kind: [cache for cache in first.values() if cache.kind == kind] for kind, *_ in first}
