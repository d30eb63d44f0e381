"""What more cache would have given a running cluster.

An evicted chunk would have hit in a cache that also had room for all that the cluster has evicted since. Those bytes
are the miss's *distance*. Agents count the tokens lost to eviction by their distance, and the forecast sums those
within the size of the cluster's memory.

It errs low: a chunk that is lost, prefilled again and lost again counts twice, distances are rounded up, and misses of
unknown distance count as too far. Disks add nothing to the size, since they may hold copies of memory, or not take a
chunk at all.

That twice the memory would not have helped needs evidence too: nearly all misses must be known to be farther. Counting
twice cannot cause that, since a chunk is lost twice within that distance only after a near miss. Pure functions.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from typing import Final

from kvmesh.base.wording import counted, size_text
from kvmesh.protocol.responses.agent_stats import RecentTokens
from kvmesh.protocol.responses.top import Forecast

BOUNDS_PER_DOUBLING: Final = 8
"""With powers of two alone, a cluster just below one of them would get the forecast for half of its size."""
DISTANCE_BYTES_MIN: Final = 1 << 20
BOUND_DIGITS_MAX: Final = 20
SAVED_TOKENS_MIN: Final = 100_000
"""With fewer tokens, or less than a point of the hit rate, there is no forecast."""
FAR_SHARE_MIN: Final = 0.9
"""Twice the memory is said not to help if this share of the evicted tokens is too far, and the rest under a point."""


def distance_bound(distance_bytes: float) -> int:
    """The upper bound of the bucket that a distance falls into."""
    steps = math.ceil(math.log2(max(distance_bytes, DISTANCE_BYTES_MIN)) * BOUNDS_PER_DOUBLING)
    return math.ceil(2 ** (steps / BOUNDS_PER_DOUBLING))


def forecast(agents: Collection[RecentTokens], memory_bytes: int, *, has_disks: bool) -> Forecast | None:
    """The forecast for twice the cache. The counts come from peers, so they may be missing or malformed."""
    all_tokens = sum(sum(recent["tokens"].values()) for recent in agents)
    evicted_tokens = sum(recent["tokens"].get("evicted", 0) for recent in agents)
    if not _is_enough(evicted_tokens, all_tokens):
        return None

    by_distance = _by_distance(agents)
    lost_points = int(100 * evicted_tokens / all_tokens + 0.5)  # as the line of savings rounds
    lost = f"the {counted(lost_points, 'point')} lost to eviction"
    twice = f"twice the memory ({size_text(memory_bytes)} more)"

    saved_tokens = min(sum(tokens for bound, tokens in by_distance.items() if bound <= memory_bytes), evicted_tokens)
    if _is_enough(saved_tokens, all_tokens):
        more = "twice the memory and disks" if has_disks else twice
        summary = f"{more} would have saved at least {100 * saved_tokens // all_tokens} of {lost}"
        return {"more_bytes": memory_bytes, "saved_tokens": saved_tokens, "summary": summary}

    far_tokens = sum(tokens for bound, tokens in by_distance.items() if bound > distance_bound(memory_bytes))
    if far_tokens < FAR_SHARE_MIN * evicted_tokens or 100 * (evicted_tokens - far_tokens) >= all_tokens:
        return None

    needed = size_text(_distance_of(evicted_tokens / 2, by_distance))
    summary = f"{twice} would not have helped; {needed} more would have saved at least half of {lost}"
    return {"more_bytes": memory_bytes, "saved_tokens": 0, "summary": summary}


def _is_enough(tokens: int, all_tokens: int) -> bool:
    return SAVED_TOKENS_MIN <= tokens <= all_tokens <= 100 * tokens


def _by_distance(agents: Collection[RecentTokens]) -> Counter[int]:
    by_distance: Counter[int] = Counter()
    for recent in agents:
        for bound, tokens in recent.get("evicted_by_distance", {}).items():
            if bound.isdecimal() and len(bound) <= BOUND_DIGITS_MAX:
                by_distance[int(bound)] += tokens
    return by_distance


def _distance_of(tokens: float, by_distance: Counter[int]) -> int:
    """The least distance within which so many tokens were lost."""
    for bound in sorted(by_distance):
        tokens -= by_distance[bound]
        if tokens <= 0:
            return bound
    return max(by_distance)
