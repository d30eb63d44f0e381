"""Borrows chunks from the source, and keeps them until their bytes are sent.

A frame is sent without a copy. So the chunk must not change until the kernel has the frame, or the frame is dropped.
Until then the sender keeps a reference to the buffer, in any thread. Each loan is therefore exported as a numpy array
that nothing else refers to. When the array is freed, no frame is left and the loan can be released. The thread that
frees it only records this. The source may only be used on the event loop, which polls every `LOANS_LOOK_S` and
releases the recorded loans.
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
"""How often a holder checks which chunks on loan have been sent. It polls because callbacks would wake the event loop
for every frame."""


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
    """Ask `source` to load these chunks into the arena, if it can. Returns None if there is nothing to wait for.
    The future must not be cancelled, because others may wait for it."""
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
    """Tracks the lent chunks that queued frames may still refer to. Runs on the event loop, except for `_sent`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._out: dict[int, tuple[weakref.ref[Any], Loan]] = {}
        """Each loan with a weak reference to its array, by the id of that reference. Freeing the array calls
        `_sent`."""
        self._releasable: deque[Loan] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._none_out = asyncio.Event()
        self._none_out.set()

    def export(self, loan: Loan) -> memoryview:
        """A view of the loan's bytes, to slice and send. The loan is released when the view and all its slices are
        freed."""
        array = np.frombuffer(loan.buffer, np.uint8)
        reference = weakref.ref(array, self._sent)
        self._out[id(reference)] = reference, loan

        if self._timer is None:
            self._timer = self._loop.call_later(LOANS_LOOK_S, self._release)
        self._none_out.clear()
        return array.data

    def _sent(self, reference: weakref.ref[Any]) -> None:
        """Weak reference callback: queue the loan for release. Runs in whichever thread freed the array."""
        # Append before deleting, so that the event loop always finds the loan in `_out` or `_releasable`.
        self._releasable.append(self._out[id(reference)][1])
        del self._out[id(reference)]

    async def all_back(self) -> None:
        """Wait until all loans are released."""
        await self._none_out.wait()

    def _release(self) -> None:
        """Release the loans whose bytes have been sent, and re-arm the timer unless there were no loans at all."""
        if self._releasable or self._out:
            self._timer = self._loop.call_later(LOANS_LOOK_S, self._release)
        else:
            self._timer = None

        while self._releasable:
            self._releasable.popleft().release()
        if not self._out and not self._releasable:
            self._none_out.set()
