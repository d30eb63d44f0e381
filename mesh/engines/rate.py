"""An engine's prefill throughput, from which the deadlines of its loads follow (`kvmesh.cost.load_policy`).

An engine measures its own prefills: their throughput as a moving average, and how it falls with the position
(`SlowdownFit`). No I/O, except in `probe_rate`.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
import torch

from kvmesh.cost.load_policy import LoadPolicy
from kvmesh.cost.price import PrefillCost
from kvmesh.protocol.engine_report import EngineReport

_PROBE_TOKENS = 32
"""The number of tokens in the forward pass with which `probe_rate` gets a first estimate of the prefill rate."""
_RATE_SAMPLE_TOKENS_MIN = 64
"""Shorter prefills are not counted: their time is mostly fixed cost."""
_MEASURED_TOKENS_MIN = 512
"""Until this many tokens were timed, no throughput is reported to routers, and that of peers is used if known."""
_RATE_NEW_SHARE = 0.3
"""The weight of a new sample in the moving average. It is scaled down for prefills shorter than the longest so far."""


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
    """Fits how much slower an engine prefills at later positions: attention reads all earlier tokens.

    The time of a token is ``a + b * position``, and `PrefillCost.slowdown` is ``b / a``. It depends on the model, and
    hardly on the GPU or the load. Most steps are at early positions, so samples are kept for each power of two of the
    position: one long prompt is remembered through any number of short ones. No I/O, no clock.

    Collects one engine's prefill steps, and fits its `slowdown` to them.
    """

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


class PrefillRate(LoadPolicy):
    """Prefill throughput in tokens per second, as a moving average, and the deadlines that follow from it.

    Long prefills count more. With the mesh, most calls prefill only the end of a prompt. Their fixed cost would make
    the engine look slow, and the deadlines too long.
    """

    def __init__(self, tokens_per_s: float | None = None, *, deadline_s: float | None = None) -> None:
        """`tokens_per_s`: a first estimate. `deadline_s`: the user's deadline for all loads."""
        super().__init__(deadline_s=deadline_s)
        self.tokens_per_s = tokens_per_s
        self._position = 0.0
        """The token position in a prompt for which `tokens_per_s` is valid."""
        self._tokens_longest = 0
        self._is_assumed = False
        self._own = tokens_per_s
        """The engine's own moving average. `tokens_per_s` may be that of peers instead."""
        self._tokens = 0
        self._measured_at = 0.0
        self._own_position = 0.0
        self._fit = SlowdownFit()
        self._peers_slowdown = 0.0
        self._has_estimate = tokens_per_s is not None

    @property
    def measured_tokens_per_s(self) -> float | None:
        """The engine's own rate; None until enough was measured."""
        if self._has_estimate or self._tokens >= _MEASURED_TOKENS_MIN:
            return self._own
        return None

    @property
    def has_own_slowdown(self) -> bool:
        """Whether this engine's own measurements give a fit of how prefill slows down at later token positions."""
        return self._fit.slowdown is not None

    @property
    def cost(self) -> PrefillCost | None:
        """The cost model of prefill; None while no throughput is known. Without a slowdown, the engine's own or a
        peer's, all positions cost the same."""
        if self.tokens_per_s is None:
            return None

        slowdown = self._fit.slowdown
        if slowdown is None:
            slowdown = self._peers_slowdown
        return PrefillCost.measured_at(self._position, self.tokens_per_s, slowdown)

    def add_to(self, report: EngineReport) -> EngineReport:
        """A copy of `report` with the measured prefill rate, how it was measured, and the terms of loads."""
        age_s = max(time.monotonic() - self._measured_at, 0.0) if self._tokens else 0.0
        return msgspec.structs.replace(
            report,
            prefill_tokens_per_s=self.measured_tokens_per_s,
            measured_tokens=self._tokens,
            measured_age_s=age_s,
            measured_position=round(self._own_position),
            prefill_slowdown=self._fit.slowdown,
            load_terms=self.terms(),
        )

    def assume(self, tokens_per_s: float | None, slowdown: float = 0.0) -> None:
        """Use the throughput and slowdown of peers (see `PrefillCost`), each until this engine has measured its own."""
        self._peers_slowdown = slowdown or self._peers_slowdown
        if tokens_per_s is not None and self.measured_tokens_per_s is None:
            self._is_assumed = True
            self.tokens_per_s = tokens_per_s
            self._position = 0.0

    def observe(self, tokens: int, seconds: float, position: float | None = None) -> None:
        """Update the moving average with a prefill of `tokens` tokens that took `seconds` until the first output token.

        `position`: the mean position of these tokens in their prompts, if it is known.
        """
        if tokens < _RATE_SAMPLE_TOKENS_MIN or seconds <= 0:
            return

        self._tokens += tokens
        self._measured_at = time.monotonic()
        self._tokens_longest = max(self._tokens_longest, tokens)

        share = _RATE_NEW_SHARE * tokens / self._tokens_longest
        if not self._has_estimate:
            share = max(share, tokens / self._tokens)
        old = (1 - share) * (self._own or 0.0)
        new = share * tokens / seconds
        self._own = old + new

        if position is not None:
            # Weighted like the rates, so that the average rate holds at exactly this position, whatever the slowdown.
            self._own_position = (old * self._own_position + new * position) / self._own
            self._fit.add(tokens, seconds, position)

        if not self._is_assumed or self.measured_tokens_per_s is not None:
            self._is_assumed = False
            self.tokens_per_s = self._own
            self._position = self._own_position


def probe_rate(model: Any) -> float:
    """The throughput of one short forward pass, in tokens per second.

    This is less than the real rate, so loads get more time until a prefill was measured.
    """
    tokens = torch.zeros((1, _PROBE_TOKENS), dtype=torch.long, device=model.device)
    with torch.no_grad():
        start = time.perf_counter()
        model(input_ids=tokens, use_cache=False).logits[0, -1, 0].item()
    return _PROBE_TOKENS / (time.perf_counter() - start)
