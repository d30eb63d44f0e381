"""The last hour of the cluster, for the web UI's charts: prompt tokens by source, TTFT at routers, and traffic.

Nodes report counters since their start, so each sample is the difference to the one before. `Overview` takes the
samples. No I/O, no clock.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvmesh.protocol.histogram import quantile
from kvmesh.protocol.reasons import SOURCES

SAMPLE_S: Final = 5.0
SPAN_S: Final = 3600.0
POINTS_MAX: Final = 120
"""The most points in a chart. Neighboring samples are merged to stay within it."""
GAP_S: Final = 6 * SAMPLE_S
"""If two samples are further apart than this, the counter increases between them are discarded."""

type Counts = Mapping[str | float, float]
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
        """Add the counters of the nodes that have responded, by name."""
        if 0 < now - self._last_at < GAP_S and self._last:
            counts: dict[str | float, Any] = Counter()
            for name in nodes.keys() & self._last.keys():
                counts.update(_increase(self._last[name], nodes[name]))
            self._samples.append(_Sample(now, now - self._last_at, Counter(counts)))

        self._last = nodes
        self._last_at = now

    def ttft_s(self, now: float) -> dict[str, float | None]:
        """The quantiles of the TTFT over all points."""
        return _ttft_s(_total(self._recent(now)))

    def document(self, now: float) -> list[dict[str, Any]]:
        """The points, the oldest first. Each covers the `span_s` that ended `age_s` ago."""
        samples = self._recent(now)
        if not samples:
            return []

        step_s = SAMPLE_S * (1 + int((now - samples[0].at) / SAMPLE_S / POINTS_MAX))
        groups = itertools.groupby(samples, lambda sample: sample.at // step_s)
        return [_point(list(group), now) for _, group in groups]

    def _recent(self, now: float) -> list[_Sample]:
        return [sample for sample in self._samples if now - sample.at < SPAN_S]


def _increase(before: Counts, after: Counts) -> Counts:
    """The growth of one node's counters. If any has decreased, the node has restarted and counts from zero."""
    if any(value < before.get(key, 0) for key, value in after.items()):
        return after
    return {key: value - before.get(key, 0) for key, value in after.items()}


def _total(samples: Sequence[_Sample]) -> Counter[str | float]:
    counts: Counter[str | float] = Counter()
    for sample in samples:
        counts.update(sample.counts)
    return counts


def _point(samples: Sequence[_Sample], now: float) -> dict[str, Any]:
    counts = _total(samples)
    span_s = sum(sample.took_s for sample in samples)
    return {
        "age_s": round(now - samples[-1].at, 1),
        "span_s": round(span_s, 1),
        "prompt_tokens": {source: counts[source] for source in SOURCES},
        "bytes_per_s": round(counts["bytes"] / span_s),
        "ttft_s": _ttft_s(counts),
    }


def _ttft_s(counts: Counts) -> dict[str, float | None]:
    buckets = sorted((bound, count) for bound, count in counts.items() if not isinstance(bound, str))
    return {"p50": quantile(buckets, 0.5), "p90": quantile(buckets, 0.9)}
