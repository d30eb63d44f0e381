"""Local KV cache loads and saves: ``python -m benchmarks.engines.loads [--json] [--rounds N] [--only SECTION]``.

A real agent, chunks of their real sizes, and the eight checksum threads of a large host. No GPU or engine is needed.

- `bus`: a vLLM worker's KV cache load time on a virtual clock. The real worker schedules the checksums and copies.
  Checksums run at 7 GB/s on each thread, and host-to-GPU copies at 25 GB/s. Python and the agent take no time, so the
  results are lower bounds.
- `vllm`: the CPU time of that worker's loads and saves, without CUDA's overhead (`benchmarks.engines.null_gpu`).
- `sglang`: the CPU time of kvmesh's SGLang backend, with a fake of SGLang's host memory pool.
"""

from __future__ import annotations

import ctypes
import heapq
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from types import SimpleNamespace
from unittest import mock

import torch
import xxhash

from benchmarks.engines import null_gpu
from benchmarks.engines.null_gpu import Layers
from benchmarks.support.agents import agents
from benchmarks.support.figures import Call, Figure, Section, main
from kvmesh.base.units import MIB
from kvmesh.client import checksums
from kvmesh.client.mesh import Mesh
from kvmesh.cost.load_choice import PAGES_PER_CALL
from kvmesh.engines.link import AgentLink
from kvmesh.engines.sglang.memory import HostPages
from kvmesh.engines.sglang.pool_storage import Backend, PoolStorage
from kvmesh.engines.vllm.worker.load_stream import PIECE_BYTES_MAX, PIECE_CHUNKS_MAX

TITLE = "loads: what local loads and saves cost an engine"
THREADS = 8
CHECKSUM_BYTES_PER_S = 7e9
MODELS = {
    "Llama 8B": [Layers(32, 8, 16, 8192)],
    "Llama 70B at TP 8": [Layers(80, 1, 16, 8192)],
    "gpt-oss at TP 8": [Layers(18, 1, 16, 4096)],
    "gpt-oss at TP 8 in fp8": [Layers(18, 1, 16, 2048)],
    "DeepSeek V4": [Layers(30, 1, 1, 37376), Layers(30, 1, 1, 8448), Layers(31, 1, 1, 1168)],
}
LOAD_CHUNKS = dict.fromkeys(MODELS, 390) | {"Llama 8B": 96}
BUS_GOALS = {"Llama 8B": 0.953, "gpt-oss at TP 8": 0.834, "gpt-oss at TP 8 in fp8": 0.834}
"""By model, the goal for host-to-GPU copy time divided by total load time: a load may take 5 % or 20 % longer."""
COPIES_GOAL = 0.556
"""The goal for the CPU time of a plain memory copy divided by that of an SGLang load: 1 / 1.8."""
PAGE_BYTES = 5 * MIB // 2
"""The size of one SGLang page: one rank's KV cache for 64 tokens of Llama 70B at TP 8."""


@contextmanager
def client(size_bytes: int) -> Iterator[Mesh]:
    """Start an agent whose cache can hold `size_bytes`, and yield a client that has `THREADS` checksum threads."""
    with (
        agents(["loads"], memory=f"{size_bytes // MIB + 8}MiB") as (agent,),
        ThreadPoolExecutor(THREADS) as threads,
        mock.patch.multiple(checksums, CHECKSUM_THREADS=THREADS, _threads=lambda _: threads),
    ):
        yield agent.mesh


@contextmanager
def virtual_checksums(clock: null_gpu.Clock) -> Iterator[None]:
    """Replace checksums by stubs that advance the virtual `clock`, and simulate their pool of `THREADS` threads."""
    threads_free_s = [0.0] * THREADS

    def hasher(buffer: memoryview) -> SimpleNamespace:
        clock.now_s += buffer.nbytes / CHECKSUM_BYTES_PER_S
        return SimpleNamespace(intdigest=lambda: 0)

    def submit(work: Callable[..., object], *arguments: object) -> SimpleNamespace:
        caller_s = clock.now_s
        clock.wait_until(heapq.heappop(threads_free_s))
        value = work(*arguments)

        end_s = clock.now_s
        heapq.heappush(threads_free_s, end_s)
        clock.now_s = caller_s

        def result() -> object:
            clock.wait_until(end_s)
            return value

        return SimpleNamespace(result=result)

    with (
        mock.patch.object(xxhash, "xxh3_64", hasher),
        mock.patch.multiple(checksums, create=True, _COMPILED=None, _threads=lambda _: SimpleNamespace(submit=submit)),
    ):
        yield


