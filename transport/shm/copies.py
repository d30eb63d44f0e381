"""Copies a list of runs from a mapped arena in the transport's copy threads, and hashes them on the way.

Copying releases the GIL. To reacquire it, a thread has to wait for the event loop, so it copies in large steps. The
runs are partitioned into one share per thread. A share consists of whole chunks, because each chunk has a single
checksum. If there is so little data that waking a thread would take longer, it is copied directly on the event loop.

The caller owns the mapping and the threads. Transfers are created and awaited on the event loop; `_copy` runs in a copy
thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor
from typing import Final

from kvmesh.base.errors import UnreachableError
from kvmesh.base.units import MIB
from kvmesh.transport.hashed_buffer import hashed_buffer
from kvmesh.transport.limits import COPY_ON_LOOP_BYTES_MAX, COPY_THREADS
from kvmesh.transport.onesided.contract import CopyRun, Transfer

COPY_STEP_BYTES: Final = 4 * MIB
"""The number of bytes copied and hashed in one step. Cancellation is checked between steps."""
COPY_PAST_CACHE_BYTES_MIN: Final = 8 * MIB
"""Copies of at least this size bypass the CPU cache, since their first bytes would be evicted before the copy ends."""


class ShmTransfer(Transfer):
    """One list of runs that is being copied from shared memory."""

    def __init__(self, arena: memoryview, runs: Sequence[CopyRun], threads: Executor) -> None:
        """`arena`: the mapping of the holder's arena. Every run lies in it."""
        self._loop = asyncio.get_running_loop()
        self._stopping = threading.Event()
        self._complete = True
        self._quiet = asyncio.Event()

        size_bytes = sum(run.into.nbytes for run in runs)
        self._past_cache = size_bytes >= COPY_PAST_CACHE_BYTES_MIN
        if size_bytes <= COPY_ON_LOOP_BYTES_MAX:
            _copy(arena, runs, self._stopping, past_cache=False)
            self._quiet.set()
            return

        share_bytes = -(-size_bytes // COPY_THREADS)  # rounded up
        all_shares = list(shares(runs, share_bytes))
        self._lock = threading.Lock()
        self._left = len(all_shares)
        for share in all_shares:
            threads.submit(self._copy_share, arena, share)

    @property
    def done(self) -> bool:
        """Whether all copy threads have finished with this transfer."""
        return self._quiet.is_set()

    async def wait(self) -> None:
        await self._quiet.wait()
        if not self._complete:
            raise UnreachableError("the copy was cancelled: the peer is gone")

    async def stop(self) -> None:
        """As `Transfer.stop`. It waits for each thread's current copy step, and for work queued ahead in the pool."""
        self.give_up()
        await self._quiet.wait()

    def give_up(self) -> None:
        """Tell the threads to stop copying, without waiting for them."""
        self._stopping.set()

    def _copy_share(self, arena: memoryview, share: Sequence[CopyRun]) -> None:
        """Copy one share, in a copy thread. The thread that finishes last wakes the event loop, once per transfer."""
        copied = False
        try:
            copied = _copy(arena, share, self._stopping, past_cache=self._past_cache)
        finally:
            with self._lock:
                self._complete &= copied
                self._left -= 1
                is_last = not self._left
            if is_last:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(self._quiet.set)


def shares(runs: Sequence[CopyRun], share_bytes: int) -> Iterator[Sequence[CopyRun]]:
    """Cut `runs` into shares of about this size, but never between two runs of one chunk."""
    start = 0
    taken_bytes = 0
    for at, run in enumerate(runs):
        is_same_chunk = at > 0 and run.hashed_buffer is not None and run.hashed_buffer is runs[at - 1].hashed_buffer
        if taken_bytes >= share_bytes and not is_same_chunk:
            yield runs[start:at]
            start = at
            taken_bytes = 0
        taken_bytes += run.into.nbytes
    yield runs[start:]


def _copy(arena: memoryview, runs: Sequence[CopyRun], stopping: threading.Event, *, past_cache: bool) -> bool:
    """Copy and hash. Returns False if it was stopped before the end."""
    for run in runs:
        into = run.hashed_buffer or hashed_buffer(run.into)
        end = run.remote_offset + run.into.nbytes
        for at in range(run.remote_offset, end, COPY_STEP_BYTES):
            if stopping.is_set():
                return False
            into.copy(arena[at : min(at + COPY_STEP_BYTES, end)], past_cache)
    return True
