"""Workers on AMD GPUs leave room in the driver's limit for the host. One simulated driver serves all of them."""

import psutil
import pytest
import torch

from kvmesh.client.gpu import amd_limit, cuda
from tests.mesh.client.gpu_fixtures import MIB, STEP, mesh, pinned_of, regions_in_use, round_trip, runtime
from tests.support import late_gpu

__all__ = ["mesh", "runtime"]

pytestmark = pytest.mark.slow  # several workers

HOST_BYTES = 2048 << 30


@pytest.fixture
def rocm(runtime, monkeypatch, tmp_path):
    """Makes the host an AMD one, with twice the memory of the arena. Its limit is scaled down from one with 2 TiB."""

    def use(*, host_gpus, seen_gpus=4, has_limit=True):
        monkeypatch.setattr(torch.cuda, "device_count", lambda: seen_gpus)
        late_gpu.use_rocm(monkeypatch, tmp_path, host_bytes=HOST_BYTES, host_gpus=host_gpus, has_limit=has_limit)
        monkeypatch.setattr(amd_limit, "host_memory_bytes", lambda: 4 * MIB)
        runtime.host_limit_bytes *= 4 * MIB / HOST_BYTES

    return use


def start_workers(agents, count):
    """Start workers together, as an engine does, and return the number of regions that each copies as pinned."""
    workers = [(agents.mesh("a"), cuda.CopyPath(torch.device("cuda", gpu), STEP)) for gpu in range(count)]
    for wait in (False, True):
        for worker, path in workers:
            worker.start_pinning(path, wait=wait)
    return [regions_in_use(worker, path) for worker, path in workers]


@pytest.mark.usefixtures("mesh")
@pytest.mark.parametrize(
    ("host_gpus", "seen_gpus"), [(8, 8), (8, 1), (None, 1)], ids=["one pod", "a pod for each GPU", "no sysfs"]
)
def test_eight_workers_leave_half_of_the_drivers_limit(agents, runtime, rocm, caplog, host_gpus, seen_gpus):
    rocm(host_gpus=host_gpus, seen_gpus=seen_gpus)

    assert start_workers(agents, 8) == [4] * 8

    assert runtime.refusals == 0
    assert runtime.registered_bytes < 0.51 * runtime.host_limit_bytes
    assert caplog.text.count("amdgpu.no_system_mem_limit=1") == 8


@pytest.mark.usefixtures("mesh")
@pytest.mark.parametrize(("host_gpus", "regions"), [(1, 32), (2, 16), (16, 2)])
def test_share_of_a_worker_follows_the_gpus_of_the_host(agents, runtime, rocm, host_gpus, regions):
    rocm(host_gpus=host_gpus, seen_gpus=1)

    assert start_workers(agents, host_gpus) == [regions] * host_gpus
    assert runtime.refusals == 0


@pytest.mark.usefixtures("mesh")
def test_remedy_of_the_warning_lets_workers_register_all(agents, rocm, caplog):
    rocm(host_gpus=8, has_limit=False)

    assert start_workers(agents, 3) == [32] * 3
    assert not caplog.text


def test_all_mappings_of_a_worker_count_against_its_share(mesh, agents, runtime, rocm):
    rocm(host_gpus=2)

    round_trip(mesh)
    round_trip(agents.mesh("a"), 1)

    assert not mesh.pin_memory()
    assert (runtime.registered_bytes, runtime.refusals) == (MIB, 0)


def test_share_passes_to_the_arena_of_a_restarted_agent(mesh, agents, runtime, rocm, monkeypatch):
    monkeypatch.setattr(cuda, "SELF_TEST_RETRY_S", 0.0)
    rocm(host_gpus=8)
    path = cuda.CopyPath(torch.device("cuda", 3), STEP)
    mesh.start_pinning(path, wait=True)
    old = pinned_of(mesh)

    agents.stop("a")
    agents.start("a", memory=2 * MIB, allocated=True)
    mesh.start_pinning(path, wait=True)
    assert len(runtime.registered) == 4

    del old
    late_gpu.wait_until_unregistered()
    mesh.start_pinning(path, wait=True)
    assert (regions_in_use(mesh, path), len(runtime.registered)) == (4, 4)


def test_host_memory_is_the_kernels_total():
    assert amd_limit.host_memory_bytes() >= psutil.virtual_memory().total  # lxcfs lowers the latter
