"""One lookup of a prompt: its input and its result. A thread of `lookups` fills it in, and the scheduler reads it."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import CacheId, HeadSlice, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.handover.wait import HandoverWait
from kvmesh.engines.vllm.scheduler.lookup.chains import Media, tail_of
from kvmesh.engines.vllm.scheduler.lookup.key_cache import Segment
from kvmesh.keys.namespace import Namespace

FRESH_S_PER_KEY: Final = 250e-6
"""How long a lookup result stays fresh, in seconds per chunk key. Refreshing at this rate uses about 1 % of a core."""

type FindSpaces = Callable[[], dict[CacheId, Namespace]]
"""Finds the namespaces of the workers' caches for a request. May be slow, and raise `KVMeshError` or `OSError`."""


class PrefixHit(NamedTuple):
    """The whole chunks that engines of one tensor-parallel size have stored. See `PrefixLookup` for the fields."""

    loadable_chunks: int
    local_chunks: int
    memory_chunks: int
    writer_tp_size: int | None
    reason: str


@dataclass(eq=False)
class PrefixLookup:
    """One lookup at the agent, and its result: which chunks of a prompt can be loaded."""

    tokens: Sequence[int]
    """The tokens that may be loaded. The model must compute at least the last one of the prompt."""
    media: Media
    spaces: FindSpaces
    rate: PrefillRate
    hit_tokens_max: int | None
    """The longest hit that vLLM accepts; None for any. With 0, only the keys are needed."""
    asked_at: float
    prefetches: bool = False
    """Whether the agent should also prefetch the loadable chunks."""
    wait: HandoverWait | None = None
    """Set if another engine prefills the prompt: the lookup completes only after this wait."""
    tail_tokens: int = 0
    """The length in tokens of the short chunks after the last whole chunk (see `chains`). 0 skips looking them up."""
    on_keys: Callable[[PrefixLookup], None] | None = None
    """Called once, when `by_cache` and its `chains` are known."""
    used_at: float = -math.inf
    """The `asked_at` of the request's last lookup that has counted as a use of its hit."""
    done: threading.Event = field(default_factory=threading.Event)
    # The result, complete once `done` is set:
    by_cache: dict[CacheId, Namespace] = field(default_factory=dict)
    """The namespace of each worker's cache."""
    chains: dict[bytes, list[bytes]] = field(default_factory=dict)
    """The keys of whole chunks, by the digest of their namespace."""
    segments: Sequence[Segment] | None = None
    """The prompt split into segments for `KeyCache`. One split serves all namespaces, as they share a chunk size."""
    has_reply: bool = False
    """Whether the agent has replied. Otherwise nothing is known about what the mesh has."""
    loadable_chunks: int = 0
    """How many leading chunks can be loaded for every worker."""
    local_chunks: int = 0
    """How many of the loadable chunks this node holds."""
    memory_chunks: int = 0
    """How many of those need no disk read."""
    attention_chunks: int = 0
    """The hit length, in chunks, for the full-attention layers alone. For a hybrid model it can exceed
    `loadable_chunks`, if the sliding window or recurrent state at that position is not cached."""
    tail_chunks: int = 0
    """How many short chunks can be loaded after the loadable chunks."""
    is_tail_local: bool = False
    writer_tp_size: int | None = None
    """The tensor-parallel size of the engine that stored the chunks; None: our own."""
    reason: str = ""
    """The miss reason for the chunks after the hit. Empty if the agent already knows it, from its own lookup of the
    first shard and kind of layers."""

    @property
    def wants_load(self) -> bool:
        """Whether the agent is asked for a hit."""
        return self.hit_tokens_max != 0

    def usable(self, keys: Sequence[bytes], chunk_tokens: int, first_token: int = 0) -> Sequence[bytes]:
        """Those `keys` that a hit may include. Their chunks begin at `first_token` of the prompt."""
        if self.hit_tokens_max is None:
            return keys
        return keys[: (self.hit_tokens_max - first_token) // chunk_tokens]

    def fresh_s(self, least_s: float) -> float:
        """How many seconds the result stays fresh, at least `least_s`. Call this only when the lookup is done."""
        return max(least_s, FRESH_S_PER_KEY * sum(map(len, [*self.chains.values()])))

    def set_hit(self, hit: PrefixHit) -> None:
        """Record the whole chunks that were found for one tensor-parallel size."""
        self.loadable_chunks, self.local_chunks, self.memory_chunks, self.writer_tp_size, self.reason = hit
        self.has_reply = True

    def again(self, now: float, *, prefetches: bool) -> PrefixLookup:
        """A repeat of this lookup, which reuses its namespaces and chunk keys."""
        return PrefixLookup(
            tokens=self.tokens,
            media=self.media,
            spaces=self.spaces,
            rate=self.rate,
            hit_tokens_max=self.hit_tokens_max,
            asked_at=now,
            prefetches=prefetches,
            tail_tokens=self.tail_tokens,
            used_at=self.used_at,
            by_cache=self.by_cache,
            chains=dict(self.chains),
            segments=self.segments,
            writer_tp_size=self.writer_tp_size,
        )


def tail_slice(lookup: PrefixLookup, cache: WorkerCacheSpec, whole: HeadSlice, chunks: int) -> HeadSlice:
    """The tail of a lookup's tokens after the first `chunks` chunks of `whole`."""
    space = whole.space
    tokens = lookup.tokens[chunks * space.chunk_tokens : (chunks + 1) * space.chunk_tokens + space.lookahead_tokens]
    return tail_of(whole, cache, tokens, lookup.media, chunks=chunks, tail_tokens=lookup.tail_tokens)
