"""The size of the cache of an agent that ``kvmesh run`` starts, by the rule in docs/vllm.md."""

from __future__ import annotations

from typing import Final

from kvmesh.base.limits import ARENA_BYTES_DEFAULT
from kvmesh.base.units import GIB, MIB
from kvmesh.base.wording import size_text
from kvmesh.node.host import gpu_memory_bytes
from kvmesh.node.memory import host_memory_now, huge_pages_now

PER_GPU_BYTE: Final = 1.6
"""The cache should be twice the GPUs' KV cache. That is unknown until the engine has started, but takes at most about
80 % of their memory."""


def size_memory(*, huge_pages: bool) -> tuple[int, str]:
    """The size for this host, and the reason for it."""
    if huge_pages:
        pages = huge_pages_now()
        return memory_for(gpu_memory_bytes(), pages.available * pages.page_bytes)
    return memory_for(gpu_memory_bytes(), host_memory_now().available_bytes)


def memory_for(gpu_bytes: int, available_bytes: int) -> tuple[int, str]:
    """The size for a host with so much memory, and the reason for it. The other half is left to the engines."""
    wanted_bytes = _rounded(PER_GPU_BYTE * gpu_bytes) if gpu_bytes else ARENA_BYTES_DEFAULT
    half_bytes = _rounded(available_bytes / 2)
    rule = f"twice the KV cache of {size_text(gpu_bytes)} of GPUs" if gpu_bytes else "the default without a GPU"

    if wanted_bytes <= half_bytes:
        return wanted_bytes, rule
    return half_bytes, f"half of the {size_text(available_bytes)} available; {rule} is {size_text(wanted_bytes)}"


def _rounded(size_bytes: float) -> int:
    unit = GIB if size_bytes >= GIB else MIB
    return int(size_bytes // unit) * unit
