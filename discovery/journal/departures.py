"""Logs how chunks were lost: which node had the last copy, and when and why that copy disappeared.

This explains a cache miss for a prompt that was in the mesh before. The journals contain each eviction, and a node that
fails or restarts loses all that it held. Each departure is 8 bytes in a table of fixed size:

    index: 19 bits of the key    entry: 28 bits of the key | cause (2) | node (12) | seconds (22)

A new departure replaces an older one with the same index, so the table has about the last `DEPARTURES_MAX`. Keys are
hashes, so two chunks hardly ever agree in these 47 bits. The clock is passed to the constructor. One thread: the loop
of discovery.
"""

from __future__ import annotations

import enum
import struct
from array import array
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

DEPARTURES_MAX: Final = 1 << 19
"""The slots of the table: 4 MiB, allocated at the first departure."""
CORRUPT_EVICTION_WINDOW_S: Final = 60
"""A node evicts a corrupt copy soon after it is detected. An eviction within this time is attributed to that."""

_CAUSE_BITS: Final = 2
_NODE_BITS: Final = 12
_TIME_BITS: Final = 22
_UNKNOWN: Final = (1 << _TIME_BITS) - 1
"""Stands for an unknown time. Seconds are counted modulo this."""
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
    """The time on the log's clock, to the second. None if the loss was before this process followed the node."""


class DepartureLog:
    """The last departures that one process has seen."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._began = clock()
        self._table = array("Q")
        self._nodes: dict[str, int] = {}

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
            # This is the first departure, or the node numbers are used up: start with an empty table.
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
        """The last departure of a copy of `key`; None when the log has none."""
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
