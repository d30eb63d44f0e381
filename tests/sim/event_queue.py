"""The simulator's virtual clock and its queue of scheduled calls."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import Any


class EventQueue:
    """Runs calls in order of virtual time. Calls with equal times run in the order in which they were scheduled."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.events = 0
        """The number of scheduled callbacks that have run so far."""
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = itertools.count()

    def at(self, when: float, call: Callable[..., object], *arguments: Any) -> None:
        """Schedule `call` for the virtual time `when`, or for the current time if `when` has passed."""
        now = self.now
        heapq.heappush(self._heap, (max(now, when), next(self._numbers), call, arguments))

    def after(self, delay_s: float, call: Callable[..., object], *arguments: Any) -> None:
        """Schedule `call` to run after `delay_s` virtual seconds."""
        self.at(self.now + delay_s, call, *arguments)

    def run_until(self, end: float) -> None:
        """Advance the clock to `end`, running all calls that are due by then."""
        heap = self._heap
        pop = heapq.heappop
        events = 0
        while heap and heap[0][0] <= end:
            self.now, _, call, arguments = pop(heap)
            events += 1
            call(*arguments)
        self.now = end
        self.events += events

    def run_for(self, duration_s: float) -> None:
        """Advance the clock by `duration_s`, running all calls that are due by then."""
        self.run_until(self.now + duration_s)

    def run_until_true(self, condition: Callable[[], bool], *, within_s: float, step_s: float = 0.1) -> bool:
        """Run in steps until `condition` holds. Return False if `within_s` passes first."""
        end = self.now + within_s
        while not condition():
            if self.now >= end:
                return False
            self.run_until(min(self.now + step_s, end))
        return True
