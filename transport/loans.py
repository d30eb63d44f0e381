"""Chunks on loan: taken from the source, and kept until their bytes are sent.

A frame is sent without a copy. So the chunk must not change until the kernel has the frame, or the frame is dropped.
Until then the sender keeps a reference to the buffer, in any thread. Each loan is therefore exported as a numpy array
that nothing else refers to. When the array is freed, no frame is left and the loan can be released. The thread that
frees it only records this. The source belongs to the loop, which checks every `LOANS_LOOK_S` and releases the recorded
loans.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, cast

import numpy as np

from kvmesh.transport.interface import BringingSource, ChunkSource, Loan

LOANS_LOOK_S: Final = 0.01
"""How often a holder checks which chunks on loan have been sent. A callback for each would wake the loop for each
frame."""


log = logging.getLogger(__name__)


def lend(source: ChunkSource | None, key: bytes) -> Loan | None:
    """The chunk `key` from `source`; None if it does not have the chunk, or fails."""
    if source is None:
        return None
    try:
        return source.lend(key)
    except Exception:
        log.exception("internal error in the chunk source")
        return None


def bring(source: ChunkSource | None, keys: Sequence[bytes]) -> asyncio.Future[Any] | None:
    """Have `source` bring these chunks into the arena, if it can. None: there is nothing to wait for. The result must
    not be cancelled: others may wait for it."""
    if not hasattr(source, "bring"):
        return None
    try:
        return cast(BringingSource, source).bring(keys)
    except Exception:
        log.exception("internal error in the chunk source")
        return None


def suspect(source: ChunkSource | None, key: bytes) -> None:
    """Ask `source` to verify its chunk `key`."""
    if source is not None:
        try:
            source.suspect(key)
        except Exception:
            log.exception("internal error in the chunk source")


class LoansOut:
    """The loans whose bytes may still be sent. Runs on the loop, except `_sent`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._out: dict[int, tuple[weakref.ref[Any], Loan]] = {}
        """By the id of the weak reference, which calls `_sent` when the array is freed."""
        self._dead: deque[Loan] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._none_out = asyncio.Event()
        self._none_out.set()

    def export(self, loan: Loan) -> memoryview:
        """Its bytes, to be sliced and sent. The loan is released when the view and all its slices are freed."""
        array = np.frombuffer(loan.buffer, np.uint8)
        reference = weakref.ref(array, self._sent)
        self._out[id(reference)] = reference, loan
        if self._timer is None:
            self._timer = self._loop.call_later(LOANS_LOOK_S, self._release)
        self._none_out.clear()
        return array.data

    def _sent(self, reference: weakref.ref[Any]) -> None:
        """Called in the thread that freed the array."""
        self._dead.append(self._out[id(reference)][1])  # first, so that the loan is always in one of the two
        del self._out[id(reference)]

    async def all_back(self) -> None:
        """Wait until all loans are released."""
        await self._none_out.wait()

    def _release(self) -> None:
        """Release what is sent, and check again later if there was anything."""
        some = bool(self._dead or self._out)
        self._timer = self._loop.call_later(LOANS_LOOK_S, self._release) if some else None
        while self._dead:
            self._dead.popleft().release()
        if not self._out and not self._dead:
            self._none_out.set()
