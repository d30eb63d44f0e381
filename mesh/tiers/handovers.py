"""Lets decode engines wait at a prefill engine's agent for chunks, and for the signal that a prefill has ended.

Signals are numbered. A decode engine follows all of them with one query, however many handovers it waits for. Runs on
the agent's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Literal, NamedTuple

from kvmesh.protocol.handover import PREFILL_WAIT_S_MAX, SIGNALS_MAX, PrefillEnd
from kvmesh.protocol.queries import Signals

WATCHERS_MAX: Final = 256
"""Waiting queries that each new chunk is checked against. Further queries poll after `CROWDED_WAIT_S`."""
CROWDED_WAIT_S: Final = 1.0


class _Signal(NamedTuple):
    number: int
    at: float
    id: str
    end: PrefillEnd


class Handovers:
    """The waiting queries and the signals of one agent. `holds`: whether this node has a chunk, in any tier."""

    def __init__(self, holds: Callable[[bytes], object]) -> None:
        self.is_draining = False
        self._holds = holds
        self._watchers: dict[asyncio.Event, frozenset[bytes]] = {}
        self._signals: deque[_Signal] = deque(maxlen=SIGNALS_MAX)
        self._cursor = time.time_ns() // 1000
        """The number of the last signal. It starts at the clock, to exceed those sent before a restart."""
        self._signalled = asyncio.Event()

    def admitted(self, key: bytes) -> None:
        """Wake the queries that wait for this chunk, which has just entered memory."""
        for arrived, keys in self._watchers.items():
            if key in keys:
                arrived.set()

    def end(self, handover_id: str, end: PrefillEnd) -> None:
        """Signal that no more chunks of this handover will come."""
        self._cursor += 1
        self._signals.append(_Signal(self._cursor, time.monotonic(), handover_id, end))
        self._wake_listeners()

    def drain(self) -> None:
        """End all handovers, because a draining node stores no more chunks."""
        self.is_draining = True
        self._wake_listeners()
        for arrived in self._watchers:
            arrived.set()

    async def wait_for(self, keys: Sequence[bytes], known: int, wait_s: float) -> list[int] | None:
        """The indexes of the held `keys`, once more than `known` are held, a new one arrives, or `wait_s` has passed.
        None if a drain makes waiting futile: decode engines of every release then stop waiting."""

        def held() -> list[int]:
            return [index for index, key in enumerate(keys) if self._holds(key)]

        indexes = held()
        if len(indexes) > known or not wait_s:
            return indexes

        if not self.is_draining:
            await self._watch(keys, wait_s)

        indexes = held()
        if self.is_draining and len(indexes) <= known:
            return None
        return indexes

    async def signals(self, cursor: int, wait_s: float) -> Signals:
        """The recent signals after the number `cursor`, as soon as there is one, or after `wait_s`."""
        if cursor > self._cursor:  # the clock went back between two starts
            cursor = 0
        if cursor == self._cursor and not self.is_draining:
            await _wait(self._signalled, wait_s)

        oldest = time.monotonic() - PREFILL_WAIT_S_MAX
        new = itertools.takewhile(lambda signal: signal.number > cursor and signal.at > oldest, reversed(self._signals))
        state: Literal["draining", "up"] = "draining" if self.is_draining else "up"
        return Signals(state, self._cursor, {signal.id: signal.end for signal in new})

    async def _watch(self, keys: Sequence[bytes], wait_s: float) -> None:
        """Wait until one of `keys` arrives, for at most `wait_s`."""
        if len(self._watchers) >= WATCHERS_MAX:
            await asyncio.sleep(min(wait_s, CROWDED_WAIT_S))
            return

        arrived = asyncio.Event()
        self._watchers[arrived] = frozenset(keys)
        try:
            await _wait(arrived, wait_s)
        finally:
            del self._watchers[arrived]

    def _wake_listeners(self) -> None:
        self._signalled.set()
        self._signalled = asyncio.Event()


async def _wait(event: asyncio.Event, wait_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            await event.wait()
