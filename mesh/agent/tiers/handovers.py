"""Lets decode engines wait at a prefill engine's agent for chunks, and for the signal that a prefill has ended.

Signals are numbered. A decode engine long-polls for all of them with one query, however many handovers it waits for.
Runs on the agent's event loop.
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
from kvmesh.protocol.queries.handovers import Signals

WATCHERS_MAX: Final = 256
"""The maximum number of queries that are woken when a chunk arrives, since each new chunk is checked against all of
them. Further queries sleep for up to `CROWDED_WAIT_S`, and then check again."""
CROWDED_WAIT_S: Final = 1.0


class _Signal(NamedTuple):
    number: int
    at: float
    id: str
    end: PrefillEnd


class Handovers:
    """One agent's pending long polls from decode engines, and its recent end-of-prefill signals.

    `holds`: whether this node has a chunk, in any tier.
    """

    def __init__(self, holds: Callable[[bytes], object]) -> None:
        self.is_draining = False
        self._holds = holds
        self._watchers: dict[asyncio.Event, frozenset[bytes]] = {}
        self._signals: deque[_Signal] = deque(maxlen=SIGNALS_MAX)
        self._cursor = time.time_ns() // 1000
        """The sequence number of the last signal. Seeded from the wall clock, so that it grows across restarts."""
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
        """Long-poll for chunks, and return the indexes of the `keys` that this node holds.

        Returns as soon as more than `known` of them are held, a new one arrives, or `wait_s` has passed. Returns None
        if the node is draining and has no new chunks, which makes decode engines of every release stop waiting.
        """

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
        if cursor > self._cursor:  # the agent has restarted, and the wall clock went backwards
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
