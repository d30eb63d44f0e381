"""Overwrites byte ranges of one disk with zeros.

It works in small batches, so that writes of records (per-chunk metadata) can interleave. Chunk writes wait meanwhile,
so the ranges stay free. After an error they stay queued, and the disk takes no chunks until `resume` has erased them.

Runs on the agent's event loop; the disk's writer thread does the I/O.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor
from typing import Final

from kvmesh.agent.disk.record_writer import RecordWriter
from kvmesh.agent.disk.volume import ERASED_AT_ONCE_BYTES, Volume
from kvmesh.protocol.arena import page_aligned

RANGES_AT_ONCE: Final = 1024

type Range = tuple[int, int, int | None]
"""An offset, a size, and the number of the record to clear afterwards. A plain tuple, since a purge has a million."""

log = logging.getLogger(__name__)


class Eraser:
    """The queue of ranges to be zeroed on one disk, and the background task that drains it."""

    def __init__(
        self, volume: Volume, writer: Executor, records: RecordWriter, on_error: Callable[[OSError], None]
    ) -> None:
        self.task: asyncio.Task[None] | None = None
        """The erasing task; None if there is nothing to erase, or after an error."""

        self._volume = volume
        self._writer = writer
        self._records = records
        self._on_error = on_error
        self._ranges: deque[Range] = deque()

    @property
    def has_failed(self) -> bool:
        """Whether an error has left ranges unerased."""
        return bool(self._ranges) and self.task is None

    def add(self, ranges: Iterable[Range]) -> None:
        """Queue these ranges for erasure in the background."""
        self._ranges.extend(ranges)
        self.resume()

    def resume(self) -> None:
        """Start to erase the queued ranges, including those that an error has left."""
        if self._ranges and self.task is None:
            self.task = asyncio.create_task(self._run())

    async def close(self, within_s: float) -> None:
        """Wait up to `within_s` for the erasing to finish. The rest is erased when the agent next starts."""
        if (task := self.task) is not None:
            await asyncio.wait([task], timeout=within_s)
            task.cancel()

    async def _run(self) -> None:
        batch: list[Range] = []
        try:
            while self._ranges:
                batch = [self._ranges.popleft() for _ in range(min(len(self._ranges), RANGES_AT_ONCE))]
                await self._erase(batch)
                batch = []
        except OSError as error:
            self._on_error(error)
        except Exception as error:
            log.exception("internal error: --disk %s was not erased", self._volume.path)
            self._on_error(OSError(repr(error)))
        finally:
            self._ranges.extend(batch)
            self.task = None

    async def _erase(self, ranges: Sequence[Range]) -> None:
        loop = asyncio.get_running_loop()
        self._records.flush_pending()  # the chunks are marked as deleted before their bytes change
        await loop.run_in_executor(self._writer, self._records.sync)

        extents = _merged(ranges)
        while extents:
            await loop.run_in_executor(self._writer, self._erase_some, extents)
        await loop.run_in_executor(self._writer, self._volume.sync_zeros)

        self._records.clear([record for _, _, record in ranges if record is not None])
        self._records.flush_pending()

    def _erase_some(self, extents: deque[tuple[int, int]]) -> None:
        """In the writer's thread: erase about `ERASED_AT_ONCE_BYTES` from the front of `extents`."""
        erased_bytes = 0
        while extents and erased_bytes < ERASED_AT_ONCE_BYTES:
            start, end = extents.popleft()
            done_bytes = self._volume.erase(start, end - start)
            if start + done_bytes < end:
                extents.appendleft((start + done_bytes, end))
            erased_bytes += done_bytes


def _merged(ranges: Sequence[Range]) -> deque[tuple[int, int]]:
    """The start and end of each run of adjacent ranges, ascending."""
    extents: deque[tuple[int, int]] = deque()
    for start, end in sorted((offset, offset + page_aligned(size)) for offset, size, _ in ranges if size > 0):
        if extents and start <= extents[-1][1]:
            run_start, run_end = extents.pop()
            extents.append((run_start, max(run_end, end)))
        else:
            extents.append((start, end))
    return extents
