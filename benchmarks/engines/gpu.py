"""The vLLM connector on an NVIDIA GPU: ``python -m benchmarks.engines.gpu [--json] [--rounds N] [--only SECTION]``.

Runs an agent and the connector's worker, with the KV cache shapes of large models but without a model.

- `bytes` saves, loads and compares KV cache while the GPU is busy. A wrong byte fails it, with exit status 1.
- `speed` measures copy bandwidth, and `harm` how much the copies slow down other GPU work. Both need only torch.
  If vLLM is installed, `speed` also measures vLLM's own copy routine.
- `engine` starts vLLM servers with a small model. ``KVMESH_VLLM`` names the interpreter that has vLLM.
- `counts` needs no GPU: it counts a load's kernels, waits and Python calls on a simulated GPU.
"""

from __future__ import annotations

import functools
import itertools
import json
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from benchmarks.engines.crossover import model_folder
from benchmarks.support.agents import agents
from benchmarks.support.figures import Call, Figure, Prepared, Skip, in_turns, main, rated, skipped, timed
from kvmesh.client.gpu import cuda
from kvmesh.client.mesh import Mesh
from kvmesh.engines.vllm.worker.gpu_check import ORDERS, BareWorker, CopyPair, Shape, wrong_bytes
from tests.support import gpu_counts, late_gpu
from tests.vllm.servers import PYTHON, Server, Servers

TITLE = "gpu: copies between the host memory cache and a GPU"
DTYPES = (torch.uint8, torch.bfloat16, torch.float8_e4m3fn)
KERNELS = 300
"""About the number of kernels that one step of a small model launches."""
PROMPT_TOKENS = 3000
OFFLOADING = ("--kv-offloading-size", "4")


SHAPES = (
    Shape("70B", 80, 8, 512),
    Shape("70B, tensor-parallel 4", 80, 2, 512),
    Shape("70B, tensor-parallel 8", 80, 1, 512),
    Shape("8B", 32, 8, 512),
    Shape("MLA", 61, 1, 1152),
)


@contextmanager
def client(memory: str) -> Iterator[Mesh]:
    """Start an agent and yield its client. Selects the last GPU, so that stray allocations on GPU 0 can be detected."""
    if not torch.cuda.is_available():
        raise Skip("torch sees no GPU here")
    used_before()
    torch.cuda.set_device(torch.cuda.device_count() - 1)
    with agents(["gpu"], memory=memory) as (agent,):
        yield agent.mesh


def right_bytes(rounds: int) -> list[Figure]:
    """Check that KV cache survives a save and a load byte for byte, while GPU writes to its blocks are still queued."""
    cases = list(itertools.product((1, 4), ORDERS, DTYPES))
    with client("256MiB") as mesh:
        for heads, order, dtype in cases:
            if wrong := wrong_bytes(mesh, Shape("", 5, heads, 128), order, dtype):
                raise AssertionError(f"{wrong} wrong bytes: {heads} heads, order {order}, {dtype}")
    return [Figure("KV cache layouts copied correctly", len(cases), "forms", goal=len(cases))]


def counts(rounds: int) -> list[Figure]:
    """Count a worker's kernel launches, GPU synchronizations and Python calls for a 50,000-token local cache hit."""
    with pytest.MonkeyPatch.context() as patch:
        late_gpu.install(patch)
        with agents(["gpu"], memory="3200MiB") as (agent,):
            by_model = {shape.name: gpu_counts.load_counts(agent.mesh, shape, 195) for shape in gpu_counts.MODELS}
        del agent
        late_gpu.wait_until_unregistered()
    return [
        Figure(f"{name}, {counted['batches']} batches: {counter}", counted[counter], "calls", goal=goal)
        for name, counted in by_model.items()
        for counter, goal in {
            "kernels": 2 * counted["batches"],
            "waits": counted["batches"],
            "Python calls": 6000,
        }.items()
    ]


def speed(rounds: int) -> list[Figure]:
    """The bandwidth of saves and loads, with checksums, for the KV cache shapes of large models."""
    with client("4GiB") as mesh:
        return [row for shape in SHAPES for row in copies(mesh, shape, rounds)]


