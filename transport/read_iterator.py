"""Read helpers that all transports share: validation of the requested chunks, and an iterator over the results.

Runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

from kvmesh.base.errors import CallerError
from kvmesh.transport.interface import CancelRead, Landing, OnLandings, OnReadEnded, Reading, Slice, Transport, Want
from kvmesh.transport.limits import (
    CHAIN_CHUNKS_MAX,
    CHUNK_BYTES_MAX,
    KEY_BYTES,
    READ_GRACE_S,
    SLICE_RUNS_MAX,
    SLICES_PER_READ_MAX,
)


def check_wants(wants: Sequence[Want]) -> None:
    """Validate the chunks, buffers and slices of a read. Raises `CallerError` if no transport could serve it."""
    if len(wants) > CHAIN_CHUNKS_MAX:
        raise CallerError(f"a read has {len(wants)} chunks: the limit is {CHAIN_CHUNKS_MAX}")
    for want in wants:
        if len(want.key) != KEY_BYTES:
            raise CallerError(f"a chunk key must have {KEY_BYTES} bytes, not {len(want.key)}")
        if want.into.readonly or not want.into.c_contiguous or not 0 < want.into.nbytes <= CHUNK_BYTES_MAX:
            raise CallerError(
                f"a chunk must be read into a writable, contiguous buffer of 1 to {CHUNK_BYTES_MAX} bytes"
            )

    parts = set()
    for want in wants:
        if want.part is not None:
            parts.add((want.part, want.chunk_bytes))
            if want.into.nbytes != want.part.bytes:
                raise CallerError(
                    f"a part of {want.part.bytes} bytes needs a buffer of that size, not {want.into.nbytes}"
                )

    for part, chunk_bytes in parts:
        _check_part(part, chunk_bytes)
    if len({part for part, _ in parts}) > SLICES_PER_READ_MAX:
        raise CallerError(f"more than {SLICES_PER_READ_MAX} different slices in one read")


def _check_part(part: Slice, chunk_bytes: int) -> None:
    has_runs = part.run_bytes > 0 and 1 <= part.count <= SLICE_RUNS_MAX
    if not has_runs or (part.count > 1 and part.stride_bytes < part.run_bytes):
        raise CallerError(f"a slice must have 1 to {SLICE_RUNS_MAX} non-empty runs that do not overlap, not {part}")
    if part.offset_bytes < 0 or not 0 <= part.stride_bytes <= CHUNK_BYTES_MAX:
        raise CallerError(f"a slice must lie within its chunk, not {part}")
    if part.end > chunk_bytes or chunk_bytes > CHUNK_BYTES_MAX:
        raise CallerError(f"{part} ends beyond its chunk of {chunk_bytes} bytes")


class ReadIterator(Reading):
    """Adapts the callbacks of `Transport.start` to an asynchronous iterator over the per-chunk results."""

    def __init__(self, count: int, deadline_s: float, start: Callable[[OnLandings, OnReadEnded], CancelRead]) -> None:
        """`start` begins the read of `count` chunks."""
        self._loop = asyncio.get_running_loop()
        self._left = count
        self._landed: list[Landing] = []
        self._waiter: asyncio.Future[None] | None = None
        self._over = False
        """Whether iteration has ended. Results that arrive after that are ignored."""
        self._quiet = asyncio.Event()
        """Set when no buffer of the read can be written any more."""

        ends_s = self._loop.time() + max(0.0, deadline_s)
        self._cancel = start(self._put, self._ended)  # it may raise, so the timer starts after it
        self._timer = self._loop.call_at(ends_s, self._expire)

    def __aiter__(self) -> AsyncIterator[list[Landing]]:
        return self

    async def __anext__(self) -> list[Landing]:
        while not self._landed:
            if self._over:
                raise StopAsyncIteration
            assert self._waiter is None, "a read has one consumer"
            self._waiter = self._loop.create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None

        landed = self._landed
        self._landed = []
        return landed

    async def close(self) -> None:
        self._landed = []
        self._end()
        await self._quiet.wait()

    def _put(self, landings: list[Landing]) -> None:
        if self._over:
            return

        self._landed += landings
        self._left -= len(landings)
        assert self._left >= 0, "more landings than wants"
        if not self._left:
            self._end()
        self._wake()

    def _expire(self) -> None:
        """Cancel the read at its deadline. The transport still reports the chunks received so far, then ends it."""
        self._timer = self._loop.call_later(READ_GRACE_S, self._end)
        self._stop()

    def _end(self) -> None:
        if not self._over:
            self._over = True
            self._timer.cancel()
            # Defer the cancel: a read usually ends by itself with its last result, which leaves nothing to cancel.
            self._loop.call_soon(self._stop)
            self._wake()

    def _stop(self) -> None:
        cancel = self._cancel
        self._cancel = ended_already
        cancel()

    def _ended(self) -> None:
        self._quiet.set()
        self._cancel = ended_already  # avoids a reference cycle
        self._end()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def iterated(transport: Transport, address: str, wants: Sequence[Want], deadline_s: float) -> ReadIterator:
    """The implementation of `Transport.read` that all transports share."""

    def start(landed: OnLandings, ended: OnReadEnded) -> CancelRead:
        lease_s = max(0.0, deadline_s) + READ_GRACE_S
        return transport.start(address, wants, lease_s=lease_s, landed=landed, ended=ended)

    return ReadIterator(len(wants), deadline_s, start)


def ended_already() -> None:
    """The cancel function of a read that has already ended: a no-op."""