def bus(rounds: int, models: Sequence[str] = tuple(MODELS)) -> list[Figure]:
    """Each model's KV cache load time on a virtual clock, against the time of its host-to-GPU copies alone.

    The result is deterministic, so `rounds` is unused. A long prompt is simulated by loading the same chunks
    repeatedly.
    """
    rows = []
    with client(PIECE_BYTES_MAX) as mesh, null_gpu.installed() as clock, virtual_checksums(clock):
        for model in models:
            chunks = LOAD_CHUNKS[model]
            chunk_bytes = sum(kind.chunk_bytes for kind in MODELS[model])
            piece_chunks = min(PIECE_CHUNKS_MAX, PIECE_BYTES_MAX // chunk_bytes)

            with closing(null_gpu.Worker(str(mesh.socket), MODELS[model], piece_chunks)) as worker:
                worker.save()
                start_s = clock.now_s
                worker.load(chunks)

            load_ms = 1000 * (clock.now_s - start_s)
            bus_ms = 1000 * chunks * chunk_bytes / null_gpu.BUS_BYTES_PER_S
            goal_ratio = BUS_GOALS.get(model)
            name = f"{model}: a load of {256 * chunks:,} tokens in virtual time"
            rows.append(Figure(name, load_ms, "ms", "the bus alone", bus_ms, goal_ratio=goal_ratio))
    return rows


def cpu_ms_per_gb(calls: Sequence[Call], reset: Call, size_bytes: int, rounds: int) -> list[float]:
    """The median CPU time of each of `calls` in ms per GB, over all threads of this process, after a warm-up round."""
    seconds: list[list[float]] = [[] for _ in calls]
    for _ in range(1 + rounds):
        for call, samples in zip(calls, seconds, strict=True):
            start_s = time.process_time()
            call()
            samples.append(time.process_time() - start_s)
        reset()
    return [1000 * statistics.median(samples[1:]) / (size_bytes / 1e9) for samples in seconds]


def vllm(rounds: int, total_bytes: int = PIECE_BYTES_MAX) -> list[Figure]:
    """For each model, the CPU time that the vLLM connector's worker takes to load and to save 1 GB of KV cache."""
    rows = []
    with client(total_bytes) as mesh, null_gpu.installed():
        for model, kinds in MODELS.items():
            chunks = total_bytes // sum(kind.chunk_bytes for kind in kinds)
            with closing(null_gpu.Worker(str(mesh.socket), kinds, chunks)) as worker:
                save_ms, load_ms = cpu_ms_per_gb([worker.save, worker.load], worker.delete, worker.size_bytes, rounds)

            rows.append(Figure(f"vLLM, {model}: CPU time to load 1 GB", load_ms, "ms"))
            rows.append(Figure(f"vLLM, {model}: CPU time to save 1 GB", save_ms, "ms"))
    return rows


class MHATokenToKVPoolHost:
    """A fake of SGLang's host memory KV pool (``sglang/srt/mem_cache/pool_host/mha.py``).

    Each page has one contiguous byte range for K, and one for V.
    """

    page_size = 64
    layout = "page_first"

    def __init__(self, pages: int) -> None:
        self.memory = torch.ones(2, pages, PAGE_BYTES // 2, dtype=torch.uint8)

    def get_page_buffer_meta(self, indices: torch.Tensor) -> tuple[list[int], list[int]]:
        """The addresses and byte sizes of the K and V ranges of the pages that contain the token slots `indices`."""
        pages = (indices[:: self.page_size] // self.page_size).tolist()
        bases = [half.data_ptr() for half in self.memory]
        addresses = [base + page * PAGE_BYTES // 2 for page in pages for base in bases]
        return addresses, [PAGE_BYTES // 2] * len(addresses)


def sglang(rounds: int, pages: int = PAGES_PER_CALL) -> list[Figure]:
    """The CPU time that kvmesh's SGLang backend takes to load and to save 1 GB, against a plain memory copy."""
    size_bytes = pages * PAGE_BYTES
    pool = MHATokenToKVPoolHost(pages)
    space = null_gpu.byte_space(PAGE_BYTES)
    names = [str(page) for page in range(pages)]
    keys = [space.key_of(name.encode()) for name in names]
    indices = torch.arange(pages * pool.page_size)

    with client(size_bytes) as mesh:
        storage = PoolStorage(Backend(AgentLink(lambda: mesh), null_gpu.DEADLINE_S), HostPages(pool), lambda: space)
        with mesh._pool.borrow() as connection:  # noqa: SLF001 - the baseline copy reads the agent's shared memory
            arena = connection.arenas.readable

        def save() -> None:
            assert all(storage.save(names, indices))

        def load() -> None:
            assert all(storage.load(names, indices))

        def copy() -> None:
            for offset in range(0, size_bytes, PAGE_BYTES):
                ctypes.memmove(pool.memory.data_ptr() + offset, arena.address + offset, PAGE_BYTES)

        save_ms, load_ms, copy_ms = cpu_ms_per_gb([save, load, copy], lambda: mesh.delete(keys), size_bytes, rounds)

    name = "SGLang, Llama 70B at TP 8: CPU time to"
    return [
        Figure(f"{name} load 1 GB", load_ms, "ms", "one copy", copy_ms, goal_ratio=COPIES_GOAL),
        Figure(f"{name} save 1 GB", save_ms, "ms", "one copy", copy_ms),
    ]


SECTIONS: dict[str, Section] = {"bus": bus, "vllm": vllm, "sglang": sglang}

if __name__ == "__main__":
    main(SECTIONS, TITLE)
