"""Sets up each connector so that it takes its GPU code path without a GPU. Runs in vLLM's environment."""

# ruff: noqa: SLF001 - this module sets up and reads private state of the connectors

from __future__ import annotations

import contextlib
import importlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch

from benchmarks.support.agents import agents
from kvmesh.client import checksums
from kvmesh.client.gpu import cuda, registration
from kvmesh.engines.vllm.worker import load_stream, paged_cache, staging
from kvmesh.engines.vllm.worker.gpu_blocks import GpuBlocks
from tests.support.ports import free_port

# The test harness has no type annotations, so it is imported dynamically to hide it from mypy.
real_scheduler: Any = importlib.import_module("tests.mesh.engines.vllm.real_scheduler")

SHRINK = 256
HOST_BYTES = 320 << 20
"""The host memory cache: 80 GiB, shrunk."""
SHRUNK_SIZES = {
    staging: ["BUFFER_BYTES"],
    cuda: ["STEP_BYTES"],
    load_stream: ["PIECE_BYTES_MAX"],
    checksums: ["CHECKSUM_THREAD_BYTES_MIN", "GROUP_BYTES_MAX", "PUT_GROUP_BYTES", "AHEAD_BYTES_PER_THREAD"],
}
CHECKSUM_THREADS = 8
"""As on a host with 32 cores or more."""
WITHOUT_METER = {"LD_PRELOAD": ""}
DEADLINE_S = 60


class Connector:
    """A connector, as the metered engine sees it. `transfer` is its ``--kv-transfer-config``."""

    scheduler_threads: tuple[str, ...] = ()
    """The name prefixes of its threads in the scheduler's process. All others count as the workers'."""

    def __init__(self, transfer: dict[str, Any]) -> None:
        self.transfer = transfer

    def prepare(self, workers: Sequence[Any]) -> None:
        """Called once the workers' connectors exist."""

    def finish_background_work(self, scheduler: Any, workers: Sequence[Any], *, is_idle_step: bool) -> None:
        """Wait for the work that the connector's threads have begun. It takes none of the engine's virtual time."""


