"""Bounds the work that following many journals causes at once: snapshots take turns, and polls share a rate.

Sans-IO.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from kvmesh.discovery.events import CallFollowedNode

SNAPSHOTS_READ_MAX: Final = 2
"""Large snapshots that one node reads at once: one page is applied while the other is on its way."""
SMALL_SNAPSHOT_COPIES: Final = 4096
"""A snapshot or a repair of at most so many missing copies does not wait for its turn."""
POLLS_PER_S: Final = 125.0
"""Polls that follow new entries, of all followers together. Each costs a fraction of a millisecond besides its entries.
31 busy nodes stay below it; of 256, each is read every 2 s."""
POLL_BURST_S: Final = 1.0
POLL_DELAY_S_MAX: Final = 4.0
POLL_TICK_S: Final = 0.05
"""Delayed polls are sent together at multiples of it, which saves wake-ups."""


class PollPacer:
    """A token bucket for the polls of busy journals. A quiet journal's first change is never delayed."""

    def __init__(self) -> None:
        self._free_at = -math.inf

    def next_at(self, now: float) -> float:
        """When a follower that has just got new entries may ask again."""
        self._free_at = min(max(self._free_at, now - POLL_BURST_S) + 1 / POLLS_PER_S, now + POLL_DELAY_S_MAX)
        return now if self._free_at <= now else math.ceil(self._free_at / POLL_TICK_S) * POLL_TICK_S


class SnapshotQueue:
    """The nodes whose large snapshots are being read, and the first requests of those that wait."""

    def __init__(self, distance_s: Callable[[str], float]) -> None:
        self.reading: set[str] = set()
        self.waiting: dict[str, CallFollowedNode] = {}
        self._distance_s = distance_s

    def take(self) -> CallFollowedNode | None:
        """The request of the nearest waiting node, if it is its turn. A full map thus has the near nodes."""
        if not self.waiting or len(self.reading) >= SNAPSHOTS_READ_MAX:
            return None
        name = min(self.waiting, key=self._distance_s)
        self.reading.add(name)
        return self.waiting.pop(name)

    def remove(self, name: str) -> None:
        """The node neither reads nor waits."""
        self.reading.discard(name)
        self.waiting.pop(name, None)
