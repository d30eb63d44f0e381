"""The load balancers that any proxy offers. They know sessions and open requests, and nothing about caches."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable
from typing import Final

LOAD_FACTORS: Final = {"sticky": math.inf, "bound125": 1.25, "bound150": 1.5}
"""A session leaves its target while the target's open requests exceed the mean by this factor: consistent hashing
with bounded loads, as in HAProxy's ``hash-balance-factor`` and Envoy's ``hash_balance_factor``."""


class Balancer:
    """Chooses among the targets 0 to `count` - 1. `policy`: one of `LOAD_FACTORS`, "least" for the fewest open
    requests, or anything else for round robin."""

    def __init__(self, policy: str, count: int) -> None:
        self._policy = policy
        self._targets = tuple(range(count))
        """The targets that are up. Another thread may replace the tuple."""
        self._open: Counter[int] = Counter()
        self._homes: dict[Hashable, int] = {}
        self._turns = 0

    def add(self, target: int) -> None:
        """Add a target. It gets new sessions, and requests that overflow from other targets."""
        self._targets = (*self._targets, target)

    def remove(self, target: int) -> None:
        """Remove a target. Its sessions spread over the others."""
        self._targets = tuple(other for other in self._targets if other != target)

    def begin(self, session: Hashable) -> int:
        """Choose a request's target, and count the request as open there until `end`."""
        target = self._choose(session, self._targets)
        self._open[target] += 1
        return target

    def end(self, target: int) -> None:
        """Count one of the target's open requests as finished."""
        self._open[target] -= 1

    def _choose(self, session: Hashable, targets: tuple[int, ...]) -> int:
        if self._policy == "least":
            return min(targets, key=self._open.__getitem__)
        if self._policy not in LOAD_FACTORS:
            return self._next_in_turn(targets)

        if self._homes.get(session) not in targets:
            self._homes[session] = self._next_in_turn(targets)
        home = targets.index(self._homes[session])

        open_requests = sum(self._open[target] for target in targets) + 1
        open_max = LOAD_FACTORS[self._policy] * open_requests / len(targets)
        return next(target for target in targets[home:] + targets[:home] if self._open[target] < open_max)

    def _next_in_turn(self, targets: tuple[int, ...]) -> int:
        target = targets[self._turns % len(targets)]
        self._turns += 1
        return target
