"""Reads the chunks of one open disk, and removes those that turn out to be unreadable or corrupt.

A chunk has a lease in the disk's index while a thread reads it. All methods run on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from kvmesh.agent.disk.batches import Found, read_chunks
from kvmesh.agent.disk.health import DiskHealth
from kvmesh.agent.disk.threads import DiskThreads
from kvmesh.agent.disk.verifier import Verifier
from kvmesh.agent.disk.volume import Volume
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.transport.interface import Outcome, Want


class DiskReader:
    """The reads of the disk with this `index`. It adds to the disk's `counts`."""

    def __init__(
        self,
        index: Store,
        volume: Volume,
        threads: DiskThreads,
        verifier: Verifier,
        health: DiskHealth,
        counts: Counter[str],
    ) -> None:
        self._index = index
        self._volume = volume
        self._threads = threads
        self._verifier = verifier
        self._health = health
        self._counts = counts
        self._used: list[bytes] = []
        index.add_owner(self)

    def read(
        self, wants: Sequence[Want], done: Callable[[list[tuple[Outcome, int]]], None], *, is_use: bool = True
    ) -> Future[None]:
        """Read a batch of chunks, or slices of them, in a reader thread.

        `done` is then called on the event loop, with an (outcome, checksum) pair for each chunk. The returned future
        can be cancelled until a thread starts the batch; in that case `done` is not called.
        `is_use`: False if the chunks only move to another node, and keep their age.
        """
        loop = asyncio.get_running_loop()
        leases = [self._lease(want) for want in wants]
        reads = [(lease, want) for lease, want in zip(leases, wants, strict=True) if isinstance(lease, Chunk)]

        def read() -> None:
            loop.call_soon_threadsafe(end, read_chunks(self._volume, reads))

        def end(found: list[Found]) -> None:
            if is_use:
                self._used += [chunk.key for chunk, _ in reads]

            results = iter(found)
            done([self._end_read(lease, next(results)) if isinstance(lease, Chunk) else (lease, 0) for lease in leases])

        def release() -> None:
            for chunk, _ in reads:
                self._index.release(self, chunk)

        def release_if_cancelled(future: Future[None]) -> None:
            if future.cancelled():
                loop.call_soon_threadsafe(release)

        if not reads:
            return without_thread(lambda: end([]))

        future = self._threads.submit(read)
        future.add_done_callback(release_if_cancelled)
        return future

    def take_used(self) -> list[bytes]:
        """The keys of the chunks that were read for a request since the last call."""
        used, self._used = self._used, []
        return used

    def _lease(self, want: Want) -> Chunk | Outcome:
        """Lease the requested chunk for a read, or return the `Outcome` that says why it cannot be read."""
        chunk = self._index.lease(self, want.key, time.monotonic())
        if chunk is None:
            return Outcome.NOT_HELD
        if chunk.size_bytes != want.whole_bytes:
            self._index.release(self, chunk)
            return Outcome.WRONG_SIZE
        return chunk

    def _end_read(self, chunk: Chunk, found: Found) -> tuple[Outcome, int]:
        self._index.release(self, chunk)
        self.check(chunk, found)
        if isinstance(found, int):
            self._counts["read"] += 1
            self._counts["read_bytes"] += chunk.size_bytes
            return Outcome.LANDED, found

        return Outcome.CORRUPT if found is None and chunk.corrupt else Outcome.NOT_HELD, 0

    def check(self, chunk: Chunk, found: Found) -> None:
        """Remove a chunk that is unreadable or corrupt, and update the disk's health."""
        if isinstance(found, OSError):
            self._health.note_error(found)
            self._index.quarantine(chunk)
        if self._index.get(chunk.key) is not chunk:
            return

        if found is not None:
            self._verifier.discard(chunk)
        elif chunk in self._verifier:
            self._index.delete([chunk.key])
            self._health.note_stale_record()
        else:
            self._index.quarantine(chunk)
            self._health.note_corrupt_chunk()


def without_thread(end: Callable[[], None]) -> Future[None]:
    """End a read that needs no I/O. It bypasses the reader threads, which may be hung."""
    future = Future[None]()
    future.set_result(None)
    asyncio.get_running_loop().call_soon(end)
    return future
