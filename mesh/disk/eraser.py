"""Overwrites ranges of one disk with zeros, piece by piece, so that records are written in between. The disk writes no
chunk meanwhile, so the ranges stay free. Runs on the agent's loop; the disk's writer thread does the I/O."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Executor

from kvmesh.store.extents import page_aligned


class Eraser:
    """`erase`: see `Volume.erase`. `on_erased` gets the record of a range that is done."""

    def __init__(
        self,
        writer: Executor,
        erase: Callable[[int, int], int],
        on_erased: Callable[[int], None],
        on_error: Callable[[OSError], None],
    ) -> None:
        self.task: asyncio.Task[None] | None = None
        """The erasing task; None if there is nothing to erase."""
        self.has_failed = False
        self._writer, self._erase, self._on_erased, self._on_error = writer, erase, on_erased, on_error
        self._ranges: deque[tuple[int, int, int | None]] = deque()

    def add(self, offset: int, size_bytes: int, record: int | None = None) -> None:
        """Erase a range soon."""
        self._ranges.append((offset, page_aligned(size_bytes), record))
        self.task = self.task or asyncio.create_task(self._run())

    def add_free(self, ranges: Iterable[tuple[int, int]]) -> None:
        """As `add`, for page-aligned ranges without a record: (offset, size) each."""
        self._ranges.extend((offset, size_bytes, None) for offset, size_bytes in ranges)
        self.task = self.task or asyncio.create_task(self._run())

    async def close(self, within_s: float) -> None:
        """Wait up to `within_s` for the erasing to finish. The next start erases the rest."""
        if (task := self.task) is not None:
            await asyncio.wait([task], timeout=within_s)
            task.cancel()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._ranges:
                offset, size_bytes, record = self._ranges.popleft()
                while size_bytes > 0:
                    done = await loop.run_in_executor(self._writer, self._erase, offset, size_bytes)
                    offset, size_bytes = offset + done, size_bytes - done
                if record is not None:
                    self._on_erased(record)
        except OSError as error:
            self._ranges.clear()  # the next start tries again
            self.has_failed = True
            self._on_error(error)
        except Exception:
            self.has_failed = True  # so that no purge counts on the range
            raise
        finally:
            self.task = None
