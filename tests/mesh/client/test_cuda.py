"""Copies between a real agent's arena and a simulated GPU that enforces CUDA's rules (`tests.support.cuda_runtime`).

Covers registering the arena as pinned memory, the self-test of pinned copies, and the fallback to pageable copies."""

from __future__ import annotations

import gc
import os
import resource
import threading
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

import kvmesh
from kvmesh.agent.prefault import prefault
from kvmesh.cli.doctor.running import check_running
from kvmesh.client.gpu import cuda, gpu_budget, host_regions, registration
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.vllm.messages import StepPlan
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.staging import StagingBuffers
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from kvmesh.node.web.metrics import exposition_text
from tests.mesh.client.gpu_fixtures import MIB, STEP, cache_of, mesh, random_bytes, round_trip, runtime, space_of
from tests.support.cuda_runtime import FAULTS
from tests.support.late_gpu import GpuTensor
from tests.support.waiting import wait_until

__all__ = ["mesh", "runtime"]

COPY_FAULTS = [fault for fault in FAULTS if fault not in ("events do not wait", "kernels over all layers raise")]
"""The faults that affect copies without CUDA events and kernels."""
REFUSALS = [fault for fault in FAULTS if fault.startswith("registering")]


# --- CUDA's rules ----------------------------------------------------------------------------------------------------
def test_simulated_gpu_rejects_a_copy_spanning_two_registered_host_ranges(runtime):
    host = torch.zeros(8192, dtype=torch.uint8)
    assert not runtime.cudaHostRegister(host.data_ptr(), 4096, 1)
    assert not runtime.cudaHostRegister(host.data_ptr() + 4096, 4096, 1)
    host[:4096].copy_(GpuTensor(torch.ones(4096, dtype=torch.uint8)))
    with pytest.raises(RuntimeError, match="invalid argument"):
        host[1:4097].copy_(GpuTensor(torch.ones(4096, dtype=torch.uint8)))


