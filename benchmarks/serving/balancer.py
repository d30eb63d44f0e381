"""Cache-unaware load balancing, as ordinary proxies offer it: round robin, least requests, sticky, bounded load."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable
from typing import Final

LOAD_FACTORS: Final = {"sticky": math.inf, "bound125": 1.25, "bound150": 1.5}
"""By sticky policy: the multiple of the mean in-flight requests at which a backend's requests overflow to the next.

This imitates consistent hashing with bounded loads, as in HAProxy's ``hash-balance-factor`` and Envoy's
``hash_balance_factor``.
"""


class Balancer:
    """A load balancer over backends ("targets") that are numbered from 0 to `count` - 1.

    `policy`: a sticky policy of `LOAD_FACTORS`, "least" for the fewest in-flight requests, or else round robin.
    """

    def __init__(self, policy: str, count: int) -> None:
        self._policy = policy
        self._targets = tuple(range(count))
        """The indexes of the available backends. Another thread may replace the tuple, through `add` or `remove`."""
        self._open: Counter[int] = Counter()
        self._homes: dict[Hashable, int] = {}
        self._turns = 0

    def add(self, target: int) -> None:
        """Add a backend. With a sticky policy it gets only new sessions, and the overflow of busy backends."""
        self._targets = (*self._targets, target)

    def remove(self, target: int) -> None:
        """Remove a backend. Its sessions are reassigned to the remaining backends at their next request."""
        self._targets = tuple(other for other in self._targets if other != target)

    def begin(self, session: Hashable) -> int:
        """Choose the backend for a request of `session`. The request counts as in flight there until `end`."""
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
