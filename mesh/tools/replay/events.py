"""The virtual time of a replay."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import inf


class EventQueue:
    """Runs calls in the order of their times. Those of equal times run in the order in which they were scheduled."""

    def __init__(self) -> None:
        self.now = 0.0
        self._calls: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()

    def clock(self) -> float:
        """The virtual time, in seconds."""
        return self.now

    def at(self, when_s: float, call: Callable[[], None]) -> None:
        """Schedule a call."""
        heappush(self._calls, (when_s, next(self._numbers), call))

    def advance(self, until_s: float) -> None:
        """Run the calls that are due up to `until_s`, and set the clock to it."""
        self.run(until_s)
        self.now = until_s

    def run(self, until_s: float = inf) -> None:
        """Run the calls that are due up to `until_s`, including those that they schedule."""
        while self._calls and self._calls[0][0] <= until_s:
            self.now, _, call = heappop(self._calls)
            call()
