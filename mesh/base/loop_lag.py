"""Keeps a process that is short of CPU from taking its own delays for those of others.

One turn of a starved event loop can take seconds, and a connection or a call needs several turns. An ordinary timeout
then expires although the response has long been in the socket.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

TURNS_MIN: Final = 20
"""About twice the turns of an HTTP request on a new connection."""
LAG_S_MIN: Final = 0.5
LAGS_MAX: Final = 5
LAGS_WINDOW_S: Final = 60.0


@asynccontextmanager
async def timeout_without_lag(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but the time by which the loop is late does not count."""
    async with asyncio.timeout(None) as deadline:
        countdown = _Countdown(deadline, seconds / TURNS_MIN)
        try:
            yield
        finally:
            countdown.cancel()


class _Countdown:
    """Expires `deadline` after `TURNS_MIN` timers in a row. A closure would be a reference cycle, which keeps each
    request's task until the next full garbage collection."""

    def __init__(self, deadline: asyncio.Timeout, slice_s: float) -> None:
        self._deadline = deadline
        self._slice_s = slice_s
        self._count_down(TURNS_MIN)

    def cancel(self) -> None:
        self._timer.cancel()

    def _count_down(self, slices_left: int) -> None:
        if slices_left:
            self._timer = asyncio.get_running_loop().call_later(self._slice_s, self._count_down, slices_left - 1)
        else:
            self._deadline.reschedule(0)


class LoopLag:
    """Measures how late the event loop is. `on_lag` is called with each delay of `LAG_S_MIN` or more."""

    def __init__(self, on_lag: Callable[[float], None]) -> None:
        self._on_lag = on_lag
        self._due_at = math.inf
        self._lagged_at: deque[float] = deque(maxlen=LAGS_MAX)

    @property
    def is_lasting(self) -> bool:
        """Whether the loop was late `LAGS_MAX` times within the last `LAGS_WINDOW_S`."""
        return len(self._lagged_at) == LAGS_MAX and time.monotonic() - self._lagged_at[0] < LAGS_WINDOW_S

    async def watch(self) -> None:
        """Never returns."""
        while True:
            self._due_at = time.monotonic() + LAG_S_MIN / 2
            await asyncio.sleep(LAG_S_MIN / 2)
            self.check()

    def check(self) -> None:
        """Account for the lag so far. Call it before judging others: `watch` may not have had its turn yet."""
        now = time.monotonic()
        lag_s = now - self._due_at
        if lag_s >= LAG_S_MIN:
            self._due_at = now
            self._lagged_at.append(now)
            self._on_lag(lag_s)
