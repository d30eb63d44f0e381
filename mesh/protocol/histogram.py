"""Histograms of durations, as reported in an agent's stats and exported by `kvmesh.node.web.metrics`. No I/O."""

from __future__ import annotations

import bisect
from collections import deque
from collections.abc import Sequence
from typing import Final

from kvmesh.protocol.responses.agent_stats import Durations, RecentDurations

PERIOD_S: Final = 3600
STEP_S: Final = 60


class Histogram:
    """Counts durations in buckets. `bounds_s`: their upper bounds, in rising order."""

    def __init__(self, bounds_s: tuple[float, ...]) -> None:
        self._bounds_s = bounds_s
        self._counts = [0] * (len(bounds_s) + 1)
        self._sum_s = 0.0

    def add(self, seconds: float) -> None:
        """Count one duration."""
        self._counts[bisect.bisect_left(self._bounds_s, seconds)] += 1
        self._sum_s += seconds

    def document(self) -> Durations:
        """The histogram as a stats entry. `counts` has one more bucket than `bounds_s`, and is not cumulative."""
        return {"bounds_s": self._bounds_s, "counts": [*self._counts], "sum_s": self._sum_s}


class RecentHistogram:
    """As `Histogram`, for the last `PERIOD_S` in steps of `STEP_S`."""

    def __init__(self, bounds_s: tuple[float, ...], now: float) -> None:
        self._bounds_s = bounds_s
        self._began_at = now
        self._steps: deque[tuple[float, Histogram]] = deque()

    def add(self, seconds: float, now: float) -> None:
        """Count one duration."""
        if not self._steps or now >= self._steps[-1][0] + STEP_S:
            self._steps.append((now, Histogram(self._bounds_s)))
            while now - self._steps[0][0] > PERIOD_S:
                self._steps.popleft()
        self._steps[-1][1].add(seconds)

    def document(self, now: float) -> RecentDurations:
        """The counts, and the time that they cover."""
        steps = [step.document() for began_at, step in self._steps if now - began_at <= PERIOD_S]
        return {
            "period_s": round(min(now - self._began_at, PERIOD_S), 1),
            "bounds_s": self._bounds_s,
            "counts": [sum(step["counts"][bucket] for step in steps) for bucket in range(len(self._bounds_s) + 1)],
            "sum_s": sum(step["sum_s"] for step in steps),
        }


def quantile(buckets: Sequence[tuple[float, float]], share: float) -> float | None:
    """Estimate a quantile from (upper bound, count) buckets, as Prometheus does. None if all buckets are empty."""
    left = share * sum(count for _, count in buckets)
    lower = 0.0
    for upper, count in buckets:
        if count and left <= count:
            if upper == float("inf"):
                return lower
            return round(lower + (upper - lower) * left / count, 4)

        left -= count
        lower = upper
    return None
