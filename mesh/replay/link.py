"""The link of a simulated node. Its readers share it evenly, as TCP connections do, and each stops at its deadline."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

_ROUNDING_S: Final = 1e-7


@dataclass(slots=True, eq=False)
class _Transfer:
    left_s: float
    """How long the rest would take on a link of its own."""
    deadline: float
    on_end: Callable[[float], None]


class SimulatedLink:
    """`at(time, call)` schedules a call."""

    def __init__(self, clock: Callable[[], float], at: Callable[[float, Callable[[], None]], None]) -> None:
        self._clock = clock
        self._at = at
        self._transfers: list[_Transfer] = []
        self._counted_s = 0.0
        self._alarm = 0

    def expected_s(self, alone_s: float) -> float:
        """How long a transfer would take beside the current ones, if it takes `alone_s` without them."""
        self._count()
        return alone_s + sum(min(one.left_s, alone_s) for one in self._transfers)

    def send(self, alone_s: float, deadline: float, on_end: Callable[[float], None]) -> None:
        """`on_end` gets the part of `alone_s` that the deadline has cut off."""
        self._count()
        self._transfers.append(_Transfer(alone_s, deadline, on_end))
        self._set_alarm()

    def _count(self) -> None:
        now = self._clock()
        for one in self._transfers:
            one.left_s -= (now - self._counted_s) / len(self._transfers)
        self._counted_s = now

    def _set_alarm(self) -> None:
        self._alarm += 1
        if transfers := self._transfers:
            at = min(min(self._counted_s + one.left_s * len(transfers), one.deadline) for one in transfers)
            self._at(max(at, self._counted_s), partial(self._ring, self._alarm))

    def _ring(self, alarm: int) -> None:
        if alarm == self._alarm:
            self._count()
            over = [one for one in self._transfers if one.left_s <= _ROUNDING_S or one.deadline <= self._counted_s]
            self._transfers = [one for one in self._transfers if one not in over]
            self._set_alarm()
            for one in over:
                one.on_end(one.left_s if one.left_s > _ROUNDING_S else 0.0)
