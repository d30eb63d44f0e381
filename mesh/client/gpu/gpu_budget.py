"""How much of a GPU's memory the page tables of registered host memory may take, beside an engine. No CUDA calls."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from kvmesh.base.units import GIB, MIB

GPU_BYTES_MAX = 384 * MIB
"""What page tables may take of the engine's own margin. vLLM leaves at least 1 GiB free, of which 512 MiB are for all
that is not torch's (``vllm/v1/worker/extensible_kv_cache.py``)."""
FREE_BYTES_MIN: Final = 256 * MIB
UNKNOWN_ACTIVATIONS_SHARE: Final = 0.1
"""The share of a GPU that is left to an engine whose activations are unknown."""


@dataclass(frozen=True, slots=True)
class EngineBudget:
    """How an engine has divided its GPU's memory. What is free at its start includes its room for activations."""

    utilization: float
    """Its ``--gpu-memory-utilization``."""
    withheld_bytes: int
    """What that setting leaves beyond the engine's activations and margin. Negative if it does not limit the engine."""
    torch_peak_bytes: int
    """What torch's allocator holds at the peak of the activations."""


def is_within(budget: EngineBudget | None, tables_bytes: float) -> bool:
    """Whether the engine's settings allow page tables of `tables_bytes`, however much memory is free."""
    return budget is None or tables_bytes <= GPU_BYTES_MAX + max(budget.withheld_bytes, 0)


def kept_free_bytes(budget: EngineBudget | None, tables_bytes: float, total_bytes: int, torch_bytes: int) -> float:
    """The memory that must stay free beside page tables of `tables_bytes`.

    `total_bytes`: the GPU's memory. `torch_bytes`: what torch's allocator holds at present.
    """
    if tables_bytes <= GPU_BYTES_MAX:
        return FREE_BYTES_MIN
    if budget is None:
        return max(UNKNOWN_ACTIVATIONS_SHARE * total_bytes, 2 * GIB)

    # Another process may have taken the withheld memory.
    return FREE_BYTES_MIN + max(budget.torch_peak_bytes - torch_bytes, 0)


def remedy(budget: EngineBudget | None, tables_bytes: float, total_bytes: int, lacking_bytes: float) -> str:
    """What gives room to page tables of `tables_bytes`. `lacking_bytes`: by how much the free memory falls short."""
    if budget is not None:
        # A lower setting frees nothing until it limits the engine.
        unlimited_bytes = max(-budget.withheld_bytes, 0)
        more_bytes = max(tables_bytes - GPU_BYTES_MAX - budget.withheld_bytes, lacking_bytes + unlimited_bytes)
        percent = math.floor(100 * (budget.utilization - more_bytes / total_bytes))
        if percent > 0:
            return f"Set --gpu-memory-utilization {percent / 100:.2f}"
    return f"Leave {math.ceil(lacking_bytes / MIB):,} MiB more of the GPU's memory free"
