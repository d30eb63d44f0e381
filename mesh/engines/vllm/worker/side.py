"""The connector's state in a worker: its caches and transfers, and the results that vLLM has yet to collect.

A worker whose cache cannot be shared has no transfers. It still reports the reason to the scheduler side. This module
reads vLLM's objects and never imports them. Runs in vLLM's thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from kvmesh.base.errors import KVMeshError
from kvmesh.client.gpu import registration
from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm import identity, internals
from kvmesh.engines.vllm.messages import StepPlan, StepReport, WorkerCacheSpec
from kvmesh.engines.vllm.worker import adapters, forms
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker

log = logging.getLogger("vllm.kvmesh")


class WorkerSide:
    """One worker's side of the connector. `config` and `cache_config`: vLLM's `VllmConfig` and `KVCacheConfig`."""

    def __init__(self, link: AgentLink, config: Any, cache_config: Any, vllm_version: str) -> None:
        self._link = link
        self._config = config
        self._cache_config = cache_config
        self._vllm_version = vllm_version

        self.worker: MeshConnectorWorker | None = None
        """None until `register` has succeeded."""
        self.failed: set[str] = set()
        """The ids of requests whose load has failed entirely; kept until vLLM collects them."""
        self._adapters: adapters.AdapterWatch | None = None
        self._released: set[str] = set()
        self._cache_specs: Sequence[WorkerCacheSpec] | str = "it has no KV cache"
        self._must_report_caches = False

    def register(
        self,
        tensors: Mapping[str, torch.Tensor],
        chunk_tokens_of: Callable[[], int],
        on_start: Callable[[MeshConnectorWorker], None],
    ) -> None:
        """Start `worker` on the KV cache `tensors`, or record why they cannot be shared. Never raises, even if one of
        the callbacks does."""
        try:
            reason = identity.unsupported_reason(self._config, self._cache_config, self._vllm_version)
            if reason:
                raise KVMeshError(reason)

            if getattr(self._config, "lora_config", None) is not None:
                self._adapters = adapters.watch_of(internals.calling_worker())

            form_caches = forms.worker_caches(
                self._config, self._cache_config, tensors, self._vllm_version, chunk_tokens=chunk_tokens_of()
            )
            caches = {spec.kind: cache for spec, cache in form_caches}
            _set_gpu_budget(next(iter(caches.values())).device)

            self.worker = MeshConnectorWorker(self._link, caches, self._config.parallel_config.rank)
            on_start(self.worker)
            self._cache_specs = [spec for spec, _ in form_caches]
        except KVMeshError as error:
            self._cache_specs = str(error)
        except Exception as error:
            log.exception("kvmesh cannot use this worker's KV cache")
            self._cache_specs = identity.unknown_release(self._vllm_version, error)

    def start_step(self, plan: StepPlan) -> None:
        """Start the loads and saves of a step."""
        self._must_report_caches |= plan.wants_cache_specs
        self._released.update(plan.released)
        if self.worker is not None:
            self.worker.note_model_work()
            self.worker.start_kv_transfers(plan)

    def take_finished(self, finished: set[str]) -> tuple[set[str] | None, set[str] | None]:
        """The requests whose blocks are released, and those whose loads have ended. Cancels the loads of `finished`."""
        if self.worker is None:
            return None, None

        self.worker.cancel_loads(finished)
        loaded, failed = self.worker.take_finished_loads()
        self.failed |= failed

        released, self._released = self._released, set()
        return released or None, loaded or None

    def take_report(self) -> StepReport | None:
        """The report for the scheduler side, including this worker's cache specs if the scheduler requested them."""
        report = self.worker.take_report() if self.worker is not None else None
        if self._must_report_caches:
            self._must_report_caches = False
            report = report or StepReport()
            report.cache_specs[self._config.parallel_config.rank] = self._cache_specs

        if self._adapters is not None and (loads := self._adapters.take_loads()):
            report = report or StepReport()
            report.adapter_loads = loads
        return report


def _set_gpu_budget(device: torch.device) -> None:
    """Let the registration of host memory use the GPU memory that the user has withheld from vLLM."""
    if device.type != "cuda":
        return

    budget = internals.memory_budget(torch.cuda.memory_allocated(device))
    if budget is not None:
        registration.set_budget(device.index, budget)
