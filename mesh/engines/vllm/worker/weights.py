"""Takes the checksum of one worker's weights. The scheduler side sends `checksum` to all workers, by vLLM's RPC.

This module imports none of vLLM's objects at its top. Runs in the worker's main thread, between steps.
"""

from __future__ import annotations

import logging
import types
import uuid
from collections.abc import Iterator
from typing import Any

import torch

from kvmesh.engines.vllm.messages import Expert, WeightChecksum
from kvmesh.engines.weight_checksum import checksum_of, weights_of

log = logging.getLogger("vllm.kvmesh")


def checksum(worker: Any) -> WeightChecksum:
    """The checksum of the model and the draft model of vLLM's `worker`.

    Never raises: after a failed RPC, vLLM would take the other workers' responses for those of its next one.
    """
    try:
        return _checksum(worker)
    except Exception as error:
        log.debug("kvmesh cannot read the weights", exc_info=True)
        return WeightChecksum.unknown(f"{type(error).__name__}: {error}")


def _checksum(worker: Any) -> WeightChecksum:
    models = [model for model in (worker.get_model(), worker.get_draft_model()) if model is not None]
    offloaded = list(_offloaded())
    experts = list(_movable_experts(worker.model_runner))

    # These tensors hold different weights from time to time.
    transient = {buffer.data_ptr() for buffer, _ in offloaded}
    transient |= {tensor.data_ptr() for _, tensors in experts for tensor in tensors}

    weights = [tensor for model in models for tensor in weights_of(model) if tensor.data_ptr() not in transient]
    weights += [stored for _, stored in offloaded]
    packed = [mark for model in models for mark in _packed_marks(model)]
    return WeightChecksum(
        fixed=b"".join([checksum_of(weights), *packed]),
        experts=frozenset((expert, checksum_of(tensors)) for expert, tensors in experts if expert.number >= 0),
    )


def _packed_marks(model: torch.nn.Module) -> Iterator[bytes]:
    """On a CPU, vLLM packs each matrix into a function, out of sight (``dispatch_cpu_unquantized_gemm``). Only a new
    function can have other weights. So each gets a random mark, and any reload counts as a change."""
    for module in model.modules():
        multiply = getattr(module, "cpu_linear", None)
        if isinstance(multiply, types.FunctionType):
            yield vars(multiply).setdefault("kvmesh_mark", uuid.uuid4().bytes)


def _offloaded() -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """With ``--offload-group-size``: each parameter that layers take turns to use, and its weights in host memory."""
    from vllm.model_executor.offloader import get_offloader

    for module in getattr(get_offloader(), "module_offloaders", ()):
        for offloader in module._param_offloaders.values():  # noqa: SLF001 - no public API
            yield offloader._param, offloader._cpu_storage  # noqa: SLF001


def _movable_experts(runner: Any) -> Iterator[tuple[Expert, list[torch.Tensor]]]:
    """With ``--enable-eplb``: the expert in each of this worker's slots, and its weights."""
    if runner.eplb_state is None:
        return

    from vllm.distributed.parallel_state import get_ep_group

    for name, state in runner.eplb_state.model_states.items():
        slots = state.model.num_local_physical_experts
        first = get_ep_group().rank_in_group * slots
        placement = state.physical_to_logical_map[:, first : first + slots].tolist()
        for layer, tensors in enumerate(state.model.expert_weights):
            for slot, number in enumerate(placement[layer]):
                yield Expert(name, layer, number), [tensor[slot] for tensor in tensors]
