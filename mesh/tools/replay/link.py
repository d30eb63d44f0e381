"""The network link of a simulated node. Concurrent transfers share its bandwidth equally, as TCP connections do, and
each is aborted at its deadline."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

_ROUNDING_S: Final = 1e-7


@dataclass(slots=True, eq=False)
class _Transfer:
    left_s: float
    """The remaining transfer time if this transfer had the whole link to itself."""
    deadline: float
    on_end: Callable[[float], None]


class SimulatedLink:
    """The outgoing link of one node. `at(time, call)` schedules a call."""

    def __init__(self, clock: Callable[[], float], at: Callable[[float, Callable[[], None]], None]) -> None:
        self._clock = clock
        self._at = at
        self._transfers: list[_Transfer] = []
        self._counted_s = 0.0
        self._alarm = 0

    def expected_s(self, alone_s: float) -> float:
        """How long a transfer that takes `alone_s` on an idle link would take alongside the current transfers."""
        self._advance()
        return alone_s + sum(min(transfer.left_s, alone_s) for transfer in self._transfers)

    def send(self, alone_s: float, deadline: float, on_end: Callable[[float], None]) -> None:
        """Start a transfer that takes `alone_s` on an idle link. When it completes or hits `deadline`, `on_end` is
        called with the unfinished part of `alone_s` (0 if it completed)."""
        self._advance()
        self._transfers.append(_Transfer(alone_s, deadline, on_end))
        self._set_alarm()

    def _advance(self) -> None:
        """Account for the progress of all transfers since the last call."""
        now = self._clock()
        for transfer in self._transfers:
            transfer.left_s -= (now - self._counted_s) / len(self._transfers)
        self._counted_s = now

    def _set_alarm(self) -> None:
        """Schedule `_ring` for when the next transfer ends. This invalidates the earlier alarm."""
        self._alarm += 1
        transfers = self._transfers
        if transfers:
            at = min(
                min(self._counted_s + transfer.left_s * len(transfers), transfer.deadline) for transfer in transfers
            )
            self._at(max(at, self._counted_s), partial(self._ring, self._alarm))

    def _ring(self, alarm: int) -> None:
        if alarm != self._alarm:
            return

        self._advance()
        ended = [
            transfer
            for transfer in self._transfers
            if transfer.left_s <= _ROUNDING_S or transfer.deadline <= self._counted_s
        ]
        self._transfers = [transfer for transfer in self._transfers if transfer not in ended]
        self._set_alarm()

        for transfer in ended:
            cut_s = transfer.left_s if transfer.left_s > _ROUNDING_S else 0.0
            transfer.on_end(cut_s)
