"""How fast an engine prefills, and so how long loading may take: at most as long as computing the same tokens.

An engine measures its own prefills. No I/O, but for `probe_rate`.
"""

from __future__ import annotations

import time
from typing import Any, Final

import msgspec
import torch

from kvmesh.limits import ENGINE_DEADLINE_MAX_S, ENGINE_DEADLINE_MIN_S
from kvmesh.protocol.engine_report import EngineReport

ENGINE_FIRST_DEADLINE_S: Final = 5.0
"""The deadline of a load before the first prefill was measured."""
WAITING_WEIGHT_MAX: Final = 4
"""With a queue, a load may take up to this many times the prefill: see `PrefillRate.load_weight`."""
_PROBE_TOKENS = 32
"""The length of the forward pass that gives the first estimate."""
_RATE_SAMPLE_TOKENS_MIN = 64
"""Shorter prefills are not counted: their time is mostly fixed cost."""
_MEASURED_TOKENS_MIN = 512
"""Until so many tokens were timed, routers get no rate, and that of peers counts if there is one."""
_RATE_NEW_SHARE = 0.3
"""The weight of a new sample in the average, if no longer prefill was seen."""


class PrefillRate:
    """Tokens a second of prefill, as a moving average, and the deadlines that follow from it.

    Long prefills count more. With the mesh, most calls compute only the end of a prompt. Their fixed cost would make
    the engine look slow, and the deadlines too long.
    """

    def __init__(self, tokens_per_s: float | None = None, *, deadline_s: float | None = None) -> None:
        """`tokens_per_s`: a first estimate. `deadline_s`: the user's deadline for all loads."""
        self.tokens_per_s = tokens_per_s
        self._deadline_s = deadline_s
        self._tokens_longest = 0
        self._is_assumed = False
        self._own, self._tokens, self._measured_at = tokens_per_s, 0, 0.0
        self._has_estimate = tokens_per_s is not None
        self.waiting_requests = 0
        """Those whose prefill has not begun. An engine that loads beside its prefills sets it."""

    @property
    def measured_tokens_per_s(self) -> float | None:
        """The engine's own rate; None until enough was measured."""
        return self._own if self._has_estimate or self._tokens >= _MEASURED_TOKENS_MIN else None

    def add_to(self, report: EngineReport) -> EngineReport:
        """`report` with the rate, and with how well that is measured."""
        return msgspec.structs.replace(
            report,
            prefill_tokens_per_s=self.measured_tokens_per_s,
            measured_tokens=self._tokens,
            measured_age_s=max(time.monotonic() - self._measured_at, 0.0) if self._tokens else 0.0,
        )

    def assume(self, tokens_per_s: float | None) -> None:
        """Use the rate of other engines until the own one is measured."""
        if tokens_per_s is not None and self.measured_tokens_per_s is None:
            self._is_assumed, self.tokens_per_s = True, tokens_per_s

    def observe(self, tokens: int, seconds: float) -> None:
        """A prefill of `tokens` tokens took `seconds`, up to the first new token."""
        if tokens < _RATE_SAMPLE_TOKENS_MIN or seconds <= 0:
            return
        self._tokens, self._measured_at = self._tokens + tokens, time.monotonic()
        self._tokens_longest = max(self._tokens_longest, tokens)
        share = max(_RATE_NEW_SHARE * tokens / self._tokens_longest, 0 if self._has_estimate else tokens / self._tokens)
        self._own = (1 - share) * (self._own or 0.0) + share * tokens / seconds
        if not self._is_assumed or self.measured_tokens_per_s is not None:
            self._is_assumed, self.tokens_per_s = False, self._own

    def deadline_s(self, tokens: int) -> float:
        """How long loading `tokens` tokens may take."""
        if self._deadline_s is not None:
            return self._deadline_s
        if self.tokens_per_s is None:
            return ENGINE_FIRST_DEADLINE_S
        return min(max(tokens / self.tokens_per_s, ENGINE_DEADLINE_MIN_S), ENGINE_DEADLINE_MAX_S)

    @property
    def load_weight(self) -> int:
        """How many times as long as its prefill a load may take. A prefill would hold up every request that waits,
        while these are prefilled during a load."""
        return 1 if self._deadline_s is not None else min(max(self.waiting_requests, 1), WAITING_WEIGHT_MAX)

    def load_deadline_s(self, tokens: int) -> float:
        """`deadline_s` at the current `load_weight`."""
        return self.deadline_s(tokens * self.load_weight)

    @property
    def break_even_tokens_per_s(self) -> float | None:
        """The prefill rate that fetching has to beat. None: the mesh must not compare.

        If the user has set a deadline, all that meets it is fetched. Only a derived deadline lets the mesh choose.
        """
        return self.tokens_per_s if self._deadline_s is None else None


def probe_rate(model: Any) -> float:
    """Tokens a second of one short forward pass.

    This is less than the real rate, so loads get more time until a prefill was measured.
    """
    tokens = torch.zeros((1, _PROBE_TOKENS), dtype=torch.long, device=model.device)
    with torch.no_grad():
        start = time.perf_counter()
        model(input_ids=tokens, use_cache=False).logits[0, -1, 0].item()
    return _PROBE_TOKENS / (time.perf_counter() - start)
