"""Adapters to vLLM's types: the metadata that it carries between scheduler and workers."""

from __future__ import annotations

import weakref
from typing import Any, ClassVar

from vllm.distributed.kv_transfer.kv_connector.v1 import base

from kvmesh.engines.vllm.messages import StepPlan, StepReport
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker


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
