"""Runs trials at the same time. The threads are daemons, so that Ctrl-C does not wait for an engine's response."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future


class Once[T]:
    """Values that the first thread to need them computes, while the others wait. After an error the next one tries."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, threading.Lock] = {}
        self._values: dict[Hashable, T] = {}

    def get(self, key: Hashable, compute: Callable[[], T]) -> T:
        """The value of this key."""
        with self._locks.setdefault(key, threading.Lock()):
            if key not in self._values:
                self._values[key] = compute()
            return self._values[key]


def run_in_threads[T](jobs: Sequence[Callable[[], T]], threads: int) -> list[T]:
    """The results of all jobs, which start in their order."""
    futures: list[Future[T]] = [Future() for _ in jobs]
    waiting = iter(list(zip(jobs, futures, strict=True)))

    def work() -> None:
        for job, future in waiting:
            try:
                future.set_result(job())
            except Exception as error:  # noqa: BLE001 - the calling thread raises it
                future.set_exception(error)

    for _ in range(min(threads, len(jobs))):
        threading.Thread(target=work, name="kvmesh-answers", daemon=True).start()
    return [future.result() for future in futures]
