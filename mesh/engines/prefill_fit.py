"""Fits how much slower an engine prefills at later positions: attention reads all earlier tokens.

The time of a token is ``a + b * position``, and `PrefillCost.slowdown` is ``b / a``. It depends on the model, and
hardly on the GPU or the load. Most steps are at early positions, so samples are kept for each power of two of the
position: one long prompt is remembered through any number of short ones. No I/O, no clock.
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Final, NamedTuple

SAMPLES_PER_RANGE: Final = 8
SAMPLES_MIN: Final = 4
STEP_TOKENS_MIN: Final = 256
STEP_SHARE_MIN: Final = 1 / 4
"""Prefill steps with fewer than `STEP_TOKENS_MIN` tokens, or less than this fraction of the largest step's tokens, are
ignored: their fixed overhead would be mistaken for attention cost."""
SPAN_TOKENS_MIN: Final = 8192
"""The samples must span at least this many token positions, because the fit is extrapolated 100 times as far."""
OUTLIER_FACTOR: Final = 2.0
"""A step slower or faster than the trend by more than this factor is an outlier, e.g. due to kernel compilation."""
SIGNIFICANCE: Final = 3.0
"""The fitted slope is used only if it is more than this many standard errors above 0."""
SLOWDOWN_MAX: Final = 1 / 2048
"""The upper bound of the fitted slowdown. Even in a model of 0.5B parameters, attention is less than half of a token's
prefill time up to position 2048."""


class _Sample(NamedTuple):
    position: float
    token_s: float
    tokens: int


class SlowdownFit:
    """Collects one engine's prefill steps, and fits its `slowdown` to them."""

    def __init__(self) -> None:
        self._samples: defaultdict[int, deque[_Sample]] = defaultdict(lambda: deque(maxlen=SAMPLES_PER_RANGE))
        self._tokens_max = 0
        self.slowdown: float | None = None
        """The fitted ``b / a`` (see the module docstring); None if samples are too few, or show no slowdown."""

    def add(self, tokens: int, seconds: float, position: float) -> None:
        """Record a step that prefilled `tokens` tokens in `seconds`, at a mean prompt position `position`; refit."""
        self._tokens_max = max(self._tokens_max, tokens)
        tokens_min = max(STEP_TOKENS_MIN, STEP_SHARE_MIN * self._tokens_max)
        if tokens < tokens_min:
            return

        self._samples[int(position).bit_length()].append(_Sample(position, seconds / tokens, tokens))
        samples = [sample for bucket in self._samples.values() for sample in bucket if sample.tokens >= tokens_min]
        self.slowdown = _fit(samples)


def _fit(samples: Sequence[_Sample]) -> float | None:
    if not _suffice(samples):
        return None

    samples = _without_outliers(samples)
    if not _suffice(samples):
        return None

    positions = [sample.position for sample in samples]
    slope, intercept = statistics.linear_regression(positions, [sample.token_s for sample in samples])
    residuals = [sample.token_s - intercept - slope * sample.position for sample in samples]
    variance = sum(residual**2 for residual in residuals) / (len(samples) - 2)
    mean = statistics.fmean(positions)
    error = math.sqrt(variance / sum((position - mean) ** 2 for position in positions))

    if slope <= SIGNIFICANCE * error:
        return None
    if intercept <= 0:
        return SLOWDOWN_MAX
    return min(slope / intercept, SLOWDOWN_MAX)


def _suffice(samples: Sequence[_Sample]) -> bool:
    positions = [sample.position for sample in samples]
    return len(samples) >= SAMPLES_MIN and max(positions) - min(positions) >= SPAN_TOKENS_MIN


def _without_outliers(samples: Sequence[_Sample]) -> list[_Sample]:
    """The samples near a robust trend, whose slope is the median slope between the earlier and the later half."""
    ordered = sorted(samples)
    pairs = zip(ordered, ordered[len(ordered) // 2 :], strict=False)
    slopes = [
        (late.token_s - early.token_s) / (late.position - early.position)
        for early, late in pairs
        if late.position != early.position
    ]
    slope = max(statistics.median(slopes or [0.0]), 0.0)
    intercept = statistics.median(sample.token_s - slope * sample.position for sample in samples)

    trends = [intercept + slope * sample.position for sample in samples]
    near = zip(samples, trends, strict=True)
    return [sample for sample, trend in near if trend / OUTLIER_FACTOR <= sample.token_s <= trend * OUTLIER_FACTOR]
