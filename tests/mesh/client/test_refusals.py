"""A registration that the driver refuses costs only the regions that it has refused."""

import gc
import itertools

import pytest
import torch

from kvmesh.cli.doctor.running import check_running
from kvmesh.client.gpu import cuda, gpu_budget, host_regions, registration
from tests.mesh.client.gpu_fixtures import (
    MIB,
    STEP,
    cache_of,
    mesh,
    pinned_of,
    random_bytes,
    regions_in_use,
    round_trip,
    runtime,
    space_of,
)
from tests.support import late_gpu
from tests.support.waiting import wait_until

__all__ = ["mesh", "runtime"]

pytestmark = pytest.mark.slow  # refused calls are repeated after pauses


@pytest.fixture
def path():
    """The copy path of a vLLM worker. Its self-test launches kernels, which report a thread's earlier refusals."""
    return cache_of(2, 1, blocks=4)[1].gpu


@pytest.fixture
def no_pauses(monkeypatch):
    monkeypatch.setattr(registration, "RESUME_PAUSES_S", (0.0,) * len(registration.RESUME_PAUSES_S))
    monkeypatch.setattr(host_regions, "RETRY_PAUSES_S", (0.0,) * len(host_regions.RETRY_PAUSES_S))
    monkeypatch.setattr(cuda, "REGISTER_AGAIN_S", 0.0)
    monkeypatch.setattr(cuda, "SELF_TEST_RETRY_S", 0.0)


def refuse_from(runtime, regions):
    runtime.is_refused = lambda: len(runtime.registered) >= regions


def finding_of(mesh, status):
    def find():
        return [found for found in check_running(mesh) if (found.name, found.status) == ("gpu copies", status)]

    [finding] = wait_until(find, 10, f"doctor says {status}")
    return finding


@pytest.mark.parametrize("batch_steps", [4, 5, 128], ids=["between batches", "within a batch", "in the first batch"])
def test_regions_before_a_refusal_stay_in_use(mesh, runtime, path, monkeypatch, caplog, batch_steps):
    monkeypatch.setattr(registration, "STEPS_MEASURED", batch_steps)
    refuse_from(runtime, 28)

    mesh.start_pinning(path, wait=True)

    assert (regions_in_use(mesh, path), len(runtime.registered), path.error) == (28, 28, "")
    assert caplog.text.count("the driver refused more (cudaHostRegister: invalid argument (1))") == 1
    finding = finding_of(mesh, "warning")
    assert "87 %" in finding.what
    assert "--gpu-memory-utilization" not in finding.advice


@pytest.mark.parametrize("refused_call", [0, 28])
def test_single_refusal_costs_nothing(mesh, runtime, path, caplog, refused_call):
    calls = itertools.count()
    runtime.is_refused = lambda: next(calls) == refused_call

    mesh.start_pinning(path, wait=True)

    assert (regions_in_use(mesh, path), runtime.refusals, caplog.text) == (32, 1, "")


def test_single_refusal_does_not_fail_pin_memory(mesh, runtime):
    calls = itertools.count()
    runtime.is_refused = lambda: next(calls) == 0

    assert mesh.pin_memory()


def test_refusal_of_everything_is_reported_at_once_with_its_cause(mesh, runtime):
    runtime.faults.add("registering is refused")

    round_trip(mesh)

    wait_until(lambda: mesh.stats()["gpu"]["fallback_engines"], 10, "the agent knows")
    assert finding_of(mesh, "warning").what.endswith("GPU 3: cudaHostRegister: out of memory (2)")


def test_refusal_before_the_self_test_fits_is_reported(mesh, runtime):
    runtime.faults.add("registering fails midway")

    round_trip(mesh)

    assert "3 %" in finding_of(mesh, "warning").what


def test_refusal_of_everything_costs_no_more_kernels(mesh, runtime):
    _, cache = cache_of(8, 1, blocks=4)
    chunk = torch.empty(1, 8, 2, cache.head_bytes, dtype=torch.uint8)

    def kernels_of_a_save():
        late_gpu.counts.clear()
        cache.read([[1, 2]], [chunk])
        return late_gpu.counts["kernels"]

    kernels = kernels_of_a_save()
    runtime.faults.add("registering is refused")
    mesh.start_pinning(cache.gpu, wait=True)

    assert kernels_of_a_save() == kernels


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("accepted", [0, 28])
def test_registration_resumes_after_a_shortage_and_the_warning_ends(mesh, runtime, path, accepted):
    refuse_from(runtime, accepted)
    mesh.start_pinning(path, wait=True)
    assert len(runtime.registered) == accepted

    refuse_from(runtime, 33)
    mesh.start_pinning(path, wait=True)

    assert regions_in_use(mesh, path) == 32
    finding_of(mesh, "ok")
    assert not mesh.stats()["gpu"]["fallback_engines"]


def test_agent_drops_its_alert_once_a_refused_engine_has_pinned(mesh, agents, runtime, path, monkeypatch):
    monkeypatch.setattr(cuda, "SELF_TEST_RETRY_S", 0.0)
    refuse_from(runtime, 0)
    mesh.start_pinning(path, wait=True)
    wait_until(lambda: mesh.stats()["gpu"]["fallback_engines"], 10, "the agent knows")

    refuse_from(runtime, 33)
    registration._registrations[pinned_of(mesh)].capped_until = 0.0  # the pause is over
    mesh.start_pinning(path, wait=True)

    wait_until(lambda: not mesh.stats()["gpu"]["fallback_engines"], 10, "the alert has ended")


@pytest.mark.usefixtures("no_pauses")
def test_lasting_refusal_is_not_tried_for_ever_and_warns_once(mesh, runtime, path, caplog):
    refuse_from(runtime, 28)

    for _ in range(20):
        mesh.start_pinning(path, wait=True)

    assert (runtime.refusals, regions_in_use(mesh, path)) == (12, 28)
    assert caplog.text.count("the driver refused") == 1


def test_refusal_does_not_outlast_its_agent(mesh, agents, runtime, path, monkeypatch):
    monkeypatch.setattr(cuda, "SELF_TEST_RETRY_S", 0.0)
    refuse_from(runtime, 0)
    mesh.start_pinning(path, wait=True)

    refuse_from(runtime, 33)
    agents.stop("a")
    agents.start("a", memory=2 * MIB, allocated=True)
    mesh.start_pinning(path, wait=True)

    assert regions_in_use(mesh, path) == 32


@pytest.mark.parametrize("fault", ["", "pinned downloads flip a byte"])
def test_self_test_runs_if_chunks_fill_the_registered_part(mesh, runtime, path, monkeypatch, fault):
    """An engine starts beside an agent that is in use, and may register only a quarter of its memory."""
    monkeypatch.setattr(registration, "STEPS_MEASURED", 4)
    monkeypatch.setattr(gpu_budget, "GPU_BYTES_MAX", 8 * STEP // 512)
    space = space_of(12 * STEP)
    mesh.put(space, {space.chain([1])[0]: random_bytes(12 * STEP)})
    runtime.faults.add(fault)

    mesh.start_pinning(path, wait=True)

    assert (regions_in_use(mesh, path), "corrupt" in path.error) == ((0, True) if fault else (8, False))
    assert len(runtime.registered) == 8

    mesh.close()
    wait_until(lambda: gc.collect() >= 0 and not runtime.registered, 10, "the arena is unregistered")
