"""The histogram of a node's fetch durations, in the same form in *stats* as the router's histograms. No I/O."""

from __future__ import annotations

import bisect
from typing import Any, Final

BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 60.0, 180.0)
"""The upper bounds, from a few chunks on the same host to a long prompt over a slow link."""


class FetchDurations:
    """Counts fetches by their duration."""

    def __init__(self) -> None:
        self._counts = [0] * (len(BUCKETS_S) + 1)
        self._sum_s = 0.0

    def add(self, seconds: float) -> None:
        """Count a fetch that has ended."""
        self._counts[bisect.bisect_left(BUCKETS_S, seconds)] += 1
        self._sum_s += seconds

    def document(self) -> dict[str, Any]:
        """The histogram for *stats*. `counts` has one more bucket than `bounds_s`, and is not cumulative."""
        return {"bounds_s": BUCKETS_S, "counts": [*self._counts], "sum_s": self._sum_s}
