"""Runs the ``kvmesh`` command and logs event loop stalls: iterations that use more than 1 ms of CPU time.

Each stall's CPU seconds are appended to the file named by the environment variable ``BENCHMARK_STALLS``.
"""

from __future__ import annotations

import os
import runpy
import selectors
import time
from pathlib import Path
from typing import Any, Final

VARIABLE: Final = "BENCHMARK_STALLS"
STALL_S: Final = 0.001


def _time_iterations(path: Path) -> None:
    select = selectors.EpollSelector.select

    def timed(selector: Any, timeout: float | None = None) -> Any:
        took_s = time.thread_time() - getattr(selector, "returned_at", time.thread_time())
        if took_s > STALL_S:
            with path.open("a") as file:
                print(took_s, file=file)

        events = select(selector, timeout)
        selector.returned_at = time.thread_time()
        return events

    selectors.EpollSelector.select = timed  # type: ignore[assignment,method-assign]


if __name__ == "__main__":
    _time_iterations(Path(os.environ[VARIABLE]))
    runpy.run_module("kvmesh.cli", run_name="__main__")
