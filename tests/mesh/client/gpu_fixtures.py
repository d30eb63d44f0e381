"""Fixtures for copies between an agent's host memory and simulated GPUs.

`runtime` is an autouse fixture: importing it installs the simulated CUDA runtime for every test of a module.
"""

from __future__ import annotations

import pytest
import torch

import kvmesh
from kvmesh.client.gpu import cuda
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.keys.namespace import TensorSpec
from tests.support import late_gpu
from tests.support.late_gpu import GpuTensor

MIB = 1 << 20
STEP = 64 * 1024


@pytest.fixture(autouse=True)
def runtime(monkeypatch):
    made = late_gpu.install(monkeypatch, gpus=4)
    torch.cuda.set_device(3)
    yield made
    late_gpu.wait_until_unregistered()
    assert not made.violations
    assert not made.threads_on_gpu_0


@pytest.fixture
def mesh(agents, monkeypatch):
    """A client of an agent whose 2 MiB of host memory get pinned (registered with CUDA) in 32 separate ranges."""
    monkeypatch.setattr(cuda, "STEP_BYTES", STEP)
    agents.start("a", memory=2 * MIB, allocated=True)
    return agents.mesh("a")


def space_of(*shape, dtype="uint8"):
    return kvmesh.Namespace(
        model="m", revision="r", dtype=dtype, layers=1, kv_heads=1, head_dim=1, chunk_tokens=1,
        tensors={"pages": TensorSpec(dtype, shape)},
    )  # fmt: skip


def random_bytes(*shape):
    return torch.randint(0, 256, shape, dtype=torch.uint8)


def cache_of(layers, heads, blocks=17, size=512):
    whole = random_bytes(layers, blocks, heads, 16, size)
    return whole, PagedCache(list(GpuTensor(whole, 3)), blocks, chunk_blocks=blocks // 2)


def pinned_of(mesh):
    with mesh._pool.borrow() as connection:
        return connection.arenas.pinned


def regions_in_use(mesh, path):
    """Copy each `STEP` of the arena to the GPU through `path`, and count those that were copied as pinned memory."""
    with mesh._pool.borrow() as connection:
        regions = cuda.flat_bytes(connection.arenas.writable).split(STEP)
    on_gpu = GpuTensor(torch.empty(STEP, dtype=torch.uint8), path.device.index)
    copies_before = late_gpu.runtime.pinned_copies

    for region in regions:
        path.run([region], lambda host: cuda.CopyPath.upload(path, host, on_gpu))
        assert torch.equal(on_gpu.cpu(), region)
    return late_gpu.runtime.pinned_copies - copies_before


def round_trip(mesh, number=0):
    """Store three GPU tensors as chunks, copy them back to the GPU as `MeshModel` does, and check their content.

    The chunks straddle the boundaries of the host memory ranges that are registered with CUDA.
    """
    space = space_of(3, 10_000, dtype="float32")
    contents = {key: torch.rand(10_000, 3).T for key in space.chain([number, 1, 2])}
    assert mesh.put(space, {key: GpuTensor(content, 3) for key, content in contents.items()}).stored == 3
    with mesh.get(space, list(contents)) as hit:
        for view, content in zip(hit, contents.values(), strict=True):
            assert torch.equal(view, content)
            assert torch.equal(cuda.copy_to_gpu(view, torch.device("cuda", 3)).cpu(), content)
        del view