def copies(mesh: Mesh, shape: Shape, rounds: int, chunks: int = 8) -> list[Figure]:
    """GB/s of KV cache loads, saves and both at once. Baselines: a pinned-memory copy, and vLLM's own copy routine."""
    pair = CopyPair(mesh, shape, chunks)
    size = pair.size_bytes
    save = Prepared(pair.save, pair.renew)
    load = pair.load

    def both() -> None:
        loading = threading.Thread(target=in_thread, args=(pair.load,))
        loading.start()
        pair.save()
        loading.join()

    base = "one plain pinned copy"
    goal = 0.8 if shape is SHAPES[0] else None
    rows = [
        rated(f"{shape.name}: load", load, base, pair.plain_up, bytes_moved=size, goal_ratio=goal, rounds=rounds),
        rated(f"{shape.name}: save", save, base, pair.plain_down, bytes_moved=size, goal_ratio=goal, rounds=rounds),
    ]

    seconds = in_turns(Prepared(both, pair.renew), rounds=rounds)[0]
    rows.append(Figure(f"{shape.name}: both at once", 2 * size / seconds / 1e9, "GB/s"))

    goal = 1.0 if shape is SHAPES[2] else None
    for name, ours, loads in ((f"{shape.name}: load", load, True), (f"{shape.name}: save", save, False)):
        try:
            theirs = swap_blocks(pair.saver.memory, pair.pinned, loads=loads)
        except ImportError as error:
            rows.append(skipped(name, "GB/s", "vLLM's swap_blocks_batch", error, goal_ratio=goal))
        else:
            base = "vLLM's swap_blocks_batch"
            rows.append(rated(name, ours, base, theirs, bytes_moved=size, goal_ratio=goal, rounds=rounds))

    pair.close()
    return rows


def swap_blocks(cache: torch.Tensor, memory: torch.Tensor, *, loads: bool) -> Call:
    """A call that copies the cache's blocks as vLLM's own offloading does. Raises `ImportError` without vLLM."""
    from vllm import _custom_ops as ops

    page = cache[0, 0].nbytes
    blocks = torch.arange(cache.shape[0] * cache.shape[1]).view(cache.shape[:2])[:, 1:].flatten()
    on_gpu = cache.data_ptr() + blocks * page
    in_memory = memory.data_ptr() + torch.arange(len(blocks)) * page
    sizes = torch.full_like(blocks, page)
    ends = (in_memory, on_gpu) if loads else (on_gpu, in_memory)

    def copy() -> None:
        ops.swap_blocks_batch(*ends, sizes)
        torch.cuda.synchronize()

    return copy


def harm(rounds: int, shape: Shape = SHAPES[0]) -> list[Figure]:
    """How much KV cache loads, and registering host memory with CUDA, slow down a dummy model step on the same GPU."""
    copying = threading.Event()
    ended = threading.Event()
    idle = threading.Lock()

    def step() -> None:
        for _ in range(KERNELS):
            small.add_(1)
        torch.cuda.synchronize()

    with client("2GiB") as mesh:
        small = torch.zeros(1 << 16, device="cuda")
        with mesh._pool.borrow() as connection:  # noqa: SLF001 - to time the registration alone
            cuda.wait_until_allocated(connection.arenas)

        start = time.monotonic()
        slowest = 0.0
        registering = threading.Thread(target=in_thread, args=(lambda: mesh.start_pinning(wait=True),))
        registering.start()
        while registering.is_alive():
            before = time.monotonic()
            step()
            slowest = max(slowest, time.monotonic() - before)
        pinned_s = time.monotonic() - start

        worker = BareWorker(mesh, shape, 4)
        prompt = worker.prompt(0)
        worker.save(prompt)

        def copy() -> None:
            while not ended.is_set():
                if copying.wait(0.01):
                    with idle:
                        worker.load(prompt)

        def rest() -> None:
            copying.clear()
            with idle:
                pass

        thread = threading.Thread(target=in_thread, args=(copy,))
        thread.start()
        try:
            name = f"a step of {KERNELS} small kernels, while chunks are loaded"
            while_loading = timed(
                name, Prepared(step, copying.set), "alone", Prepared(step, rest), goal_ratio=0.97, rounds=rounds
            )
        finally:
            ended.set()
            thread.join()
            worker.close()

    taken_bytes = used_on_other_gpus() - used_before()
    return [
        while_loading,
        Figure("registering a 2 GiB host memory cache", pinned_s, "s"),
        Figure("the slowest such step meanwhile", slowest * 1000, "ms"),
        Figure("memory used on other GPUs", taken_bytes / 2**20, "MiB", goal=64),
    ]


