"""Bounds the memory of decoded requests, which is up to a hundred times the size of their bodies.

A request is decoded only while the router reads it, which may include a wait for an engine's tokenizer. Requests that
do not fit wait for their turn, holding only their bytes; none is refused. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

type Release = Callable[[], None]


class DecodedMemory:
    """The budget of all decoded requests, in estimated bytes."""

    def __init__(self, bytes_max: int) -> None:
        self.used_bytes = 0
        self._bytes_max = bytes_max
        self._waiting: dict[asyncio.Future[None], int] = {}

    async def reserve(self, size_bytes: int) -> Release:
        """Wait until a request may be read. One beyond half of the budget is read beside small ones only."""
        size_bytes = min(size_bytes, self._bytes_max // 2 + 1)
        release = partial(self._release, size_bytes)
        if self._take(size_bytes, self._bytes_max):
            return release

        turn = asyncio.get_running_loop().create_future()
        self._waiting[turn] = size_bytes
        try:
            await turn
        except asyncio.CancelledError:
            if self._waiting.pop(turn, None) is None:
                release()
            raise
        return release

    def keep(self, size_bytes: int) -> Release | None:
        """Let a request stay decoded while it waits for its engine. None if reading may need the room."""
        if self._waiting or not self._take(size_bytes, self._bytes_max // 4):
            return None
        return partial(self._release, size_bytes)

    def _take(self, size_bytes: int, bytes_max: int) -> bool:
        fits = self.used_bytes + size_bytes <= bytes_max
        if fits:
            self.used_bytes += size_bytes
        return fits

    def _release(self, size_bytes: int) -> None:
        self.used_bytes -= size_bytes
        for turn, wanted_bytes in list(self._waiting.items()):
            if not turn.cancelled() and self._take(wanted_bytes, self._bytes_max):
                del self._waiting[turn]
                turn.set_result(None)
