"""Daemon threads for the I/O of one disk. On a failing disk a call may never return, so neither the event loop
nor process exit may wait for these threads. `ThreadPoolExecutor` is unsuitable, because it joins its threads at
exit."""

from __future__ import annotations

import asyncio
import functools
import queue
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

from kvmesh.base.supervisor import supervised_thread


class DiskThreads(Executor):
    """An executor with `count` daemon threads, which start the submitted calls in FIFO order."""

    def __init__(self, count: int, name: str) -> None:
        self._calls: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any] | None]] = queue.SimpleQueue()
        self._began_s: dict[int, float] = {}
        """By thread: when its current call began."""
        self._threads = [supervised_thread(name, functools.partial(self._work, number)) for number in range(count)]
        for thread in self._threads:
            thread.start()

    def submit(self, call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:
        """See `Executor.submit`."""
        future: Future[Any] = Future()
        self._calls.put((future, lambda: call(*arguments, **named)))
        return future

    def busy_s(self) -> float:
        """How long the oldest running call has taken so far."""
        began_s = list(self._began_s.values())
        return time.monotonic() - min(began_s) if began_s else 0.0

    async def end(self, within_s: float) -> bool:
        """End the threads after their queued calls. False if that takes longer than `within_s` seconds."""
        ended = [Future[None]() for _ in self._threads]
        for future in ended:
            self._calls.put((future, None))
        _, waiting = await asyncio.wait([asyncio.wrap_future(future) for future in ended], timeout=within_s)
        return not waiting

    def _work(self, number: int) -> None:
        while self._do(number, *self._calls.get()):
            pass

    def _do(self, number: int, future: Future[Any], call: Callable[[], Any] | None) -> bool:
        """Run one call, in its own frame so that its buffers are released on return. False: end the thread."""
        if not future.set_running_or_notify_cancel():
            return True

        self._began_s[number] = time.monotonic()
        try:
            result = None if call is None else call()
        except Exception as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)
        else:
            future.set_result(result)

        del self._began_s[number]
        return call is not None
