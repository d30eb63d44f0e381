"""An engine's prefill throughput, and the deadlines that follow: a load may take as long as prefilling its tokens.

An engine measures its own prefills: their throughput as a moving average, and how it falls with the position
(`prefill_fit`). No I/O, except in `probe_rate`.
"""

from __future__ import annotations

import copy
import time
from typing import Any, Final

import msgspec
import torch

from kvmesh.engines.load_pace import LoadPace
from kvmesh.engines.prefill_fit import SlowdownFit
from kvmesh.fetch.price import PrefillCost
from kvmesh.limits import ENGINE_DEADLINE_MIN_S, ENGINE_STALL_S_MAX
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.transport.limits import DEADLINE_MAX_S

ENGINE_FIRST_DEADLINE_S: Final = 5.0
"""The minimum deadline of a load, in seconds, until a prefill rate is known."""
FIRST_TOKENS_PER_S: Final = 5000.0
"""The prefill rate assumed for load deadlines until one is known. Loading the KV cache of Llama 70B at this rate takes
13 Gbit/s."""
WAITING_WEIGHT_MAX: Final = 4
"""When requests are queued, a load may take up to this many times the prefill time: see `PrefillRate.load_weight`."""
HANDOVER_LOAD_S_MIN: Final = 2.0
HANDOVER_LOAD_FACTOR: Final = 2.0
"""The deadline multiplier for a handover from a prefill engine to a decode engine. Such a load gets more time, because
falling back to prefill would stall every output stream of the decode engine."""
_PROBE_TOKENS = 32
"""The number of tokens in the forward pass with which `probe_rate` gets a first estimate of the prefill rate."""
_RATE_SAMPLE_TOKENS_MIN = 64
"""Shorter prefills are not counted: their time is mostly fixed cost."""
_MEASURED_TOKENS_MIN = 512
"""Until this many tokens were timed, no throughput is reported to routers, and that of peers is used if known."""
_RATE_NEW_SHARE = 0.3
"""The weight of a new sample in the moving average. It is scaled down for prefills shorter than the longest so far."""


class PrefillRate:
    """Prefill throughput in tokens per second, as a moving average, and the deadlines that follow from it.

    Long prefills count more. With the mesh, most calls prefill only the end of a prompt. Their fixed cost would make
    the engine look slow, and the deadlines too long.
    """

    def __init__(self, tokens_per_s: float | None = None, *, deadline_s: float | None = None) -> None:
        """`tokens_per_s`: a first estimate. `deadline_s`: the user's deadline for all loads."""
        self.tokens_per_s = tokens_per_s
        self._position = 0.0
        """The token position in a prompt for which `tokens_per_s` is valid."""
        self._deadline_s = deadline_s
        self._is_handover = False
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
        self.waiting_requests = 0
        """The requests whose prefill has not begun. An engine that overlaps loads with prefills sets it."""

    # --- measuring -------------------------------------------------------------------------------------------------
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
        """A copy of `report` with the measured prefill rate, plus its token count, age, position and slowdown."""
        age_s = max(time.monotonic() - self._measured_at, 0.0) if self._tokens else 0.0
        return msgspec.structs.replace(
            report,
            prefill_tokens_per_s=self.measured_tokens_per_s,
            measured_tokens=self._tokens,
            measured_age_s=age_s,
            measured_position=round(self._own_position),
            prefill_slowdown=self._fit.slowdown,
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

    # --- deadlines -------------------------------------------------------------------------------------------------
    def for_handover(self) -> PrefillRate:
        """A copy with the longer deadlines for loading what a prefill engine has handed over."""
        rate = copy.copy(self)
        rate._is_handover = True  # noqa: SLF001 - a copy of this object
        if self._deadline_s is not None:
            rate._deadline_s = _for_handover(self._deadline_s)  # noqa: SLF001
        return rate

    def deadline_s(self, tokens: int, first: int = 0) -> float:
        """The deadline in seconds for loading `tokens` tokens that start at prompt position `first`."""
        if self._deadline_s is not None:
            return self._deadline_s

        cost = self.cost
        if cost is None:
            prefill_s = max(tokens / FIRST_TOKENS_PER_S, ENGINE_FIRST_DEADLINE_S)
        else:
            prefill_s = min(max(cost.seconds(first, first + tokens), ENGINE_DEADLINE_MIN_S), DEADLINE_MAX_S)
        return _for_handover(prefill_s) if self._is_handover else prefill_s

    def stall_s(self, tokens: int, first: int = 0) -> float:
        """How long a load of these tokens may go without progress, and so how long a hung agent or peer can delay a
        request."""
        if self._deadline_s is not None:
            return self._deadline_s

        stall_s_max = ENGINE_FIRST_DEADLINE_S if self.tokens_per_s is None else ENGINE_STALL_S_MAX
        if self._is_handover:
            stall_s_max = _for_handover(stall_s_max)
        return min(self.load_deadline_s(tokens, first), stall_s_max)

    @property
    def load_weight(self) -> int:
        """The multiplier for load deadlines: the number of waiting requests, from 1 to `WAITING_WEIGHT_MAX`.

        A prefill would delay every waiting request, whereas a load lets the engine prefill them meanwhile. The
        multiplier is 1 if `break_even` is None.
        """
        if self.break_even is None:
            return 1
        return min(max(self.waiting_requests, 1), WAITING_WEIGHT_MAX)

    def load_deadline_s(self, tokens: int, first: int = 0) -> float:
        """The load's deadline in seconds, extended if requests are queued: `deadline_s` times `load_weight`."""
        return min(self.deadline_s(tokens, first) * self.load_weight, DEADLINE_MAX_S)

    def load_pace(self, tokens: int, first: int = 0) -> LoadPace | None:
        """The time limits of a streamed load. None if the user has set a deadline, which is strict."""
        if self._deadline_s is not None:
            return None

        cost = self.cost
        growth = 1.0 if cost is None else cost.factor(first + tokens) / cost.factor(first)
        return LoadPace(self.deadline_s(tokens, first), self.stall_s(tokens, first), growth, self.load_weight)

    @property
    def break_even(self) -> PrefillCost | None:
        """The prefill cost model that a fetch must beat to be worthwhile; None if fetches skip that comparison.

        With a user-set deadline, or for a handover, every chunk that can arrive in time is fetched.
        """
        if self._deadline_s is not None or self._is_handover:
            return None
        return self.cost

    def break_even_at(self, position: float) -> float | None:
        """The prefill rate, in tokens/s at token `position`, that a fetch must beat; None if `break_even` is None."""
        cost = self.break_even
        return None if cost is None else cost.tokens_per_s_at(position)


def _for_handover(deadline_s: float) -> float:
    return min(max(HANDOVER_LOAD_FACTOR * deadline_s, HANDOVER_LOAD_S_MIN), DEADLINE_MAX_S)


def probe_rate(model: Any) -> float:
    """The throughput of one short forward pass, in tokens per second.

    This is less than the real rate, so loads get more time until a prefill was measured.
    """
    tokens = torch.zeros((1, _PROBE_TOKENS), dtype=torch.long, device=model.device)
    with torch.no_grad():
        start = time.perf_counter()
        model(input_ids=tokens, use_cache=False).logits[0, -1, 0].item()
    return _PROBE_TOKENS / (time.perf_counter() - start)
