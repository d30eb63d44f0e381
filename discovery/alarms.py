"""Multiplexes many deadlines onto the single timer that a sans-IO class gets from its driver."""

from __future__ import annotations

import heapq

from kvmesh.discovery.events import NEVER


class Alarms[OwnerT: (str, int)]:
    """One deadline for each owner: a heap, in which outdated entries are skipped."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, OwnerT]] = []
        self._at: dict[OwnerT, float] = {}

    def set(self, owner: OwnerT, at: float) -> None:
        """Replace the deadline of `owner`. `NEVER` removes it."""
        if at == NEVER:
            self._at.pop(owner, None)  # remove the key, so that owners that are gone do not leak memory
        elif self._at.get(owner) != at:
            self._at[owner] = at
            heapq.heappush(self._heap, (at, owner))

    def next_at(self) -> float:
        """The earliest deadline; `NEVER` if there is none."""
        while self._heap and self._at.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else NEVER

    def due(self, now: float) -> list[OwnerT]:
        """Remove the deadlines that have passed, and return their owners."""
        owners = []
        while self.next_at() <= now:
            owner = heapq.heappop(self._heap)[1]
            del self._at[owner]
            owners.append(owner)
        return owners
