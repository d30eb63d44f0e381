"""The thread that periodically checks whether the agent of an idle client is still running.

Any client call detects an exited agent. But an engine may make no call for hours. If its agent has exited,
the kernel cannot free the arena's memory while the engine has it mapped. The check itself is a callback, so this module
is independent of connections.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable
from typing import Final

from kvmesh.base.supervisor import supervised_thread

WATCH_INTERVAL_S: Final = 2.0


class Watchdog:
    """Periodically calls the bound method `check` in a background thread.

    Stops when `check` returns False, its object is garbage-collected, or `close` is called.
    """

    def __init__(self, check: Callable[[], bool]) -> None:
        self._end = threading.Event()
        self._thread = supervised_thread("kvmesh-watch", functools.partial(_run, weakref.WeakMethod(check), self._end))
        with contextlib.suppress(RuntimeError):  # out of threads; the next client call still detects an exit
            self._thread.start()

    def close(self) -> None:
        """End the thread, and wait for it."""
        self._end.set()
        if self._thread.ident is not None and self._thread is not threading.current_thread():
            self._thread.join()


def _run(check: weakref.WeakMethod[Callable[[], bool]], end: threading.Event) -> None:
    while not end.wait(WATCH_INTERVAL_S):
        method = check()
        if method is None or not method():
            return
        del method
