"""A heap of scheduled callbacks. The caller supplies the time."""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable

from kvmesh.discovery.events import NEVER


class Timers:
    """Each callback receives the current time. Timers cannot be cancelled: a callback checks whether it still
    applies."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Callable[[float], None]]] = []
        self._numbers = itertools.count()

    def call_at(self, when: float, call: Callable[[float], None]) -> None:
        """Run `call` at `when`."""
        heapq.heappush(self._heap, (when, next(self._numbers), call))

    def next_at(self) -> float:
        """When the earliest timer is due; `NEVER` if there is none."""
        return self._heap[0][0] if self._heap else NEVER

    def run(self, now: float) -> None:
        """Run the due callbacks. Callbacks scheduled meanwhile wait for the next `run`, so this cannot loop forever."""
        due: deque[Callable[[float], None]] = deque()
        while self._heap and self._heap[0][0] <= now:
            due.append(heapq.heappop(self._heap)[2])

        try:
            while due:
                due.popleft()(now)
        finally:
            for call in due:  # if a callback raised, keep the remaining ones
                self.call_at(now, call)

    def delay(self, by_s: float) -> None:
        """Postpone all timers by `by_s`, after a pause of this process."""
        self._heap = [(when + by_s, number, call) for when, number, call in self._heap]
