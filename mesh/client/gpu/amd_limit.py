"""How much host memory a worker may register on an AMD GPU. No CUDA calls.

AMD's driver has one limit for the whole host: 63/64 of its memory, less 1.5 GiB. It counts every process's
registration, also of the same pages, and the engines' own pinned buffers (Linux, ``amdgpu_amdkfd_reserve_mem_limit``).
Workers that registered until they were refused would make the next pinned allocation of any engine fail. They cannot
see each other, so each keeps to a fixed share.

All figures are the host's. A pod's memory limit and the GPUs that torch sees there say nothing of the other pods.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import torch

NO_LIMIT_PARAMETER = Path("/sys/module/amdgpu/parameters/no_system_mem_limit")
TOPOLOGY_NODES = Path("/sys/class/kfd/kfd/topology/nodes")
"""A folder for each CPU node, and for each GPU or partition of a GPU."""
GPUS_ASSUMED: Final = 8
"""The number of GPUs on a host whose topology a sandbox hides."""
HOST_MEMORY_SHARE: Final = 0.5
"""What the workers of all GPUs may register together. The rest is for the engines' own pinned buffers."""
REMEDY: Final = "boot the host with amdgpu.no_system_mem_limit=1"


def worker_bytes_max() -> int | None:
    """The bytes of host memory that a process may register for one GPU; None if there is no such limit."""
    if not torch.version.hip or _read(NO_LIMIT_PARAMETER) == "Y":
        return None

    gpus = _host_gpus()
    if gpus == 1:  # pages that are counted once take no more of the limit than of the host's memory
        return None
    return int(HOST_MEMORY_SHARE * host_memory_bytes() / gpus)


def host_memory_bytes() -> int:
    """The memory from which the driver derives its limit. A cgroup does not change it."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _host_gpus() -> int:
    # A CPU node has the id 0. The id of another pod's GPU is unreadable (Linux, ``node_show`` in kfd_topology.c).
    gpu_ids = [_read(node / "gpu_id") for node in TOPOLOGY_NODES.glob("*")]
    gpus = sum(gpu_id != "0" for gpu_id in gpu_ids)
    return gpus or max(GPUS_ASSUMED, torch.cuda.device_count())


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""
