"""What more cache would have given a running cluster.

An evicted chunk would have hit in a cache that also had room for all that the cluster has evicted since. Those bytes
are the miss's *distance*. Agents count the tokens lost to eviction by their distance, and the forecast sums those
within the size of the cluster's memory.

It errs low: a chunk that is lost, prefilled again and lost again counts twice, distances are rounded up, and misses of
unknown distance count as too far. Disks add nothing to the size, since they may hold copies of memory, or not take a
chunk at all. Pure functions.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from kvmesh.protocol.responses.agent_stats import RecentTokens
from kvmesh.protocol.responses.top import Forecast
from kvmesh.wording import size_text

BOUNDS_PER_DOUBLING: Final = 8
"""With powers of two alone, a cluster just below one of them would get the forecast for half of its size."""
DISTANCE_BYTES_MIN: Final = 1 << 20
SAVED_TOKENS_MIN: Final = 100_000
"""With fewer tokens, or less than a point of the hit rate, there is no forecast."""


def distance_bound(distance_bytes: float) -> int:
    """The upper bound of the bucket that a distance falls into."""
    steps = math.ceil(math.log2(max(distance_bytes, DISTANCE_BYTES_MIN)) * BOUNDS_PER_DOUBLING)
    return math.ceil(2 ** (steps / BOUNDS_PER_DOUBLING))


def forecast(agents: Collection[RecentTokens], memory_bytes: int, *, has_disks: bool) -> Forecast | None:
    """The forecast for twice the cache. The counts come from peers, so they may be missing or malformed."""
    all_tokens = sum(sum(recent["tokens"].values()) for recent in agents)
    evicted_tokens = sum(recent["tokens"].get("evicted", 0) for recent in agents)
    by_distance = (row for recent in agents for row in recent.get("evicted_by_distance", {}).items())
    within = (tokens for bound, tokens in by_distance if _is_within(bound, memory_bytes))

    saved_tokens = min(sum(within), evicted_tokens)
    if not SAVED_TOKENS_MIN <= saved_tokens <= all_tokens <= 100 * saved_tokens:
        return None

    saved_points = 100 * saved_tokens // all_tokens
    lost_points = int(100 * evicted_tokens / all_tokens + 0.5)  # as the line of savings rounds
    more = "twice the memory and disks" if has_disks else f"twice the memory ({size_text(memory_bytes)} more)"
    lost = f"{lost_points} point{'' if lost_points == 1 else 's'} lost to eviction"
    summary = f"{more} would have saved at least {saved_points} of the {lost}"
    return {"more_bytes": memory_bytes, "saved_tokens": saved_tokens, "summary": summary}


def _is_within(bound: str, memory_bytes: int) -> bool:
    try:
        return int(bound) <= memory_bytes
    except ValueError:
        return False