@pytest.mark.long  # chunks of their real sizes
@pytest.mark.parametrize(("layers", "heads"), [(32, 8), (80, 1)], ids=["8B", "70B at TP 8"])
def test_chunk_spanning_several_registered_ranges_still_uses_pinned_copies(agents, runtime, layers, heads):
    agents.start("a", memory=64 * MIB, allocated=True)
    mesh = agents.mesh("a")
    whole, cache = cache_of(layers, heads, blocks=33)
    before = whole.clone()
    mesh.start_pinning(cache.gpu, wait=True)
    assert torch.equal(whole, before), "the self-test touches no block"
    assert len(runtime.registered) == 8
    runtime.pinned_copies = 0
    space = space_of(heads, layers, 16, cache.head_bytes)
    chain = space.chain([1])
    mesh.put(space, {chain[0]: lambda view: cache.read([range(1, 17)], [view])})
    with mesh.get(space, chain) as hit:
        cache.write([hit[0]], (0, heads), 0, [range(17, 33)])()
    assert torch.equal(whole[:, 17:], before[:, 1:17])
    assert runtime.pinned_copies == 2 * -(-space.chunk_bytes // (8 * MIB))
    assert not cuda.fallback_error()


def test_put_from_gpu_registers_the_arena_with_cuda_but_put_from_cpu_does_not(mesh, runtime):
    space = space_of(8)
    mesh.put(space, {space.chain([1])[0]: random_bytes(8)})
    assert not runtime.registered
    round_trip(mesh)
    assert len(runtime.registered) == 32
    assert not cuda.fallback_error()
    runtime.pinned_copies = 0
    round_trip(mesh, 1)
    assert runtime.pinned_copies >= 12, "each of six copies is cut"


@pytest.mark.parametrize("views_are_pinned", [False, True])
def test_caller_can_copy_a_chunk_view_that_spans_several_registered_ranges(mesh, runtime, views_are_pinned):
    """Callers do not know where one registered range ends and the next begins."""
    round_trip(mesh)
    assert not views_are_pinned or mesh.pin_memory()
    space, content = space_of(3 * STEP), random_bytes(3 * STEP)
    runtime.pinned_copies = 0
    mesh.put(space, {space.chain([1])[0]: lambda view: view.copy_(GpuTensor(content, 3))})
    with mesh.get(space, space.chain([1])) as hit:
        assert torch.equal(GpuTensor(torch.empty_like(content), 3).copy_(hit[0]).cpu(), content)
    assert runtime.pinned_copies == 2 * views_are_pinned


def test_refused_read_only_registration_does_not_fail_the_next_kernel(mesh, runtime, caplog):
    runtime.has_read_only = False
    assert not mesh.pin_memory()
    assert "operation not supported (801)" in caplog.text
    round_trip(mesh)
    assert not cuda.fallback_error()


def test_copies_are_pageable_until_the_arena_is_registered(mesh, runtime):
    whole, cache = cache_of(4, 2, blocks=5, size=1024)
    runtime.goes_on.clear()
    mesh.start_pinning(cache.gpu)
    space = space_of(2, 4, 2, cache.head_bytes)
    try:
        mesh.put(space, {space.chain([1])[0]: lambda view: cache.read([[1, 2]], [view])})
        with mesh.get(space, space.chain([1])) as hit:
            cache.write([hit[0]], (0, 2), 0, [[3, 4]])()
        assert torch.equal(whole[:, 3:], whole[:, 1:3])
        assert not cache.gpu.has_passed()
    finally:
        runtime.goes_on.set()
    wait_until(cache.gpu.has_passed, 10, "the self-test has passed")


def test_only_prefaulted_arena_pages_are_registered_and_the_rest_copy_pageable(agents, runtime, monkeypatch):
    monkeypatch.setattr(cuda, "STEP_BYTES", STEP)
    monkeypatch.setattr(cuda, "REGISTER_AGAIN_S", 0.0)
    arena, mesh = agents.start("a", memory=4 * MIB).arena, agents.mesh("a")
    mesh.start_pinning(wait=True)
    assert not runtime.registered
    assert prefault(arena.fileno(), 20 * STEP + 4096, os.getppid())
    mesh.start_pinning(wait=True)
    assert len(runtime.registered) == 20
    gpu, space = torch.device("cuda", 3), space_of(3 * STEP)
    contents, were_pinned = {key: random_bytes(3 * STEP) for key in space.chain(range(8))}, []
    mesh.put(space, {key: GpuTensor(content, 3) for key, content in contents.items()})
    with mesh.get(space, list(contents)) as hit:
        for view, content in zip(hit, contents.values(), strict=True):
            runtime.pinned_copies = 0
            assert torch.equal(cuda.copy_to_gpu(view, gpu).cpu(), content)
            were_pinned.append(runtime.pinned_copies > 0)
        del view
    assert were_pinned == [True] * 6 + [False] * 2, "the seventh begins in the last registration, and ends behind it"
    assert prefault(arena.fileno(), arena.size_bytes, os.getppid())
    mesh.start_pinning(wait=True)
    assert (len(runtime.registered), runtime.allocated_bytes, cuda.fallback_error()) == (64, 0, "")


def test_refused_incremental_registration_keeps_the_rest_and_close_unregisters_it(agents, runtime, monkeypatch):
    monkeypatch.setattr(cuda, "STEP_BYTES", STEP)
    monkeypatch.setattr(cuda, "REGISTER_AGAIN_S", 0.0)
    arena, mesh = agents.start("a", memory=4 * MIB).arena, agents.mesh("a")
    assert prefault(arena.fileno(), 2 * MIB, os.getppid())
    round_trip(mesh)
    runtime.faults.add("registering is refused")
    assert prefault(arena.fileno(), 4 * MIB, os.getppid())
    round_trip(mesh, 1)
    runtime.pinned_copies = 0
    round_trip(mesh, 2)
    assert runtime.pinned_copies >= 12
    mesh.close()
    wait_until(lambda: gc.collect() >= 0 and not runtime.registered, 10, "the arena is unregistered")


def test_pin_memory_fails_until_the_agent_has_prefaulted_the_arena(agents, runtime, monkeypatch, caplog):
    monkeypatch.setattr(cuda, "ALLOCATION_STALL_S", 0.0)
    arena, mesh = agents.start("a", memory=MIB).arena, agents.mesh("a")
    assert not mesh.pin_memory()
    assert "the agent has not allocated all of its memory" in caplog.text
    assert prefault(arena.fileno(), MIB, os.getppid())
    assert mesh.pin_memory()
    assert runtime.allocated_bytes == 0


def test_worker_registers_arena_after_graph_capture_and_unregisters_on_agent_exit(agents, runtime, monkeypatch):
    monkeypatch.setattr("kvmesh.client.pool.WATCH_INTERVAL_S", 0.01)
    agents.start("a", allocated=True)
    _, cache = cache_of(2, 1, blocks=4)
    runtime.is_capturing = True
    worker = MeshConnectorWorker(AgentLink(connect_to(agents.directory / "a.sock")), {0: cache}, 0)
    try:
        wait_until(lambda: (report := worker.take_report()) and report.nodes == {0: "a"}, 10, "it has connected")
        assert not any(thread.name == "kvmesh-pins" for thread in threading.enumerate())
        runtime.is_capturing = False
        worker.start_kv_transfers(StepPlan())
        wait_until(cache.gpu.has_passed, 10, "the self-test has passed")
        assert len(runtime.registered) == 2
        agents.stop("a")
        wait_until(lambda: gc.collect() >= 0 and not runtime.registered, 10, "the arena is unregistered")
    finally:
        worker.close()


def test_pinned_copy_self_test_reruns_after_agent_restart(mesh, agents, runtime):
    round_trip(mesh)
    agents.stop("a")
    agents.start("a", memory=2 * MIB, allocated=True)
    runtime.faults.add("pinned downloads flip a byte")
    round_trip(mesh)
    assert "after a copy from the GPU" in wait_until(cuda.fallback_error, 30, "the self-test has run in the background")
    round_trip(mesh, 1)


@pytest.mark.parametrize(("free_bytes", "steps"), [(1 << 30, 16), (256 * MIB + 1024, 8), (20 << 30, 32)])
def test_arena_registration_stops_early_and_warns_when_gpu_memory_is_low(
    mesh, runtime, monkeypatch, caplog, free_bytes, steps
):
    _, cache = cache_of(2, 1, blocks=4)
    monkeypatch.setattr(registration, "STEPS_MEASURED", 4)
    monkeypatch.setattr(gpu_budget, "GPU_BYTES_MAX", MIB // 512)
    runtime.free_bytes = free_bytes
    mesh.start_pinning(cache.gpu, wait=True)
    assert (len(runtime.registered), cache.gpu.has_passed()) == (steps, True)
    assert caplog.text.count("more of the GPU's memory free") == (steps < 32)

    stats = wait_until(lambda: (stats := mesh.stats())["gpu"]["registered"] and stats, 10, "the agent knows")
    assert f"kvmesh_gpu_registered_ratio {steps / 32}".encode() in exposition_text(stats, {}, "")[0]
    [finding] = [finding for finding in check_running(mesh) if finding.name == "gpu copies"]
    assert (finding.status, f"{100 * steps // 32} %" in finding.what) == (
        ("warning", True) if steps < 32 else ("ok", False)
    )


def test_unregistered_chunks_leave_the_others_of_their_batch_pinned(mesh, runtime, monkeypatch):
    monkeypatch.setattr(registration, "STEPS_MEASURED", 4)
    monkeypatch.setattr(gpu_budget, "GPU_BYTES_MAX", 24 * STEP // 512)  # three quarters of the arena
    path = cuda.CopyPath(torch.device("cuda", 3), STEP)
    mesh.start_pinning(path, wait=True)

    with mesh._pool.borrow() as connection:
        chunks = cuda.flat_bytes(connection.arenas.writable).split(STEP)
    batch = [chunks[index] for index in (3, 24, 23, 0)]
    content = random_bytes(4 * STEP)
    uploaded = GpuTensor(torch.zeros_like(content), 3)
    runtime.pinned_copies = 0

    path.run(batch, lambda host: path.download(host, GpuTensor(content, 3)))
    path.run(batch, lambda host: path.upload(host, uploaded))

    assert torch.equal(torch.cat(batch), content)
    assert torch.equal(uploaded.cpu(), content)
    assert (runtime.pinned_copies, path.error) == (6, "")


def test_arena_is_not_registered_while_the_engine_is_in_sleep_mode(mesh, runtime, monkeypatch):
    monkeypatch.setattr(cuda, "REGISTER_AGAIN_S", 0.0)
    _, cache = cache_of(2, 1, blocks=4)

    cache.sleep()
    mesh.start_pinning(cache.gpu, wait=True)
    assert not runtime.registered

    cache.wake()
    mesh.start_pinning(cache.gpu, wait=True)
    assert (len(runtime.registered), cache.gpu.has_passed()) == (32, True)


def test_paged_caches_sharing_staging_buffers_all_pass_the_copy_self_test(mesh, runtime):
    staging = StagingBuffers(3 * 4096)
    layers = [list(GpuTensor(torch.zeros(4, 4, 2, 16, 256, dtype=torch.uint8), 3)) for _ in range(4)]
    caches = [PagedCache(own, 4, staging=staging) for own in layers]

    mesh.start_pinning(*(cache.gpu for cache in caches))

    wait_until(lambda: all(cache.gpu.has_passed() for cache in caches), 20, "all have passed")


GIB = 1 << 30


@pytest.mark.parametrize(
    "free_bytes",
    [
        lambda _: 3 * GIB,
        lambda done: (3 if done <= 8 * GIB else 70) * GIB,
        lambda done: (70 if done <= 8 * GIB else 3) * GIB,
        lambda done: (70 if not done else 3) * GIB,
        lambda done: 3 * GIB - (done > 8 * GIB) * 170 * MIB,
    ],
    ids=["awake", "falls asleep", "wakes up", "wakes up at once", "another allocation"],
)
def test_arena_registration_limit_ignores_unrelated_gpu_memory_changes(monkeypatch, free_bytes):
    """The arena is a 1 TiB mock that is never allocated. Its GPU page tables take 1/512 of the registered size."""
    arena, registered = mock.Mock(size_bytes=1024 * GIB, registered_bytes=0, address=0), [0]
    monkeypatch.setattr(host_regions, "register", lambda _, offsets, *__: registered.append(offsets.stop) or "")
    monkeypatch.setattr(
        torch.cuda, "mem_get_info", lambda: (free_bytes(registered[-1]) - registered[-1] // 512, 80 * GIB)
    )
    monkeypatch.setattr(torch.cuda, "memory_reserved", int)
    monkeypatch.setattr(torch.cuda, "current_device", int)

    registration.register(arena, arena.size_bytes, 8 * MIB)

    assert 180 * GIB <= arena.registered_bytes <= 195 * GIB


def test_pinned_copies_are_enabled_before_the_whole_arena_is_registered(mesh, runtime, monkeypatch):
    (_, cache), register, in_use = cache_of(2, 1, blocks=4), runtime.cudaHostRegister, []
    monkeypatch.setattr(cuda, "FIRST_BYTES", 4 * STEP)
    monkeypatch.setattr(runtime, "cudaHostRegister", lambda *at: in_use.append(cache.gpu.has_passed()) or register(*at))
    mesh.start_pinning(cache.gpu, wait=True)
    assert in_use == [False] * 4 + [True] * 28


def test_verifying_a_chunk_in_registered_memory_causes_few_page_faults(agents):
    agents.start("a", memory=32 * MIB, allocated=True)
    space, mesh = space_of(32 * MIB), agents.mesh("a")
    mesh.start_pinning(wait=True)
    agents.mesh("a").put(space, {space.chain([1])[0]: lambda _: None})
    with mesh.get(space, space.chain([1])) as hit:
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        assert len(next(hit._batches(4))) == 1
        assert resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before < 128  # 512 through another mapping


def test_batched_load_stops_at_corrupt_chunk_and_waits_for_all_started_copies(mesh, agents):
    space, agent, events = space_of(64), agents.entered["a"], []
    mesh.put(space, {key: random_bytes(64) for key in space.chain(range(8))})
    agent.arena.view(agent.store.get(space.chain(range(8))[5]).offset, 1)[0] ^= 1

    def copy(first, chunks):
        events.append((first, len(chunks)))
        return lambda: events.append(f"wait {first}")

    assert AgentLink(lambda: mesh).open_load(space, space.chain(range(8))).copy_batches(3, copy).count == 5
    assert events == [(0, 3), (3, 2), "wait 0", "wait 3"]


# --- the self-test and the fallback ----------------------------------------------------------------------------------
@pytest.mark.parametrize("fault", [fault for fault in COPY_FAULTS if fault not in REFUSALS])
def test_failed_self_test_falls_back_to_pageable_copies_and_is_reported(mesh, agents, runtime, caplog, fault):
    runtime.faults.add(fault)
    round_trip(mesh)
    round_trip(mesh, 1)
    assert caplog.text.count("GPU 3 falls back to pageable copies") == 1
    stats = mesh.stats()
    assert stats["store"]["chunks"] == stats["store"]["admitted"] == 6, "the self-test publishes nothing"
    assert stats["store"]["reserved_chunks"] == 0
    assert b"kvmesh_gpu_fallback_engines 1.0" in exposition_text(stats, {}, "")[0]
    [finding] = check_running(mesh)
    assert (finding.name, finding.status) == ("gpu copies", "warning")
    mesh.close()
    agents.wait_for(lambda: not agents.entered["a"].stats()["gpu"]["fallback_engines"])


@pytest.mark.long
@pytest.mark.parametrize("size", [4096, STEP, STEP + 4096, 5 * STEP])
@pytest.mark.parametrize("taken", [0, 4096, STEP - 4096, STEP])
def test_self_test_detects_faults_at_registration_boundaries_at_any_arena_offset(mesh, runtime, size, taken):
    if taken:
        mesh.put(space_of(taken), {space_of(taken).chain([1])[0]: random_bytes(taken)})
    runtime.faults.add("copies that begin a registration are lost")
    path = cuda.CopyPath(torch.device("cuda", 3), size)
    mesh.start_pinning(path, wait=True)
    assert "corrupt data" in path.error


@pytest.mark.long
@pytest.mark.parametrize("fault", ["", *COPY_FAULTS])
def test_mesh_model_saves_and_loads_despite_gpu_copy_faults(mesh, runtime, fault):
    from transformers.cache_utils import DynamicLayer

    from kvmesh.engines.transformers.batch import Row
    from kvmesh.engines.transformers.cache import LoadResult, PrefixLoader, chain_of, publish

    runtime.faults.add(fault)
    gpu, link = torch.device("cuda", 3), AgentLink(lambda: mesh)
    space = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=1, kv_heads=2, head_dim=48)
    geometry = SimpleNamespace(layers=1, kv_heads=2, head_dim=48, dtype=torch.float32, device=gpu)
    identity = SimpleNamespace(space=space, geometry=geometry, states=None, update_if_weights_changed=lambda: False)
    for first in (0, 1):  # the first request starts the self-test
        content, layer = torch.rand(2, 1, 2, 512, 48), DynamicLayer()
        layer.keys, layer.values = GpuTensor(content, 3)
        row = Row(padding=0, tokens=torch.arange(first, first + 513))
        cache = SimpleNamespace(layers=[layer], get_seq_length=lambda: 512)
        assert publish(link, identity, space, [row], cache, LoadResult()) == 512
        wait_until(lambda: mesh.stats()["gpu"]["registered"], 10, "it is tested")
        chains = [chain_of(space, row.tokens)]
        loader = PrefixLoader(space, geometry, [row], chains, deadline_s=5, prefill_tokens_per_s=None)
        loader.load(link)
        assert torch.equal(loader._allocated().cpu()[0], content)
    assert bool(cuda.fallback_error()) == (fault not in ("", *REFUSALS))
    assert fault or runtime.pinned_copies >= 16


def test_failed_pinned_copy_is_retried_as_pageable(mesh, runtime, caplog):
    round_trip(mesh)
    runtime.faults.add("pinned copies raise")
    round_trip(mesh, 1)
    assert caplog.text.count("Cause: CUDA error: invalid argument") == 1
    assert mesh.stats()["gpu"]["fallbacks"][0]["error"] == "GPU 3: CUDA error: invalid argument"


@pytest.mark.parametrize("fault", ["pinned copies raise", "kernels over all layers raise"])
@pytest.mark.parametrize("breaks_at", ["save", "load"])
def test_failed_pinned_block_copy_is_retried_as_pageable(mesh, runtime, fault, breaks_at):
    whole, cache = cache_of(4, 2, blocks=5, size=1024)
    mesh.start_pinning(cache.gpu, wait=True)
    assert cache.gpu.has_passed()
    space = space_of(2, 4, 2, cache.head_bytes)
    runtime.faults |= {fault} if breaks_at == "save" else set()
    mesh.put(space, {space.chain([1])[0]: lambda view: cache.read([[1, 2]], [view])})
    runtime.faults.add(fault)
    with mesh.get(space, space.chain([1])) as hit:
        cache.write([hit[0]], (0, 2), 0, [[3, 4]])()
    assert torch.equal(whole[:, 3:], whole[:, 1:3])
    assert cache.gpu.error.startswith("CUDA error")


def test_copy_self_test_is_retried_after_full_arena_or_engine_sleep(mesh, runtime, monkeypatch):
    monkeypatch.setattr(cuda, "SELF_TEST_RETRY_S", 0.0)
    _, cache = cache_of(4, 2, blocks=5, size=1024)
    space = space_of(2 * MIB)
    mesh.put(space, {space.chain([1])[0]: lambda _: None}, pin=True)
    mesh.start_pinning(cache.gpu, wait=True)
    mesh.delete(space.chain([1]))
    cache.sleep()
    mesh.start_pinning(cache.gpu, wait=True)
    assert (cache.gpu.has_passed(), cache.gpu.error) == (False, "")
    cache.wake()
    mesh.start_pinning(cache.gpu, wait=True)
    assert cache.gpu.has_passed()


def test_disconnect_during_self_test_frees_its_scratch_memory_in_the_arena(mesh, agents):
    with mesh._pool.borrow() as connection:
        connection.call(kvmesh.protocol.messages.ScratchRequest(5, STEP), timeout_s=5)
    other = agents.mesh("a")
    assert other.stats()["store"]["used_bytes"] == STEP
    mesh.close()
    wait_until(lambda: other.stats()["store"]["used_bytes"] == 0, 10, "the extent is free")


def test_copies_work_when_the_registration_thread_cannot_start(mesh, runtime, monkeypatch):
    def fail(*_):
        raise RuntimeError("can't start new thread")

    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda new: fail() if new.name == "kvmesh-pins" else start(new))
    round_trip(mesh)
    assert not mesh.pin_memory()
    assert not runtime.registered


def test_arena_registration_thread_stops_early_at_process_exit(mesh, runtime, monkeypatch):
    monkeypatch.setattr(host_regions, "exiting", threading.Event())
    register = runtime.cudaHostRegister
    monkeypatch.setattr(runtime, "cudaHostRegister", lambda *place: time.sleep(0.01) or register(*place))
    mesh.start_pinning()
    host_regions._wait_for_threads()
    assert not any(thread.name == "kvmesh-pins" for thread in threading.enumerate())
    assert len(runtime.registered) < 32
