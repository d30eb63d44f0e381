"""Runs the long-lived tasks and threads of every process, so that none dies silently.

An unexpected exception is logged and counted, and the work starts again. Work that cannot start again reports with
`failed`, which fails ``/healthz``. ``tests/test_supervision.py`` fails if a long-lived task is started in another way.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

RESTART_S_MIN: Final = 0.1
RESTART_S_MAX: Final = 10.0

errors: Final[Counter[str]] = Counter()
"""The unexpected exceptions in this process, counted by task name."""
faults: Final[weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, str]] = weakref.WeakKeyDictionary()
"""For each event loop with a fatal failure, why its node must be restarted."""

log = logging.getLogger(__name__)


def supervised_task(name: str, work: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
    """Run `work` in a task. If it raises, log the error and restart it with exponential backoff."""

    async def run() -> None:
        for pause_s in _pauses():
            try:
                await work()
                return
            except Exception as error:  # noqa: BLE001 - it is logged
                _count(name, error, "it restarts")
            await asyncio.sleep(pause_s)

    return asyncio.create_task(run(), name=name)


def supervised_thread(name: str, work: Callable[[], object]) -> threading.Thread:
    """Like `supervised_task`, but returns a daemon thread, which the caller starts."""

    def run() -> None:
        for pause_s in _pauses():
            try:
                work()
                return
            except Exception as error:  # noqa: BLE001 - it is logged
                _count(name, error, "it restarts")
            time.sleep(pause_s)

    return threading.Thread(target=run, name=name, daemon=True)


def report_error(task: asyncio.Task[Any]) -> None:
    """A done callback for fire-and-forget tasks, which logs and counts the task's exception, if any."""
    if task.cancelled():
        return

    error = task.exception()
    if error is not None:
        _count(getattr(task.get_coro(), "__qualname__", "a task"), error, "its work is incomplete")


def failed(name: str, error: Exception, loop: asyncio.AbstractEventLoop) -> None:
    """Report that work which cannot restart has failed. Any thread may call this."""
    faults[loop] = f"{name} has failed: restart this process"
    _count(name, error, "restart this process")


def _count(name: str, error: BaseException, outcome: str) -> None:
    errors[name] += 1
    log.error("internal error in kvmesh: %s failed; %s", name, outcome, exc_info=error)


def _pauses() -> Iterator[float]:
    pause_s = RESTART_S_MIN
    while True:
        yield pause_s
        pause_s = min(2 * pause_s, RESTART_S_MAX)
