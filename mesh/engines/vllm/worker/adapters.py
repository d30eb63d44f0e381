"""Knows which weights one worker has for each LoRA adapter.

vLLM keeps an adapter under its id. It reads the files when it is told to, but also in a step whose adapter it lacks:
at the first request of the class `LLM`, or after an eviction. Each load passes the manager's ``_load_adapter``
(``vllm/lora/worker_manager.py``). The files are fingerprinted there, so they may change or go afterwards.

A trainer may also bring tensors, or write into an adapter's slot on the GPU. Such weights have no fingerprint.

This module imports none of vLLM's objects at its top. Runs in the worker's main thread.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch

from kvmesh.engines.loaded_files import FilesBeforeLoad, ModelFiles
from kvmesh.engines.vllm.guard import safe
from kvmesh.engines.vllm.messages import UNKNOWN_ADAPTER, AdapterLoads
from kvmesh.engines.weight_checksum import checksum_of
from kvmesh.engines.weights import adapter_files, adapter_fingerprint, local_model_path

_EXPERT_SLOTS: Final = ("w13_lora_a_stacked", "w13_lora_b_stacked", "w2_lora_a_stacked", "w2_lora_b_stacked")
_SLOTS: Final = ("lora_a_stacked", "lora_b_stacked")
"""A layer's tensors, or tuples of them, whose first dimension is the slot (``vllm/lora/layers``)."""

log = logging.getLogger("vllm.kvmesh")


@dataclass(slots=True)
class _Weights:
    fingerprint: str
    checksum: bytes | None = None
    """Of the adapter's slot, taken soon after the load."""


class AdapterWatch:
    """Watches the loads of vLLM's `WorkerLoRAManager`."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._models = manager._adapter_manager  # noqa: SLF001 - no public API
        self._loads: AdapterLoads = set()
        manager._load_adapter = self._load  # noqa: SLF001

    def take_loads(self) -> AdapterLoads:
        """The loads since the last call."""
        loads, self._loads = self._loads, set()
        if loads:
            safe(lambda: None)(self._read_slots)(verifies=False)
        return loads

    def present(self, *, verifies: bool) -> AdapterLoads:
        """The adapters that the worker has now. `verifies`: also notice those whose slots were written to."""
        self._loads.clear()
        self._read_slots(verifies=verifies)
        return {(number, _weights_of(model).fingerprint) for number, model in self._models.list_adapters().items()}

    def _load(self, request: Any) -> Any:
        before = _files_before_load(request)
        # Look the method up now: RL libraries replace it in the class, to load from tensors.
        model = type(self._manager)._load_adapter(self._manager, request)  # noqa: SLF001

        fingerprint = _fingerprint(request, model, before) or _unknown()
        model.kvmesh_weights = _Weights(fingerprint)
        self._loads.add((request.lora_int_id, fingerprint))
        return model

    def _read_slots(self, *, verifies: bool) -> None:
        models = self._models.list_adapters()
        for slot, number in enumerate(self._models.lora_index_to_id):
            if number not in models:
                continue

            weights = _weights_of(models[number])
            if weights.checksum is None or verifies:
                checksum = checksum_of(self._slot_tensors(slot))
                if weights.checksum not in (None, checksum):
                    weights.fingerprint = _unknown()
                weights.checksum = checksum

    def _slot_tensors(self, slot: int) -> Iterator[torch.Tensor]:
        for layer in self._models.modules.values():
            for name in _EXPERT_SLOTS if hasattr(layer, "w13_lora_a_stacked") else _SLOTS:
                stacked = vars(layer).get(name, ())
                for tensor in (stacked,) if isinstance(stacked, torch.Tensor) else stacked:
                    yield tensor[slot]


def watch_of(worker: Any) -> AdapterWatch:
    """The watch of vLLM's `worker`, which must have LoRA enabled. The first call starts it."""
    manager = worker.model_runner.lora_manager
    if "kvmesh_watch" not in vars(manager):
        manager.kvmesh_watch = AdapterWatch(manager)
    watch: AdapterWatch = manager.kvmesh_watch
    return watch


def present_adapters(worker: Any, verifies: bool) -> AdapterLoads | None:
    """`AdapterWatch.present`, for vLLM's RPC. Returns None instead of raising: see `weights.checksum`."""
    try:
        return watch_of(worker).present(verifies=verifies)
    except Exception:
        log.exception("internal error in kvmesh: it cannot tell which LoRA adapters this worker has")
        return None


def _folder(request: Any) -> Path:
    return local_model_path(str(Path(request.lora_path).expanduser()))


@safe(lambda: None)
def _files_before_load(request: Any) -> FilesBeforeLoad | None:
    if type(request).__name__ != "LoRARequest":  # its subclasses bring tensors
        return None
    name = str(Path(request.lora_path).expanduser())
    return FilesBeforeLoad([ModelFiles(name, lambda: adapter_files(_folder(request)))])


@safe(str)
def _fingerprint(request: Any, model: Any, before: FilesBeforeLoad | None) -> str:
    """The fingerprint of the adapter that was just loaded; empty if it is unknown."""
    if before is None:
        return ""

    _detach_from_file(model)
    try:
        fingerprint = adapter_fingerprint(_folder(request))
        before.check()
    except (OSError, ValueError) as error:
        log.debug("kvmesh cannot identify the LoRA adapter %r: %s", request.lora_name, error)
        return ""
    return fingerprint


def _detach_from_file(model: Any) -> None:
    """safetensors maps the file, and vLLM copies the tensors only to pin them. So on a CPU, a ``cp`` over the file
    would change the loaded weights."""
    from vllm.utils.platform_utils import is_pin_memory_available

    if not is_pin_memory_available():
        for layer in model.loras.values():
            layer.lora_a = layer.lora_a.clone()
            layer.lora_b = layer.lora_b.clone()


def _weights_of(model: Any) -> _Weights:
    """What is known of vLLM's `LoRAModel`. One that has not come from files is like no other."""
    if "kvmesh_weights" not in vars(model):
        model.kvmesh_weights = _Weights(_unknown())
    weights: _Weights = model.kvmesh_weights
    return weights


def _unknown() -> str:
    return f"{UNKNOWN_ADAPTER} {uuid.uuid4().hex}"
