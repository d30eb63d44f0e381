"""Throttles journal replication: limits how many snapshots are downloaded concurrently, and rate-limits polls.

Sans-IO.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from kvmesh.discovery.events import CallFollowedNode

SNAPSHOTS_READ_MAX: Final = 2
"""The maximum number of large snapshots that a node downloads concurrently. With two, a page of one is applied while a
page of the other is in flight."""
SMALL_SNAPSHOT_COPIES: Final = 4096
"""A snapshot or a repair of at most this many missing chunk copies is exempt from `SNAPSHOTS_READ_MAX`."""
POLLS_PER_S: Final = 125.0
"""The process-wide rate limit on polling journals again after they returned new entries. A poll's fixed overhead is a
fraction of a millisecond. Up to 31 busy peers stay below the limit; with 256, each is polled every 2 s."""
POLL_BURST_S: Final = 1.0
POLL_DELAY_S_MAX: Final = 4.0
POLL_TICK_S: Final = 0.05
"""Delayed polls are sent together at multiples of this time, which saves wake-ups."""


class PollPacer:
    """A token bucket for the polls of busy journals. A quiet journal's first change is never delayed."""

    def __init__(self) -> None:
        self._free_at = -math.inf

    def next_at(self, now: float) -> float:
        """When a follower that has just received new entries may poll again."""
        self._free_at = min(max(self._free_at, now - POLL_BURST_S) + 1 / POLLS_PER_S, now + POLL_DELAY_S_MAX)
        if self._free_at <= now:
            return now
        return math.ceil(self._free_at / POLL_TICK_S) * POLL_TICK_S


class SnapshotQueue:
    """Limits concurrent downloads of large snapshots. `reading` has the nodes being downloaded from, and `waiting` has
    the deferred first request to each queued node."""

    def __init__(self, distance_s: Callable[[str], float]) -> None:
        self.reading: set[str] = set()
        self.waiting: dict[str, CallFollowedNode] = {}
        self._distance_s = distance_s

    def take(self) -> CallFollowedNode | None:
        """Dequeue the request to the waiting node with the lowest RTT; None if none waits or no download slot is free.

        With this order, an index that fills up contains the nearest nodes.
        """
        if not self.waiting or len(self.reading) >= SNAPSHOTS_READ_MAX:
            return None
        name = min(self.waiting, key=self._distance_s)
        self.reading.add(name)
        return self.waiting.pop(name)

    def remove(self, name: str) -> None:
        """Take a node out of the queue, whether its snapshot is being read or is waiting."""
        self.reading.discard(name)
        self.waiting.pop(name, None)