class _FinishedWork:
    """A CUDA event or stream whose work is done at once."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def _ignore(self, *_: object) -> None:
        pass

    record = synchronize = wait_stream = wait_event = _ignore

    def query(self) -> bool:
        return True

    def elapsed_time(self, _other: object) -> float:
        return 1.0


class _Kvmesh(Connector):
    scheduler_threads = ("kvmesh-lookups", "kvmesh-reports", "kvmesh-handovers")

    def prepare(self, workers: Sequence[Any]) -> None:
        for connector in workers:
            worker = connector._worker_side.worker
            with worker._link.use() as mesh, mesh._pool.borrow() as connection:
                writable, readable, pinned = connection.arenas
            pinned.map_pages(0, pinned.size_bytes)
            pinned.registered_bytes = pinned.size_bytes

            for cache in worker._caches.values():
                cache.gpu._passed.update({writable: pinned, readable: pinned})
                cache.gpu._tests[pinned] = threading.Thread()
            worker._device = SimpleNamespace(type="cuda")

    def finish_background_work(self, scheduler: Any, workers: Sequence[Any], *, is_idle_step: bool) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while self._is_busy(scheduler._connector_scheduler, [worker._worker_side.worker for worker in workers]):
            assert time.monotonic() < deadline, "the connector's threads do not finish"
            time.sleep(0.002)

    @staticmethod
    def _is_busy(scheduler: Any, workers: Sequence[Any]) -> bool:
        if scheduler is None:  # the workers have not described their caches yet
            return False

        lookups = [tracker.lookup for tracker in scheduler._request_lookups.waiting.values()]
        return (
            any(lookup and not lookup.done.is_set() for lookup in lookups)
            or not scheduler._reporter._queue.empty()
            or any(worker._cancelled_saves or len(worker._cancelled_loads) > len(worker._loaded) for worker in workers)
        )


class _Lmcache(Connector):
    def finish_background_work(self, scheduler: Any, workers: Sequence[Any], *, is_idle_step: bool) -> None:
        for adapter in (worker.worker_adapter for worker in workers):
            loads = [future for future, _ in adapter.retrieve_futures.values()]
            for future in [*adapter.store_futures.values(), *loads]:
                assert future.wait(DEADLINE_S), "LMCache's server does not finish"

        if is_idle_step:  # its scheduler polls for lookups in each step, which must not be counted many times
            time.sleep(0.2)


@contextmanager
def kvmesh() -> Iterator[Connector]:
    """A real agent process, and workers with as many threads and batches as on a real host."""
    source, target = torch.zeros(2, 1)
    real_copy = torch.Tensor.copy_
    real_init = paged_cache.PagedCache.__init__

    def gpu_call(*_: object, **__: object) -> None:
        """Costs what a call of torch costs, and releases the GIL like one."""
        real_copy(target, source)

    def init_as_on_gpu(cache: Any, layers: Sequence[torch.Tensor], num_blocks: int, **named: Any) -> None:
        real_init(cache, layers, num_blocks, **named)
        views = [paged_cache._heads_first(layer.view(torch.uint8), num_blocks) for layer in layers]
        buffers = cache._fit_batches(named["staging"], num_blocks, named["chunk_blocks"])
        cache.gpu = GpuBlocks(views, cache._rows, buffers, cache._awake)

    patches: list[tuple[object, str, object]] = [
        *((module, name, getattr(module, name) // SHRINK) for module, names in SHRUNK_SIZES.items() for name in names),
        (checksums, "CHECKSUM_THREADS", CHECKSUM_THREADS),
        (paged_cache.PagedCache, "__init__", init_as_on_gpu),
        (registration, "has_ended", lambda _: True),
        (torch.cuda, "Event", _FinishedWork),
        (torch.Tensor, "copy_", gpu_call),
        (torch.Tensor, "index_put_", gpu_call),
        (torch, "index_select", gpu_call),
    ]
    with ExitStack() as stack:
        [agent] = stack.enter_context(agents(["a"], memory=f"{HOST_BYTES >> 20}MiB", environment=WITHOUT_METER))
        for owner, name, value in patches:
            stack.enter_context(mock.patch.object(owner, name, value))
        yield _Kvmesh(real_scheduler.mesh_connector(socket=str(agent.mesh.socket), revision="r"))


@contextmanager
def offloading() -> Iterator[Connector]:
    """vLLM's ``OffloadingConnector``, whose batched copy does nothing. By default it saves no decoded tokens."""
    from vllm.v1.kv_offload.cpu import spec
    from vllm.v1.kv_offload.cpu.engines.torch import TorchCopyEngine, TorchEngineConfig
    from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities

    class Runtime(DeviceRuntime):  # type: ignore[misc]
        capabilities = RuntimeCapabilities(cpu_offload=True)

        def create_copy_engine(self, *, device_to_cpu: bool, **_: object) -> Any:
            streams = SimpleNamespace(Stream=_FinishedWork, stream=contextlib.nullcontext)
            return TorchCopyEngine(TorchEngineConfig(streams, lambda *_, **__: None), device_to_cpu=device_to_cpu)

    settings = {"cpu_bytes_to_use": HOST_BYTES}
    with (
        mock.patch.object(spec, "get_device_runtime", Runtime),
        mock.patch.object(torch, "Event", _FinishedWork),
        mock.patch.multiple(torch.accelerator, current_stream=_FinishedWork, synchronize=_FinishedWork),
    ):
        yield Connector(
            {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": settings}
        )


@contextmanager
def lmcache() -> Iterator[Connector]:
    """A real LMCache server that makes the copies itself, as it does by default on CUDA. It saves decoded tokens."""
    port = free_port()
    command = [sys.executable, "-m", "lmcache.cli.main", "server", "--host", "127.0.0.1", "--port", str(port)]
    command += ["--http-host", "127.0.0.1", "--http-port", str(free_port()), "--prometheus-port", str(free_port())]
    command += ["--eviction-policy", "LRU", "--l1-size-gb", "1", "--no-l1-use-lazy"]
    command += ["--supported-transfer-mode", "lmcache_driven"]

    settings = {
        "host": "tcp://127.0.0.1",
        "port": port,
        "mp_transfer_mode": "lmcache_driven",
        "save_decode_cache": True,
    }
    transfer = {
        "kv_connector": "LMCacheMPConnector",
        "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {f"lmcache.mp.{name}": value for name, value in settings.items()},
    }

    with subprocess.Popen(command, env=os.environ | WITHOUT_METER, stdout=subprocess.DEVNULL) as server:
        try:
            yield _Lmcache(transfer)
        finally:
            server.terminate()


CONNECTORS: dict[str, Callable[[], AbstractContextManager[Connector]]] = {
    "kvmesh": kvmesh,
    "offloading": offloading,
    "lmcache": lmcache,
}
