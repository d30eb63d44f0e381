"""Decides where sliding windows and recurrent states are saved: at *checkpoints*.

A prefix hit needs every full-attention chunk, but the sliding window or recurrent state only at the hit's end. Windows
and states are often much larger: 23 MB for DeepSeek V4, against 1.4 MB of full attention per chunk. So they are saved
only where a hit is likely to end:

| checkpoint | for |
|---|---|
| the end of the prompt | a repeat, a decode engine, and a next turn whose template drops the thinking |
| the end of the response | the next turn |
| a *junction*: the end of a hit in full attention that has no checkpoint | the next use of a shared prefix |
| each multiple of an interval | the first branch off a long prompt, and a preempted request |

A later turn *supersedes* the checkpoints at the ends of earlier prompts and responses. It does not report them as
used, so they age out of the agent's memory.

vLLM's own prefix cache keeps its usual windows and states. A window exists for every position. A state exists only
where a step ends, so vLLM is told where to end one. Positions are in chunks, unless a name says tokens.

Runs in the scheduler's thread.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker
from kvmesh.keys.request_chain import GENERATION_PROMPT_TOKENS, RequestChain

INTERVAL_SHARE: Final = 1 / 3
"""Periodic checkpoints are spaced so that they add this fraction to the bytes stored for full attention."""
SHARED_PREFIXES_MAX: Final = 2
"""A request keeps the checkpoints of this many shared prefixes recent, such as a system prompt and a document. A client
that rewrites its last message makes a junction with every turn."""
PREFIXES_REMEMBERED_MAX: Final = 4096


def interval_of(savers: Sequence[WorkerCacheSpec], chunk_tokens: int, step_tokens: int) -> int:
    """The distance between periodic checkpoints, in chunks. For recurrent states it is at least one step's token
    budget, since every state checkpoint cuts a prefill step short."""
    full_bytes = checkpoint_bytes = 0
    for cache in savers:
        blocks = len(cache.block_indexes(range(1), chunk_tokens))
        chunk_bytes = cache.heads * cache.layers * cache.head_bytes * blocks
        if cache.reach is None:
            full_bytes += chunk_bytes
        else:
            checkpoint_bytes += chunk_bytes * math.ceil(cache.reach / chunk_tokens)

    # Without full attention, routers and lookups match prefixes on sliding-window chunks, so every one must be saved.
    interval = math.ceil(checkpoint_bytes / full_bytes / INTERVAL_SHARE) if full_bytes else 1
    if any(cache.is_state for cache in savers):
        interval = max(interval, step_tokens // chunk_tokens)
    return max(interval, 1)


def chunks_of(cache: WorkerCacheSpec, checkpoint: int, chunk_tokens: int) -> range:
    """The indexes of the chunks to save for a checkpoint. The chunk just before it is always included, even where
    chunked attention restarts and a hit needs none, because a decode engine waits for that chunk in a handover."""
    needed = cache.window.needed_chunks(checkpoint, chunk_tokens)
    return range(max(min(needed.start, checkpoint - 1), 0), checkpoint)


class Checkpoints:
    """The checkpoints of one engine's requests. `savers`: one cache for each of its namespaces."""

    def __init__(
        self,
        savers: Sequence[WorkerCacheSpec],
        *,
        saves: bool,
        chunk_tokens: int,
        hash_tokens: int,
        step_tokens: int,
        lookahead_tokens: int,
        interval_tokens: int | None,
    ) -> None:
        """Choose the checkpoint interval.

        `hash_tokens`: the tokens of one of vLLM's block hashes. It keeps a prompt's last state at a multiple of them.
        `step_tokens`: the maximum number of tokens per engine step.
        `interval_tokens`: the user's `checkpoint_tokens` setting. None derives the interval from the model's sizes.
        """
        self._chunk_tokens = chunk_tokens
        self._step_tokens = step_tokens
        self._computed_again = max(lookahead_tokens, 1)
        """The number of trailing prompt tokens that are always recomputed, even on a full cache hit."""
        self._vllm_stops_at_prompt_end = hash_tokens == chunk_tokens and not lookahead_tokens
        """Whether vLLM already ends a step after the prompt's last whole chunk, without being told to. With a draft
        model it stops one block earlier."""
        self._has_full_attention = any(cache.reach is None for cache in savers)

        self._shared: BoundedDict[bytes, None] = BoundedDict(PREFIXES_REMEMBERED_MAX)
        """The last keys of the prefixes that different prompts have continued."""
        self._continuations: BoundedDict[bytes, bytes] = BoundedDict(PREFIXES_REMEMBERED_MAX)
        """By the last key of a recent hit: the next key of its prompt."""

        self.has_states = saves and any(cache.is_state for cache in savers)
        """Whether vLLM must keep recurrent states for the connector to save."""
        if interval_tokens is None:
            self.interval = interval_of(savers, chunk_tokens, step_tokens)
        else:
            self.interval = max(interval_tokens // chunk_tokens, 1)

    def fixed(self, tracker: RequestTracker) -> set[int]:
        """The non-periodic checkpoints: near the prompt's end, and where it branches off cached prefixes."""
        prompt_tokens = tracker.request.num_prompt_tokens
        margins = (0, self._computed_again, GENERATION_PROMPT_TOKENS)
        return {(prompt_tokens - margin) // self._chunk_tokens for margin in margins} | tracker.junctions

    def wanted_chunks(self, tracker: RequestTracker, cache: WorkerCacheSpec, chunks: range) -> set[int]:
        """Which of `chunks` some checkpoint needs, other than the checkpoint at the end of the response."""
        if not self._has_full_attention:
            return set(chunks)

        reach_chunks = math.ceil((cache.reach or 0) / self._chunk_tokens)
        first_multiple = (chunks.start // self.interval + 1) * self.interval
        multiples = range(first_multiple, chunks.stop + reach_chunks + 1, self.interval)
        return {
            index
            for checkpoint in {*self.fixed(tracker), *multiples}
            for index in chunks_of(cache, checkpoint, self._chunk_tokens)
            if index in chunks
        }

    def live(self, tracker: RequestTracker) -> set[int]:
        """The checkpoints of a running request that are not superseded, apart from the periodic ones."""
        response_end = (tracker.request.num_tokens - self._computed_again) // self._chunk_tokens
        live = {*self.fixed(tracker), tracker.cached_tokens // self._chunk_tokens, response_end}
        if self._shared:
            shared = [end for end, key in enumerate(_first_chain(tracker), 1) if key in self._shared]
            live.update(shared[:SHARED_PREFIXES_MAX])
        return live

    def chain(self, cache: WorkerCacheSpec, keys: Sequence[bytes], live: Iterable[int]) -> RequestChain:
        """A request's keys in one cache, of which it needs the `live` and periodic checkpoints. For any thread."""
        if cache.reach is None or not self._has_full_attention:
            return RequestChain(keys)

        # The window of a periodic checkpoint may begin several turns before that checkpoint.
        reach_chunks = math.ceil(cache.reach / self._chunk_tokens)
        ends = {*live, len(keys), *range(self.interval, len(keys) + reach_chunks, self.interval)}
        indexes = {index for end in ends for index in chunks_of(cache, end, self._chunk_tokens) if index < len(keys)}
        return RequestChain(keys, sorted(indexes))

    def begin(self, tracker: RequestTracker, hit_tokens: int, *, is_loaded: bool) -> None:
        """Record where a request branches off cached prefixes (its junctions), and tell vLLM the first position at
        which to keep a window or state. Called just before vLLM schedules the request with a hit of `hit_tokens`."""
        request = tracker.request
        lookup = tracker.lookup
        tracker.vllm_junction_tokens = internals.retained_position(request)
        tracker.junctions = {tracker.vllm_junction_tokens // self._chunk_tokens}

        loadable = 0
        if lookup is not None and lookup.done.is_set():
            loadable = lookup.loadable_chunks
            if lookup.attention_chunks > loadable:
                tracker.junctions.add(lookup.attention_chunks)
            self._note_shared(tracker, hit_tokens // self._chunk_tokens)
        if not is_loaded and (tracker.is_kept or hit_tokens // self._chunk_tokens > loadable):
            tracker.junctions.add(hit_tokens // self._chunk_tokens)  # only vLLM's own cache has this hit

        if self.has_states:
            stop = self._next_stop(tracker, hit_tokens)
            is_stop_needed = hit_tokens < stop < hit_tokens + self._step_tokens  # `advance` sets later stops
        else:
            stop = tracker.vllm_junction_tokens
            is_stop_needed = stop > hit_tokens

        if is_loaded and not is_stop_needed:
            stop = hit_tokens  # vLLM then caches what is loaded, for the requests that wait for the same prefix
        internals.retain_position(request, stop)

    def advance(self, tracker: RequestTracker, computed_tokens: int) -> None:
        """Tell vLLM where to keep the next recurrent state, once a step has been scheduled up to `computed_tokens`."""
        if self.has_states:
            internals.retain_position(tracker.request, self._next_stop(tracker, computed_tokens))

    def end(self, tracker: RequestTracker) -> None:
        """Give a finished request vLLM's own junction back. vLLM evicts the states of a conversation's earlier turns
        first, unless it takes them for junctions."""
        if self.has_states:
            internals.retain_position(tracker.request, tracker.vllm_junction_tokens)

    def advances_at(self, computed_tokens: int) -> float:
        """The computed-token count at which `advance` must next be called for a decoding request."""
        if not self.has_states:
            return math.inf
        return self._decode_stop(computed_tokens) + self._chunk_tokens // 2

    def _note_shared(self, tracker: RequestTracker, hit_chunks: int) -> None:
        """Remember a request's junctions, and the end of its hit if another prompt has continued that differently."""
        keys = _first_chain(tracker)
        for junction in tracker.junctions:
            if hit_chunks < junction <= len(keys):  # vLLM also takes the end of the last response for a junction
                self._shared.put(keys[junction - 1], None)

        if 0 < hit_chunks < len(keys):
            last, following = keys[hit_chunks - 1 : hit_chunks + 1]
            if self._continuations.get(last, following) != following:
                self._shared.put(last, None)
            self._continuations.put(last, following)

    def _next_stop(self, tracker: RequestTracker, computed_tokens: int) -> int:
        """The next position at which vLLM has to keep a state, in tokens; 0 if there is none in this prefill."""
        request = tracker.request
        size = self._chunk_tokens
        if computed_tokens >= request.num_tokens - 1:
            return self._decode_stop(computed_tokens)

        next_multiple = (computed_tokens // size // self.interval + 1) * self.interval
        stops = {checkpoint * size for checkpoint in (*self.fixed(tracker), next_multiple)}
        stops.add(tracker.vllm_junction_tokens)
        if self._vllm_stops_at_prompt_end:
            stops.discard((request.num_prompt_tokens - self._computed_again) // size * size)

        # vLLM 0.36 stalls on a stop that leaves a draft model fewer tokens than it reads ahead.
        last = request.num_tokens - self._computed_again
        return min((stop for stop in stops if computed_tokens < stop <= last), default=0)

    def _decode_stop(self, computed_tokens: int) -> int:
        """The chunk boundary, in tokens, at which vLLM should keep a state during decode. With speculative decoding or
        async scheduling, vLLM caches a state a few steps after scheduling it. So the result moves on to the next
        boundary only half a chunk after the current one."""
        size = self._chunk_tokens
        return (computed_tokens + size - size // 2) // size * size


def _first_chain(tracker: RequestTracker) -> Sequence[bytes]:
    """A prompt's keys in the engine's first cache; none while they are unknown."""
    lookup = tracker.lookup
    if lookup is None or not lookup.by_cache:
        return ()
    return lookup.chains[next(iter(lookup.by_cache.values())).digest]
