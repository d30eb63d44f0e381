"""Runs a worker's loads round-robin on a thread pool. Any thread may submit a load."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from kvmesh.engines.vllm.worker.load_stream import LoadStream

RIVALS_MAX: Final = 8
"""The upper bound on the factor by which a load's time limit is extended when concurrent loads share the network."""

log = logging.getLogger("vllm.kvmesh")


class LoadQueue:
    """Runs loads. If there are more loads than `threads`, they take turns after each piece. So all of them advance, and
    a short load does not wait for the end of long ones. `on_end` is called once for each load."""

    def __init__(self, threads: Executor, on_end: Callable[[LoadStream], None]) -> None:
        self.threads = threads
        self._on_end = on_end
        self._loads: set[LoadStream] = set()
        self._lock = threading.Lock()

    def submit(self, load: LoadStream) -> None:
        """Begin a load, or queue it."""
        with self._lock:
            self._loads.add(load)
            prefills_s = {other: other.job.pace.prefill_s for other in self._loads if other.job.pace is not None}

        total_s = sum(prefills_s.values())
        for other, prefill_s in prefills_s.items():
            other.rivals = max(other.rivals, min(len(prefills_s), total_s / prefill_s, RIVALS_MAX))
        self.threads.submit(self._run, load)

    def _run(self, load: LoadStream) -> None:
        try:
            if not load.run(lambda: len(self._loads)):
                self.threads.submit(self._run, load)
                return
        except Exception:
            if not load.cancelled.is_set():  # a worker that closes takes no more work
                log.exception("internal error in kvmesh: a load failed; its tokens are recomputed")

        with self._lock:
            self._loads.remove(load)
        self._on_end(load)
