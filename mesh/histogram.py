"""Histograms of durations, as reported in an agent's stats and exported by `kvmesh.web.metrics`. No I/O."""

from __future__ import annotations

import bisect

from kvmesh.protocol.responses.agent_stats import Durations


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
