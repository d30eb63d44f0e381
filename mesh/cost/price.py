"""The cost model: whether fetching chunks is faster than prefilling their tokens.

    fetch    = round trip + bytes / rate
    prefill  = tokens / tokens a second

`saved_s` compares the two, for engines, routers, `replay`, `doctor` and `bench crossover` alike.

Both grow with the length of the prefix; only the fetch has a fixed cost. So either every prefix beyond some length is
worth fetching (`crossover_tokens`), or none is. Chunks that would arrive after the deadline do not count.

Later tokens of a long prompt take longer to prefill (`PrefillCost`). The engines' connectors, the router and `kvmesh
replay` use that model for whole prompts. An agent estimates one get, at the throughput that its caller gives.

Missing data never prevents a fetch. An unknown rate counts as fast, and an unknown round trip as zero. If the
engine's prefill rate is unknown, the fetch is not compared with a prefill. Pure functions: no clock, no state.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from kvmesh.keys.namespace_set import AttentionWindow

DEADLINE_OPTIMISM: Final = 2.0
"""Deadline checks assume that a holder may be this many times faster than measured. They err on the side of trying,
because a chunk that is never requested is a certain miss."""
PRICE_SHARE: Final = 0.8
"""Fetch only if the estimated fetch time is below this fraction of the prefill time. Measured bandwidth varies by 20 %
from read to read, while prefill time is stable: a fetch with a smaller margin turns out slower half of the time."""
WAITING_WEIGHT_MAX: Final = 4


class Stretch(NamedTuple):
    """A segment of a chain: consecutive chunks that are all held by the same set of nodes."""

    chunks: int
    bytes_per_s: float | None
    """The combined bandwidth of the segment's holders; None if it has not been measured."""


class PrefillCost(NamedTuple):
    """An engine's prefill time model. The token at position p takes ``(1 + slowdown * p) / tokens_per_s``."""

    tokens_per_s: float
    """The throughput at the start of a prompt."""
    slowdown: float = 0.0

    @classmethod
    def measured_at(cls, position: float, tokens_per_s: float, slowdown: float) -> PrefillCost:
        """Build the model from a prefill throughput that was measured at token `position`."""
        return cls(tokens_per_s * (1 + slowdown * position), slowdown)

    def factor(self, position: float) -> float:
        """The prefill time of a token at `position`, relative to a token at the start of the prompt."""
        return 1 + self.slowdown * position

    def tokens_per_s_at(self, position: float) -> float:
        """The throughput at `position`. That is also the mean over any range of which `position` is the middle."""
        return self.tokens_per_s / self.factor(position)

    def seconds(self, first: float, end: float) -> float:
        """How long it takes to prefill the tokens from position `first` up to `end`."""
        return prefill_work(first, end, self.slowdown) / self.tokens_per_s


def fetch_s(size_bytes: float, bytes_per_s: float | None, rtt_s: float) -> float:
    """How long it takes to read `size_bytes`. If the rate is None, this is the round trip alone."""
    if bytes_per_s is None:
        return rtt_s
    return rtt_s + size_bytes / bytes_per_s


def prefill_s(tokens: float, tokens_per_s: float) -> float:
    """How long it takes to prefill `tokens`."""
    return tokens / tokens_per_s


def prefill_work(first: float, end: float, slowdown: float) -> float:
    """The prefill work for token positions `first` to `end`, in units of one token at the start of a prompt."""
    return (end - first) * (1 + slowdown * (first + end) / 2)


def load_weight(waiting_requests: int) -> int:
    """How many times its prefill time a load may take. A prefill would delay every waiting request, whereas a load
    lets the engine prefill them meanwhile."""
    return min(max(waiting_requests, 1), WAITING_WEIGHT_MAX)


def saved_s(computing_s: float, loading_s: float, *, waiting_requests: int) -> float:
    """What a load gains over the prefill of the same tokens. An engine loads only if this is positive.

    `waiting_requests`: those in the engine's queue. With 0, the load must be faster for its own request.
    """
    return PRICE_SHARE * load_weight(waiting_requests) * computing_s - loading_s


