"""Information about this host: its name, CPUs, memory and GPUs. A node advertises a short form of them to its peers.

They are read at each call, in the caller's thread, which takes some milliseconds. Only the GPUs of an NVIDIA driver are
listed: nothing here fails because a machine lacks something. Knows nothing of agents or of the mesh.
"""

from __future__ import annotations

import contextlib
import os
import platform
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pynvml

from kvmesh.node.memory import host_memory_now, read_text

META_TEXT_BYTES_MAX = 64
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
DRM = Path("/sys/class/drm")
"""AMD's driver shows the memory of each GPU here (Linux, ``amdgpu_vram_mgr.c``)."""
TIMES = "\N{MULTIPLICATION SIGN}"
BRANDS = ("NVIDIA", "Tesla", "GeForce", "Quadro")


@dataclass(frozen=True, slots=True)
class Gpu:
    """One GPU, with the name that its driver gives it."""

    name: str

    @property
    def model(self) -> str:
        """The name without maker, memory and socket: ``H100`` for ``NVIDIA H100 80GB HBM3``."""
        words = [word for word in self.name.split("-")[0].split() if word not in BRANDS]
        kept: list[str] = []
        for word in words:
            if word.upper().endswith("GB") and word[0].isdigit():
                break
            kept.append(word)
        return " ".join(kept) or self.name


@dataclass(frozen=True, slots=True)
class HostFacts:
    """This host, at the moment of the call."""

    hostname: str
    boot_id: str
    """The kernel's id of this boot, by which peers on one host recognize each other. Empty: unknown."""
    cpus: int
    """The CPUs that this process may use."""
    memory_total_bytes: int
    """The host's memory without NUMA nodes that have no CPUs, or a cgroup's limit if that is lower."""
    memory_available_bytes: int
    driver: str
    """The version of the NVIDIA driver; empty if there is none."""
    gpus: tuple[Gpu, ...]

    @property
    def gpu_summary(self) -> str:
        """The GPUs by model, with the number of each; empty if there are none."""
        models = Counter(gpu.model for gpu in self.gpus)
        return ", ".join(f"{count}{TIMES}{model}" for model, count in models.items())

    def to_meta(self) -> dict[str, str]:
        """The member metadata advertised to peers: short strings, at most 256 bytes in total."""
        meta = {
            "host": _cut(self.hostname),
            "boot": self.boot_id[:36],
            "cpus": str(self.cpus),
            "memory_bytes": str(self.memory_total_bytes),
            "gpus": _cut(self.gpu_summary),
        }
        return {name: value for name, value in meta.items() if value}


def host_facts() -> HostFacts:
    """Read the facts of this host."""
    memory = host_memory_now()
    driver, gpus = nvidia_gpus()
    return HostFacts(
        hostname=platform.node(),
        boot_id=read_text(BOOT_ID),
        cpus=len(os.sched_getaffinity(0)),
        memory_total_bytes=memory.total_bytes,
        memory_available_bytes=memory.available_bytes,
        driver=driver,
        gpus=gpus,
    )


def nvidia_gpus(nvml: Any = pynvml) -> tuple[str, tuple[Gpu, ...]]:
    """The driver's version and its GPUs; ("", ()) without a driver. `nvml`: the NVML binding, replaced in tests."""
    try:
        nvml.nvmlInit()
    except nvml.NVMLError:
        return "", ()

    try:
        driver = str(nvml.nvmlSystemGetDriverVersion())
        gpus = [_gpu(nvml, index) for index in range(nvml.nvmlDeviceGetCount())]
    except nvml.NVMLError:
        return "", ()
    finally:
        # NVML is reference-counted, so this does not shut it down for an engine in the same process.
        nvml.nvmlShutdown()
    return driver, tuple(gpu for gpu in gpus if gpu is not None)


def gpu_memory_bytes(nvml: Any = pynvml) -> int:
    """The memory of all NVIDIA and AMD GPUs of this host. GPUs that share the host's memory count as none."""
    total = sum(int(read_text(path) or 0) for path in DRM.glob("renderD*/device/mem_info_vram_total"))
    with contextlib.suppress(nvml.NVMLError), contextlib.ExitStack() as stack:
        nvml.nvmlInit()
        stack.callback(nvml.nvmlShutdown)
        for index in range(nvml.nvmlDeviceGetCount()):
            with contextlib.suppress(nvml.NVMLError):
                total += int(nvml.nvmlDeviceGetMemoryInfo(nvml.nvmlDeviceGetHandleByIndex(index)).total)
    return total


def _gpu(nvml: Any, index: int) -> Gpu | None:
    """One GPU; None if it has fallen off the bus or access is denied."""
    try:
        return Gpu(str(nvml.nvmlDeviceGetName(nvml.nvmlDeviceGetHandleByIndex(index))))
    except nvml.NVMLError:
        return None


def _cut(text: str) -> str:
    """The text, truncated to `META_TEXT_BYTES_MAX` bytes."""
    return text.encode(errors="replace")[:META_TEXT_BYTES_MAX].decode(errors="ignore")  # a host's name may be any bytes
