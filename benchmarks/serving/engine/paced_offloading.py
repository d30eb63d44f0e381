"""vLLM's own CPU offloading on a simulated GPU. Its scheduler, eviction and events are real; a copy only takes time."""

from __future__ import annotations

import time
from typing import Any

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec


class PacedCopies(OffloadingWorker):  # type: ignore[misc]
    """Loads share the simulated bus to the GPU. Saves take no time, as with the other connectors."""

    def __init__(self, block_tokens: int) -> None:
        self._block_tokens = block_tokens
        self._ends: dict[int, float] = {}

    def submit_store(self, job_id: int, _source: Any, _target: Any) -> bool:
        """Begin a copy from the GPU."""
        self._ends[job_id] = 0.0
        return True

    def submit_load(self, job_id: int, _source: Any, target: Any) -> bool:
        """Begin a copy to the GPU."""
        from paced_worker import reserve_bus  # type: ignore[import-not-found]

        self._ends[job_id] = reserve_bus(len(target.block_ids) * self._block_tokens)
        return True

    def get_finished(self) -> list[Any]:
        """The copies that have ended since the last call."""
        ended = [job_id for job_id, end in self._ends.items() if end <= time.monotonic()]
        for job_id in ended:
            del self._ends[job_id]
        return [TransferResult(job_id, success=True) for job_id in ended]

    def wait(self, job_ids: set[int]) -> None:
        """Sleep until these copies have ended."""
        end = max((self._ends.get(job_id, 0.0) for job_id in job_ids), default=0.0)
        time.sleep(max(end - time.monotonic(), 0.0))


class PacedSpec(CPUOffloadingSpec):  # type: ignore[misc]
    """The ``spec_name`` of vLLM's ``OffloadingConnector``."""

    _copies: PacedCopies | None = None

    def get_worker(self, _kv_caches: Any) -> PacedCopies:
        """Replaces the worker that needs CUDA."""
        self._copies = self._copies or PacedCopies(self.tokens_per_block[0])
        return self._copies
