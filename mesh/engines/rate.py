"""An engine's prefill throughput, from which the deadlines of its loads follow (`kvmesh.cost.load_policy`).

An engine measures its own prefills: their throughput as a moving average, and how it falls with the position
(`prefill_fit`). No I/O, except in `probe_rate`.
"""

from __future__ import annotations

import time
from typing import Any

import msgspec
import torch

from kvmesh.cost.load_policy import LoadPolicy
from kvmesh.cost.price import PrefillCost
from kvmesh.engines.prefill_fit import SlowdownFit
from kvmesh.protocol.engine_report import EngineReport

_PROBE_TOKENS = 32
"""The number of tokens in the forward pass with which `probe_rate` gets a first estimate of the prefill rate."""
_RATE_SAMPLE_TOKENS_MIN = 64
"""Shorter prefills are not counted: their time is mostly fixed cost."""
_MEASURED_TOKENS_MIN = 512
"""Until this many tokens were timed, no throughput is reported to routers, and that of peers is used if known."""
_RATE_NEW_SHARE = 0.3
"""The weight of a new sample in the moving average. It is scaled down for prefills shorter than the longest so far."""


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