def crossover_tokens(
    kv_bytes_per_token: float, bytes_per_s: float, rtt_s: float, prefill_tokens_per_s: float, chunk_tokens: int
) -> int | None:
    """The shortest prefix, in whole chunks, that an idle engine fetches; None if there is none."""
    chunk_s = fetch_s(chunk_tokens * kv_bytes_per_token, bytes_per_s, 0.0)
    won_s = saved_s(prefill_s(chunk_tokens, prefill_tokens_per_s), chunk_s, waiting_requests=0)
    if won_s <= 0:
        return None
    return chunk_tokens * (int(rtt_s / won_s) + 1)


def chunks_worth_fetching(
    stretches: Iterable[Stretch],
    *,
    chunk_bytes: int,
    chunk_tokens: int,
    rtt_s: float,
    prefill_tokens_per_s: float | None,
    left_s: float,
) -> int:
    """The length of the prefix whose fetch saves the most time, in chunks. 0: a prefill is faster.

    Without a prefill rate, the result is the number of chunks that can arrive within `left_s`, at `DEADLINE_OPTIMISM`
    times the rate.
    """
    best = count = 0
    best_saved_s = 0.0
    taken_s = rtt_s

    for stretch in stretches:
        chunk_s = fetch_s(chunk_bytes, stretch.bytes_per_s, 0.0)
        fits = stretch.chunks
        if chunk_s > 0:
            fits = min(fits, max(0, int((left_s - taken_s) * DEADLINE_OPTIMISM / chunk_s)))
        elif taken_s >= left_s:
            fits = 0
        count += fits
        taken_s += fits * chunk_s

        # All chunks of a segment save the same time, so the best prefix always ends at a segment boundary.
        gain_s = float(count)
        if prefill_tokens_per_s is not None:
            gain_s = saved_s(prefill_s(count * chunk_tokens, prefill_tokens_per_s), taken_s, waiting_requests=0)
        if gain_s > best_saved_s:
            best = count
            best_saved_s = gain_s
        if fits < stretch.chunks:
            break
    return best


def prefix_costs_s(
    times: Sequence[tuple[AttentionWindow, Sequence[float]]], chunks: int, chunk_tokens: int, first: int = 0
) -> list[float]:
    """For each prefix length, from one chunk on: the time to fetch what it needs in all namespaces of a set.

    The workers fetch concurrently, and mostly over one link, so their times add up. `times`: each namespace's fetch
    time per chunk, from chunk `first` on.
    """
    costs_s = [0.0] * chunks
    for window, fetch_s in times:
        if window.reach is None:
            space_costs_s = list(itertools.accumulate(fetch_s[:chunks]))
        else:
            starts = (window.needed_chunks(first + end, chunk_tokens).start - first for end in range(1, chunks + 1))
            space_costs_s = [sum(fetch_s[max(start, 0) : end]) for end, start in enumerate(starts, 1)]
        costs_s = [before + more for before, more in zip(costs_s, space_costs_s, strict=True)]
    return costs_s


def chunks_worth_loading(
    costs_s: Sequence[float],
    chunk_tokens: int,
    prefill: PrefillCost | None,
    deadline_s: float,
    first_token: int = 0,
    *,
    waiting_requests: int = 0,
) -> int:
    """`chunks_worth_fetching` for a prefix that needs chunks of several namespaces.

    ``costs_s[n - 1]``: how long it takes to fetch everything that a prefix of n chunks needs; infinite if some of it is
    missing. `first_token`: the position at which the chunks begin.
    """
    best = 0
    best_saved_s = 0.0
    for count, cost_s in enumerate(costs_s, 1):
        gain_s = float(count)
        if prefill is not None:
            computing_s = prefill.seconds(first_token, first_token + count * chunk_tokens)
            gain_s = saved_s(computing_s, cost_s, waiting_requests=waiting_requests)
        if gain_s > best_saved_s and cost_s <= DEADLINE_OPTIMISM * deadline_s:
            best = count
            best_saved_s = gain_s
    return best
