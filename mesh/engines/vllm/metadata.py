"""Adapters to vLLM's types: the metadata that it carries between scheduler and workers, and its block pool."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from vllm.distributed.kv_transfer.kv_connector.v1 import base

from kvmesh.engines.vllm.messages import StepPlan, StepReport
from kvmesh.engines.vllm.worker import MeshConnectorWorker


class MeshConnectorMetadata(base.KVConnectorMetadata):  # type: ignore[misc]
    """Takes a step's plan to the workers.

    If a model has recurrent states, vLLM clears and copies blocks at the start of a step. Its newer model runner does
    so before it calls a hook. So this object applies `StepPlan.cancelled_saves` as soon as it is unpickled in a worker.
    """

    workers: ClassVar[weakref.WeakSet[MeshConnectorWorker]] = weakref.WeakSet()
    """The workers of this process."""

    def __init__(self, plan: StepPlan) -> None:
        self.__setstate__({"plan": plan})

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.plan: StepPlan = state["plan"]
        for worker in list(self.workers):
            worker.cancel_saves(self.plan.cancelled_saves)


class MeshWorkerMetadata(base.KVConnectorWorkerMetadata):  # type: ignore[misc]
    """Takes a worker's report to the scheduler."""

    def __init__(self, report: StepReport) -> None:
        self.report = report

    def aggregate(self, other: MeshWorkerMetadata) -> MeshWorkerMetadata:
        """Add the report of another worker."""
        self.report.add(other.report)
        return self


class BlockPoolAdapter:
    """vLLM's block pool as a `saves.BlockPool`."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._blocks, self._touch, self._unpin = pool.blocks, pool.touch, pool.unpin_blocks

    @property
    def is_empty(self) -> bool:
        """No request has a block, and none could find one in the prefix cache. The null block is never free."""
        pool = self._pool
        return bool(pool.get_num_free_blocks() == pool.num_gpu_blocks - 1 and not len(pool.cached_block_hash_to_block))

    @property
    def free(self) -> int:
        return int(self._pool.get_num_free_blocks())

    def is_cached(self, block: int, request: Any, tokens: int) -> bool:
        found = self._blocks[block]
        # vLLM appends the KV cache group, in 4 bytes, to the request's hash (``kv_cache_utils.get_block_hash``).
        return found.block_hash_num_tokens == tokens and found.block_hash[:-4] in reversed(request.block_hashes)

    def watch(self, blocks: Sequence[int], reused: Callable[[int], None]) -> None:
        watched = [self._blocks[block] for block in blocks]
        self._touch(watched)  # `unpin_blocks` decrements each block's reference count
        self._unpin(watched, lambda block: reused(block.block_id))
