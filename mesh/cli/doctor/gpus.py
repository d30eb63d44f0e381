"""``kvmesh doctor --gpu``: verifies and benchmarks copies between each GPU and an agent's memory.

The copies are made the same way as in the vLLM connector. The check starts a small temporary agent, so that it evicts
nothing from an agent that is already running."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Final

import torch

from kvmesh.base.errors import KVMeshError
from kvmesh.base.units import GIB
from kvmesh.base.version import __version__
from kvmesh.cli.bench import start_agent
from kvmesh.cli.doctor.finding import Finding
from kvmesh.client.gpu import amd_limit, cuda, registration
from kvmesh.client.gpu.pinned_arena import PinnedArena
from kvmesh.client.mesh import Mesh, connect
from kvmesh.engines.vllm.worker.gpu_check import CopyPair, Shape, wrong_bytes
from kvmesh.tools.demo.children import Children

SHAPE = Shape("70B, tensor-parallel 8", 80, 1, 512)
"""Gives chunks of 10 MiB, so that each chunk spans two separately registered (pinned) regions of host memory."""
FORMS: Final = (("LBNHC", torch.bfloat16), ("BLHNC", torch.uint8))
"""The KV cache layouts to check: layers outermost, and blocks outermost."""
TIMED_CHUNKS: Final = 18
"""The number of chunks in the bandwidth test: enough for three copy batches."""
ROUNDS: Final = 3
MEMORY = "2GiB"
"""The temporary agent's --memory. Registering host memory uses GPU memory, which the driver allocates in 2 MiB units,
so that overhead could not be measured with a smaller size."""


def examine_gpus() -> list[Finding]:
    """Verify the copies of each GPU, and measure their bandwidth in both directions."""
    if not torch.cuda.is_available():
        why = "is built without CUDA" if torch.version.cuda is None and torch.version.hip is None else "sees no GPU"
        variable = "HIP_VISIBLE_DEVICES" if torch.version.hip else "CUDA_VISIBLE_DEVICES"
        advice = f"run it in the engine's environment, and check {_vendor_tool()} and {variable}"
        return [Finding("gpus", "problem", f"torch {torch.__version__} {why}", advice)]

    findings = []
    with Children() as children:
        socket = start_agent(children, "gpu-check", "--memory", MEMORY)[0]
        for index in range(torch.cuda.device_count()):
            with connect(socket) as mesh:  # map the agent's memory once per GPU, as engine workers do
                findings += _examine(mesh, index)
    return findings + _driver_limit()


def _vendor_tool() -> str:
    return "amd-smi" if torch.version.hip else "nvidia-smi"


def _driver_limit() -> list[Finding]:
    """The check's own agent is too small to meet AMD's limit, so state it."""
    bytes_max = amd_limit.worker_bytes_max()
    if bytes_max is None:
        return []

    what = (
        f"AMD's driver has one limit for all workers of this host, so each pins at most {bytes_max / GIB:.1f} GiB of "
        "--memory; copies of the rest are slower"
    )
    advice = f"for a larger --memory, {amd_limit.REMEDY}"
    return [Finding("gpu driver", "warning", what, advice, figures={"pinned_bytes_max": bytes_max})]


def _examine(mesh: Mesh, index: int) -> list[Finding]:
    name = f"gpu {index}"
    report = f"please report this output, with that of {_vendor_tool()}"
    try:
        torch.cuda.set_device(index)
        wrong = sum(wrong_bytes(mesh, SHAPE, order, dtype) for order, dtype in FORMS)
        if wrong:
            return [Finding(name, "problem", f"{wrong:,} corrupt bytes", f"do not use kvmesh on this GPU; {report}")]

        path = cuda.default_path(torch.device("cuda", index))
        mesh.start_pinning(path, wait=True)
        with mesh._pool.borrow() as connection:  # noqa: SLF001 - no public API
            pinned = connection.arenas.pinned
        rates = [*_bandwidth(mesh, name), _memory(pinned, name)]
    except torch.cuda.OutOfMemoryError:
        return [Finding(name, "warning", "not checked: it has no free memory", "stop its engine, or free 2 GiB there")]
    except (RuntimeError, KVMeshError) as error:
        return [Finding(name, "problem", str(error).partition("\n")[0], report)]

    what = f"{torch.cuda.get_device_name(index)}: data verified"
    refusal = registration.refusal(pinned)
    if not path.has_passed():
        what = f"{what}, but copies are pageable: {path.error or refusal or 'the self-test could not run'}"
    elif refusal:
        what = f"{what}, but only {100 * pinned.registered_bytes // pinned.size_bytes} % were pinned: {refusal}"
    else:
        return [Finding(name, "ok", what), *rates]
    return [Finding(name, "warning", what, f"sharing works, but slower; {report}"), *rates]


def _memory(pinned: PinnedArena, name: str) -> Finding:
    cost = None
    what = "nothing was registered"
    if pinned.registered_bytes:
        cost = round(registration.cost_share(pinned) * 1024, 2)
        what = f"registering takes {cost:g} MiB for each GiB of --memory"

    versions = {
        "torch": str(torch.__version__),
        "cuda": torch.version.cuda,
        "hip": torch.version.hip,
        "kvmesh": __version__,
    }
    return Finding(f"{name} memory", "note", what, figures={"mib_per_gib": cost, "cores": os.cpu_count(), **versions})


def _bandwidth(mesh: Mesh, name: str) -> Iterator[Finding]:
    pair = CopyPair(mesh, SHAPE, TIMED_CHUNKS)

    def rate(call: Callable[[], None]) -> float:
        times_s = []
        for _ in range(ROUNDS):
            pair.renew()
            start = time.perf_counter()
            call()
            times_s.append(time.perf_counter() - start)
        return round(pair.size_bytes / statistics.median(times_s) / 1e9, 1)

    try:
        ways = {"up": (pair.load, pair.plain_up), "down": (pair.save, pair.plain_down)}
        for way, (batched, plain) in ways.items():
            figures = {"bytes": pair.size_bytes, "gb_per_s": rate(batched), "plain_gb_per_s": rate(plain)}
            what = "in batches {gb_per_s} GB/s; a plain pinned copy: {plain_gb_per_s} GB/s".format_map(figures)
            yield Finding(f"{name} {way}", "note", what, figures=figures)
    finally:
        pair.close()
