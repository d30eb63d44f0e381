"""The thread that periodically checks whether the agent of an idle client is still running.

A call notices this by itself. But an engine may make no call for hours. If its agent has exited, the kernel keeps all
memory of the arena as long as the engine has it mapped. Knows nothing of connections: it only calls a function.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable
from typing import Final

from kvmesh.transport.supervisor import supervised_thread

WATCH_INTERVAL_S: Final = 2.0


class Watchdog:
    """Calls a method of an object until it returns False, the object is gone, or `close` is called."""

    def __init__(self, check: Callable[[], bool]) -> None:
        self._end = threading.Event()
        self._thread = supervised_thread("kvmesh-watch", functools.partial(_run, weakref.WeakMethod(check), self._end))
        with contextlib.suppress(RuntimeError):  # no thread can be started: then the next call notices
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
