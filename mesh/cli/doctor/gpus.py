"""``kvmesh doctor --gpu``: copies between each GPU and an agent's memory as vLLM's connector does, compares the bytes,
and measures the bandwidth. It starts a small agent of its own, so a running one loses no chunk."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Final

import torch

from kvmesh.cli.bench import start_agent
from kvmesh.cli.doctor.checks import Finding
from kvmesh.client import cuda
from kvmesh.client.mesh import Mesh, connect
from kvmesh.demo.children import Children
from kvmesh.engines.vllm.gpu_check import CopyPair, Shape, wrong_bytes
from kvmesh.transport.errors import KVMeshError

SHAPE = Shape("70B, tensor-parallel 8", 80, 1, 512)
"""Chunks of 10 MiB: each spans two registrations."""
FORMS: Final = (("LBNHC", torch.bfloat16), ("BLHNC", torch.uint8))
"""Layers outermost, and blocks outermost."""
TIMED_CHUNKS: Final = 4
ROUNDS: Final = 3
"""All their chunks fit into the agent."""
_REPORT = "please report this output, with that of nvidia-smi"


def examine_gpus() -> list[Finding]:
    """For each GPU: whether its bytes are right, and its bandwidth up and down."""
    if not torch.cuda.is_available():
        why = "is built without CUDA" if torch.version.cuda is None and torch.version.hip is None else "sees no GPU"
        advice = "run it in the engine's environment, and check nvidia-smi and CUDA_VISIBLE_DEVICES"
        return [Finding("gpus", "problem", f"torch {torch.__version__} {why}", advice)]
    with Children() as children, connect(start_agent(children, "gpu-check")[0]) as mesh:
        return [finding for index in range(torch.cuda.device_count()) for finding in _examine(mesh, index)]


def _examine(mesh: Mesh, index: int) -> list[Finding]:
    name = f"gpu {index}"
    try:
        torch.cuda.set_device(index)
        if wrong := sum(wrong_bytes(mesh, SHAPE, order, dtype) for order, dtype in FORMS):
            return [Finding(name, "problem", f"{wrong:,} corrupt bytes", f"do not use kvmesh on this GPU; {_REPORT}")]
        path = cuda.default_path(torch.device("cuda", index))
        mesh.start_pinning(path, wait=True)
        rates = [Finding(f"{name} {way}", "note", what) for way, what in _bandwidth(mesh).items()]
    except torch.cuda.OutOfMemoryError:
        return [Finding(name, "warning", "not checked: it has no free memory", "stop its engine, or free 1 GiB there")]
    except (RuntimeError, KVMeshError) as error:
        return [Finding(name, "problem", str(error).partition("\n")[0], _REPORT)]
    what = f"{torch.cuda.get_device_name(index)}: data verified"
    if not path.has_passed():
        what = f"{what}, but copies are pageable: {path.error or 'the self-test could not run'}"
        return [Finding(name, "warning", what, f"sharing works, but slower; {_REPORT}"), *rates]
    return [Finding(name, "ok", what), *rates]


def _bandwidth(mesh: Mesh) -> dict[str, str]:
    pair = CopyPair(mesh, SHAPE, TIMED_CHUNKS)

    def rate(call: Callable[[], None]) -> str:
        times_s = []
        for _ in range(ROUNDS):
            pair.renew()
            start = time.perf_counter()
            call()
            times_s.append(time.perf_counter() - start)
        return f"{pair.size_bytes / statistics.median(times_s) / 1e9:.1f}"

    try:
        ways = {"up": (pair.load, pair.plain_up), "down": (pair.save, pair.plain_down)}
        return {
            way: f"{rate(ours)} GB/s; a plain pinned copy: {rate(plain)} GB/s" for way, (ours, plain) in ways.items()
        }
    finally:
        pair.close()
