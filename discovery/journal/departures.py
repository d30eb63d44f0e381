"""Logs how chunks were lost: which node had the last copy, and when and why that copy disappeared.

This explains a cache miss for a prompt that was in the mesh before. The journals contain each eviction, and a node that
fails or restarts loses all that it held. Each departure is 8 bytes in a table of fixed size:

    index: 19 bits of the key    entry: 28 bits of the key | cause (2) | node (12) | seconds (22)

A new departure replaces an older one with the same index, so the table has about the last `DEPARTURES_MAX`. Keys are
hashes, so two chunks hardly ever agree in these 47 bits.

The log also keeps a running total of the bytes that were evicted, for the forecast of what more cache would give. The
clock is passed to the constructor. Not thread-safe: use it only on discovery's event loop.
"""

from __future__ import annotations

import enum
import struct
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

DEPARTURES_MAX: Final = 1 << 19
"""The number of slots in the hash table of lost chunks. It takes 4 MiB, allocated when the first loss is recorded."""
CORRUPT_EVICTION_WINDOW_S: Final = 60
"""An eviction within this time after a copy was found corrupt is attributed to the corruption, since a node evicts a
corrupt copy soon after detecting it."""
TOTALS_MAX: Final = 4096
"""For how many seconds the total of evicted bytes is kept. Then every other one of the older half is dropped."""

_CAUSE_BITS: Final = 2
_NODE_BITS: Final = 12
_TIME_BITS: Final = 22
_UNKNOWN: Final = (1 << _TIME_BITS) - 1
"""The timestamp value that means "unknown". Real timestamps are stored in seconds modulo this value."""
_STAMP_BITS: Final = _CAUSE_BITS + _NODE_BITS + _TIME_BITS
_MARK_SHIFT: Final = 32 - (64 - _STAMP_BITS)
_words = struct.Struct("<II").unpack_from


class DepartureCause(enum.IntEnum):
    """Why a copy was lost."""

    EVICTED = 0
    """The copy was evicted or deleted, or it expired."""
    WITH_NODE = 1
    """The copy's node failed, left or restarted."""
    DAMAGED = 2
    """The copy was corrupt."""


class Departure(NamedTuple):
    """The loss of a chunk's last copy."""

    node: str
    how: DepartureCause
    at: float | None
    """When the copy was lost, on `DepartureLog.clock`, with a resolution of one second. None if that was before this
    process began to replicate the node's journal."""


class DepartureLog:
    """A fixed-size hash table of the most recent chunk losses that this process has seen, for explaining misses."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._began = clock()
        self._table = array("Q")
        self._nodes: dict[str, int] = {}

        self._evicted_bytes = 0
        self._totals: list[tuple[int, int]] = []
        """Seconds with evictions, in rising order, each with the `_evicted_bytes` at its start."""

    def add(
        self,
        keys: Iterable[bytes],
        node: str,
        how: DepartureCause,
        at: float | None = None,
        *,
        is_time_known: bool = True,
    ) -> None:
        """Record that `node` lost its copies of `keys` at the time `at` (default: the current time)."""
        number = self._nodes.setdefault(node, len(self._nodes))
        if not self._table or number >> _NODE_BITS:
            # This is the first record, or the 12-bit node ids are exhausted: start with an empty table.
            self._table = array("Q", bytes(8 * DEPARTURES_MAX))
            self._nodes = {node: 0}
            number = 0

        if not is_time_known:
            seconds = _UNKNOWN
        elif at is None:
            seconds = self._seconds(self.clock())
        else:
            seconds = self._seconds(at)
        stamp = (how << _NODE_BITS | number) << _TIME_BITS | seconds

        table = self._table
        for key in keys:
            index, mark = _words(key)
            index %= DEPARTURES_MAX
            new = mark >> _MARK_SHIFT << _STAMP_BITS | stamp
            # Replace the old entry, unless it says that this chunk was corrupt and this is the eviction that follows.
            # The key bits are compared first, because the old entry mostly belongs to another chunk.
            if (table[index] ^ new) >> _STAMP_BITS or not _follows_corruption(table[index], how, seconds):
                table[index] = new

    def find(self, key: bytes) -> Departure | None:
        """Where, when and why the chunk `key` most recently lost a copy; None if the log has no record of it."""
        if not self._table:
            return None
        index, mark = _words(key)
        entry = self._table[index % DEPARTURES_MAX]
        if not entry or entry >> _STAMP_BITS != mark >> _MARK_SHIFT:
            return None

        how, number, seconds = _parts(entry)
        now = self.clock()
        at = None if seconds == _UNKNOWN else now - (self._seconds(now) - seconds) % _UNKNOWN
        return Departure(list(self._nodes)[number], DepartureCause(how), at)

    def count_evicted(self, size_bytes: int) -> None:
        """Record that the cluster has just lost so many bytes, of which no node has another copy."""
        second = int(self.clock() - self._began)
        if not self._totals or self._totals[-1][0] < second:
            if len(self._totals) >= TOTALS_MAX:
                del self._totals[1 : TOTALS_MAX // 2 : 2]
            self._totals.append((second, self._evicted_bytes))
        self._evicted_bytes += size_bytes

    def evicted_bytes_since(self, at: float) -> int:
        """At least the bytes of `count_evicted` since the start of the second that `at` is in."""
        if not self._totals:
            return 0

        later = bisect_left(self._totals, (int(at - self._began) + 1,))
        _, total_bytes = self._totals[max(later - 1, 0)]
        return self._evicted_bytes - total_bytes

    def _seconds(self, at: float) -> int:
        return int(at - self._began) % _UNKNOWN


def _follows_corruption(old: int, how: DepartureCause, seconds: int) -> bool:
    """Whether the entry `old` records a corrupt copy, and the new departure is the eviction of that copy."""
    cause, _, old_seconds = _parts(old)
    is_soon_after = seconds - old_seconds < CORRUPT_EVICTION_WINDOW_S
    return cause == DepartureCause.DAMAGED and how is DepartureCause.EVICTED and is_soon_after


def _parts(entry: int) -> tuple[int, int, int]:
    """The cause, node number and seconds of a table entry."""
    how = entry >> (_TIME_BITS + _NODE_BITS)
    number = entry >> _TIME_BITS
    return how % (1 << _CAUSE_BITS), number % (1 << _NODE_BITS), entry % (1 << _TIME_BITS)
