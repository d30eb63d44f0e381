"""The last hour of the cluster, for the page's charts: prompt tokens by source, TTFT at routers, and traffic.

Nodes report counters since their start, so each sample is the difference to the one before. `Overview` takes the
samples. No I/O, no clock.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvmesh.protocol.reasons import SOURCES

SAMPLE_S: Final = 5.0
SPAN_S: Final = 3600.0
POINTS_MAX: Final = 120
"""Of a chart. Neighbouring samples are added up."""
GAP_S: Final = 6 * SAMPLE_S
"""What was counted during a longer pause between samples belongs to no point."""

Counts = Mapping[str | float, float]
"""One node's counters: prompt tokens by source, "bytes" received, and TTFTs by the upper bound of their bucket."""


class _Sample(NamedTuple):
    at: float
    took_s: float
    counts: Counter[str | float]


class History:
    """At most an hour of samples."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=int(SPAN_S / SAMPLE_S))
        self._last: Mapping[str, Counts] = {}
        self._last_at = -GAP_S

    def add(self, now: float, nodes: Mapping[str, Counts]) -> None:
        """Add the counters of the nodes that have answered, by name."""
        if 0 < now - self._last_at < GAP_S and self._last:
            counts: dict[str | float, Any] = Counter()
            for name in nodes.keys() & self._last.keys():
                before, after = self._last[name], nodes[name]
                has_restarted = any(value < before.get(key, 0) for key, value in after.items())
                for key, value in after.items():
                    counts[key] += value - (0 if has_restarted else before.get(key, 0))
            self._samples.append(_Sample(now, now - self._last_at, Counter(counts)))
        self._last, self._last_at = nodes, now

    def document(self, now: float) -> list[dict[str, Any]]:
        """The points, the oldest first. Each covers the `span_s` that ended `age_s` ago."""
        samples = [one for one in self._samples if now - one.at < SPAN_S]
        step_s = SAMPLE_S * (1 + int((now - samples[0].at) / SAMPLE_S / POINTS_MAX)) if samples else SAMPLE_S
        return [_point([*some], now) for _, some in itertools.groupby(samples, lambda one: one.at // step_s)]


def _point(samples: Sequence[_Sample], now: float) -> dict[str, Any]:
    counts: Counter[str | float] = Counter()
    for sample in samples:
        counts.update(sample.counts)
    span_s = sum(one.took_s for one in samples)
    buckets = sorted((bound, count) for bound, count in counts.items() if not isinstance(bound, str))
    return {
        "age_s": round(now - samples[-1].at, 1),
        "span_s": round(span_s, 1),
        "prompt_tokens": {source: counts[source] for source in SOURCES},
        "bytes_per_s": round(counts["bytes"] / span_s),
        "ttft_s": {"p50": quantile(buckets, 0.5), "p90": quantile(buckets, 0.9)},
    }


def quantile(buckets: Sequence[tuple[float, float]], share: float) -> float | None:
    """As Prometheus estimates it from (upper bound, count). None if all buckets are empty."""
    left, lower = share * sum(count for _, count in buckets), 0.0
    for upper, count in buckets:
        if count and left <= count:
            return lower if upper == float("inf") else round(lower + (upper - lower) * left / count, 4)
        left, lower = left - count, upper
    return None
