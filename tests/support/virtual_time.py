"""Virtual time for real agents and drivers on the in-memory network, so that tests wait for no timer and patch none.

The clocks of this process follow real time until a test stops or skips them. Skipping fires each timer of an event loop
in order, at its exact time. It does not wait for threads or other processes: let disks finish their work first.
"""

import asyncio
import time
from collections.abc import Awaitable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from time import monotonic as real_monotonic
from time import time as real_time
from typing import Any, Self
from unittest import mock

TURN_S = 1e-6
"""The duration of one iteration of the loop. Without it, a measured bandwidth would be infinite."""


class VirtualClock:
    """Replaces `time.monotonic` and `time.time` within a ``with`` block."""

    def __init__(self) -> None:
        self._read = real_monotonic  # one attribute, so that other threads never see half of a change
        self._is_stopped = False
        self._patch = mock.patch.multiple(
            time, monotonic=lambda: self._read(), time=lambda: real_time() + self._read() - real_monotonic()
        )

    def __enter__(self) -> Self:
        self._patch.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._patch.stop()

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Within the block, time passes only by `skip`."""
        was_stopped, self._is_stopped = self._is_stopped, True
        self._move(0)
        try:
            yield
        finally:
            self._is_stopped = was_stopped
            self._move(0)

    async def skip(self, work: Awaitable[Any]) -> Any:
        """Await `work`. Whenever the loop would sleep meanwhile, jump to its next timer."""
        selector = asyncio.get_running_loop()._selector  # type: ignore[attr-defined]
        select = selector.select

        def select_or_jump(timeout_s: float | None) -> Any:
            events = select(timeout_s and 0)  # None: there is no timer to jump to
            self._move(TURN_S + (0 if events else timeout_s or 0))
            return events

        with self.stopped(), mock.patch.object(selector, "select", select_or_jump):
            return await work

    def _move(self, seconds: float) -> None:
        now = self._read() + seconds
        ahead_s = now - real_monotonic()
        self._read = (lambda: now) if self._is_stopped else (lambda: real_monotonic() + ahead_s)


class BlockingExecutor(ThreadPoolExecutor):
    """Makes `asyncio.to_thread` take no virtual time."""

    def submit(self, /, *call: Any, **keywords: Any) -> Future[Any]:
        wait([future := super().submit(*call, **keywords)])
        return future


def run_in_virtual_time(work: Awaitable[Any]) -> Any:
    """As `asyncio.run`, for a coroutine that waits only for timers and other tasks."""

    async def main() -> Any:
        asyncio.get_running_loop().set_default_executor(BlockingExecutor(1))
        return await clock.skip(work)

    with VirtualClock() as clock:
        return asyncio.run(main())
