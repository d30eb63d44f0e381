"""Takes the checksums of the weights in one rank of SGLang. Runs in the scheduler's thread, between steps."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Any, Final

import torch

from kvmesh.engines.weight_checksum import checksum_of, weights_of

_WEIGHTS_TAG: Final = "weights"
"""``GPU_MEMORY_TYPE_WEIGHTS`` in ``sglang/srt/constants.py``."""


class RankWeights:
    """The model and the draft model of SGLang's `scheduler`, which may still be starting, but has loaded them."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._own_part = f"rank {uuid.uuid4().hex}"

    def steps(self) -> int:
        """How many batches have been computed."""
        return int(self._scheduler.forward_ct) if self._has_started() else 0

    def is_released(self) -> bool:
        """Whether the weights' memory is unmapped, so that reading it would end the process."""
        return self._has_started() and _WEIGHTS_TAG in self._scheduler.weight_updater.offload_tags

    def is_being_updated(self) -> bool:
        """Whether an update has begun and not ended. Another process may write the weights at any time then."""
        return self._has_started() and self._scheduler.weight_updater._session is not None  # noqa: SLF001

    def checksums(self) -> dict[str, str]:
        """By part: one for each expert that a rebalancing may move to another rank, and one for all the rest."""
        workers = filter(None, (self._scheduler.tp_worker, self._scheduler.draft_worker))
        runners = [runner for worker in workers for _, runner in worker.weight_update_runners()]
        fixed = [tensor for runner in runners for tensor in weights_of(runner.model)]

        target = runners[0]
        if target.eplb_manager is None:
            return {self._own_part: checksum_of(fixed).hex()}
        return self._with_experts(fixed, target.model.routed_experts_weights_of_layer)

    def _with_experts(self, weights: list[torch.Tensor], layers: dict[int, list[torch.Tensor]]) -> dict[str, str]:
        """`layers`: the tensors whose rows ``sglang/srt/eplb/expert_location_updater.py`` moves between ranks."""
        from sglang.srt.eplb.expert_location import get_global_expert_location_metadata

        if self._has_started():
            self._scheduler.forward_stream.synchronize()  # a rebalancing ends a forward pass

        placement = get_global_expert_location_metadata()
        slots = placement.num_local_physical_experts
        stacked = [tensor for tensors in layers.values() for tensor in tensors]
        addresses = {tensor.data_ptr() for tensor in stacked}
        fixed = [tensor for tensor in weights if tensor.data_ptr() not in addresses]
        fixed += [tensor[slots:] for tensor in stacked]  # fused shared experts

        checksums = {self._own_part: checksum_of(fixed).hex()}
        for part, tensors in _experts(layers, placement):
            checksum = checksum_of(tensors).hex()
            if checksums.setdefault(part, checksum) != checksum:
                checksums[part] += checksum  # two copies of one expert differ
        return checksums

    def _has_started(self) -> bool:
        return hasattr(self._scheduler, "weight_updater")


def _experts(layers: dict[int, list[torch.Tensor]], placement: Any) -> Iterator[tuple[str, list[torch.Tensor]]]:
    """The expert in each of this rank's slots, by a name that is the same on any rank, and its weights."""
    from sglang.srt.runtime_context import get_parallel

    parallel = get_parallel()
    slots = placement.num_local_physical_experts
    first = parallel.moe_ep_rank * slots
    for layer, tensors in layers.items():
        numbers = placement.physical_to_logical_map_cpu[layer, first : first + slots].tolist()
        for slot, number in enumerate(numbers):
            yield f"layer {layer} expert {number} shard {parallel.moe_tp_rank}", [tensor[slot] for tensor in tensors]
