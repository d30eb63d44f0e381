"""How long an engine's load may take: as long as prefilling its tokens, unless the user has set a deadline.

An engine measures its prefill cost (`kvmesh.engines.rate`), and reports its policy as `LoadTerms`, from which `explain`
rebuilds it. No I/O, no clock.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Final, Self

from kvmesh.base.limits import ENGINE_DEADLINE_MIN_S, ENGINE_STALL_S_MAX
from kvmesh.cost.load_pace import LoadPace
from kvmesh.cost.price import PrefillCost, chunks_worth_loading, load_weight
from kvmesh.protocol.engine_report import LoadTerms
from kvmesh.transport.limits import DEADLINE_MAX_S

ENGINE_FIRST_DEADLINE_S: Final = 5.0
"""The minimum deadline of a load, in seconds, until a prefill rate is known."""
FIRST_TOKENS_PER_S: Final = 5000.0
"""The prefill rate assumed for load deadlines until one is known. Loading the KV cache of Llama 70B at this rate takes
13 Gbit/s."""
HANDOVER_LOAD_S_MIN: Final = 2.0
HANDOVER_LOAD_FACTOR: Final = 2.0
"""The deadline multiplier for a handover from a prefill engine to a decode engine. Such a load gets more time, because
falling back to prefill would stall every output stream of the decode engine."""


class LoadPolicy:
    """The deadlines of an engine's loads, and the prefill cost that they have to beat."""

    def __init__(self, cost: PrefillCost | None = None, *, deadline_s: float | None = None) -> None:
        self._cost = cost
        self.fixed_deadline_s = deadline_s
        """The user's deadline for all loads."""
        self._is_handover = False
        self.waiting_requests = 0
        """The requests whose prefill has not begun. An engine that overlaps loads with prefills sets it."""

    @staticmethod
    def of(terms: LoadTerms) -> LoadPolicy:
        """The policy that an engine has reported."""
        cost = None if terms.tokens_per_s is None else PrefillCost(terms.tokens_per_s, terms.slowdown)
        policy = LoadPolicy(cost, deadline_s=terms.deadline_s)
        policy.waiting_requests = terms.waiting_requests
        return policy

    def terms(self) -> LoadTerms:
        """The policy for the next request, which would wait too."""
        tokens_per_s, slowdown = self.cost or (None, 0.0)
        return LoadTerms(tokens_per_s, slowdown, self.fixed_deadline_s, self.waiting_requests + 1)

    @property
    def cost(self) -> PrefillCost | None:
        """The cost model of prefill; None while no throughput is known."""
        return self._cost

    def for_handover(self) -> Self:
        """A copy with the longer deadlines for loading what a prefill engine has handed over."""
        policy = copy.copy(self)
        policy._is_handover = True  # noqa: SLF001 - a copy of this object
        if self.fixed_deadline_s is not None:
            policy.fixed_deadline_s = _for_handover(self.fixed_deadline_s)
        return policy

    def deadline_s(self, tokens: int, first: int = 0) -> float:
        """The deadline in seconds for loading `tokens` tokens that start at prompt position `first`."""
        if self.fixed_deadline_s is not None:
            return self.fixed_deadline_s

        cost = self.cost
        if cost is None:
            prefill_s = max(tokens / FIRST_TOKENS_PER_S, ENGINE_FIRST_DEADLINE_S)
        else:
            prefill_s = min(max(cost.seconds(first, first + tokens), ENGINE_DEADLINE_MIN_S), DEADLINE_MAX_S)
        return _for_handover(prefill_s) if self._is_handover else prefill_s

    def stall_s(self, tokens: int, first: int = 0) -> float:
        """How long a load of these tokens may go without progress, and so how long a hung agent or peer can delay a
        request."""
        if self.fixed_deadline_s is not None:
            return self.fixed_deadline_s

        stall_s_max = ENGINE_FIRST_DEADLINE_S if self.cost is None else ENGINE_STALL_S_MAX
        if self._is_handover:
            stall_s_max = _for_handover(stall_s_max)
        return min(self.load_deadline_s(tokens, first), stall_s_max)

    @property
    def load_weight(self) -> int:
        """The multiplier for load deadlines (`kvmesh.cost.price.load_weight`); 1 if `break_even` is None."""
        return 1 if self.break_even is None else load_weight(self.waiting_requests)

    def load_deadline_s(self, tokens: int, first: int = 0) -> float:
        """The load's deadline in seconds, extended if requests are queued: `deadline_s` times `load_weight`."""
        return min(self.deadline_s(tokens, first) * self.load_weight, DEADLINE_MAX_S)

    def load_pace(self, tokens: int, first: int = 0) -> LoadPace | None:
        """The time limits of a streamed load. None if the user has set a deadline, which is strict."""
        if self.fixed_deadline_s is not None:
            return None

        cost = self.cost
        growth = 1.0 if cost is None else cost.factor(first + tokens) / cost.factor(first)
        return LoadPace(self.deadline_s(tokens, first), self.stall_s(tokens, first), growth, self.load_weight)

    @property
    def break_even(self) -> PrefillCost | None:
        """The prefill cost model that a fetch must beat to be worthwhile; None if fetches skip that comparison.

        With a user-set deadline, or for a handover, every chunk that can arrive in time is fetched.
        """
        if self.fixed_deadline_s is not None or self._is_handover:
            return None
        return self.cost

    def break_even_at(self, position: float) -> float | None:
        """The prefill rate, in tokens/s at token `position`, that a fetch must beat; None if `break_even` is None."""
        cost = self.break_even
        return None if cost is None else cost.tokens_per_s_at(position)

    def rate_for_agent(self, tokens: int) -> float | None:
        """The prefill throughput to pass to the agent with a lookup of `tokens` tokens.

        It is the rate at the prompt's end, which is the lowest. The agent uses it to cut off its fetch estimate where
        prefill would be faster. It knows nothing of the queue, so with a `load_weight` it gets none.
        """
        return self.break_even_at(tokens) if self.load_weight == 1 else None

    def chunks_to_load(self, costs_s: Sequence[float], chunk_tokens: int, deadline_s: float, first: int = 0) -> int:
        """`chunks_worth_loading` for this engine and its queue."""
        waiting = self.waiting_requests
        return chunks_worth_loading(costs_s, chunk_tokens, self.break_even, deadline_s, first, waiting_requests=waiting)


def _for_handover(deadline_s: float) -> float:
    return min(max(HANDOVER_LOAD_FACTOR * deadline_s, HANDOVER_LOAD_S_MIN), DEADLINE_MAX_S)