@functools.cache
def used_before() -> int:
    """The bytes that were in use on all GPUs but the last before the benchmark began. The first call measures them."""
    return used_on_other_gpus()


def used_on_other_gpus() -> int:
    """The bytes of GPU memory in use on all GPUs but the last, which is the benchmark's."""
    import pynvml

    pynvml.nvmlInit()
    gpus = [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount() - 1)]
    return sum(pynvml.nvmlDeviceGetMemoryInfo(gpu).used for gpu in gpus)


def in_thread(work: Callable[[], object]) -> None:
    """A thread's target: select the benchmark's GPU for this thread, and call `work`."""
    torch.cuda.set_device(torch.cuda.device_count() - 1)
    work()


def engine(rounds: int) -> list[Figure]:
    """TTFT after a reset of vLLM's prefix cache: with kvmesh, with vLLM's own offloading, and with a full prefill.

    In float32 on a CPU, all servers must generate the same tokens. On a GPU they have vLLM's defaults, and any hit may
    round differently: the section ``bytes`` and ``kvmesh doctor --answers`` check correctness there.
    """
    if not PYTHON:
        raise Skip("KVMESH_VLLM does not name an interpreter that has vLLM")
    flags = ("--gpu-memory-utilization", "0.2", "--max-model-len", "4096")
    with (
        tempfile.TemporaryDirectory(prefix="kvmesh-bench-") as folder,
        agents(["gpu"], memory="2GiB") as (agent,),
        Servers(Path(folder), model_folder(), is_on_cpu=not torch.cuda.is_available()) as servers,
    ):
        started = {"kvmesh": servers.start("kvmesh", Path(agent.mesh.socket), core=0, flags=flags)}
        started["neither"] = servers.start("neither", None, core=0, flags=flags)
        if torch.cuda.is_available():  # vLLM's own KV cache offloading needs a GPU
            started["offloading"] = servers.start("offloading", None, core=0, flags=(*flags, *OFFLOADING))
        times = first_tokens(started, min(rounds, 5))

    name = f"TTFT, {PROMPT_TOKENS}-token prompt, with kvmesh"
    return [
        Figure(name, times["kvmesh"], "s", {"neither": "full prefill"}.get(other, "vLLM's own offloading"), seconds)
        for other, seconds in times.items()
        if other != "kvmesh"
    ]


def first_tokens(servers: dict[str, Server], rounds: int) -> dict[str, float]:
    """Each server's median TTFT for a prompt that it prefilled before a reset of its prefix cache."""
    times: dict[str, list[float]] = {name: [] for name in servers}
    for turn in range(rounds + 1):
        prompt = [(turn * 7919 + index * 31) % 40_000 + 1000 for index in range(PROMPT_TOKENS)]
        answers: list[Sequence[int]] = []
        for name, server in servers.items():
            answers.append(server.ask(prompt, max_tokens=16).tokens)
            time.sleep(2.0)  # let the server save the prompt's KV cache
            with server.post("/reset_prefix_cache") as response:
                json.load(response)

            again = server.ask(prompt, max_tokens=16)
            answers.append(again.tokens)
            if turn:
                times[name].append(again.first_s)
        if not torch.cuda.is_available() and any(answer != answers[0] for answer in answers):
            raise AssertionError(f"the outputs differ: {answers}")
    return {name: statistics.median(taken) for name, taken in times.items()}


SECTIONS = {"bytes": right_bytes, "speed": speed, "harm": harm, "engine": engine, "counts": counts}

if __name__ == "__main__":
    main(SECTIONS, TITLE, file=Path("gpu.json"))
