"""After an agent's restart, an engine unregisters the old arena in the background, and registers all of the new one."""

import gc
import itertools
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from kvmesh.client.gpu import cuda, gpu_budget, host_regions, registration
from tests.mesh.client.gpu_fixtures import MIB, STEP, mesh, pinned_of, round_trip, runtime
from tests.support import late_gpu

__all__ = ["mesh", "runtime"]

pytestmark = pytest.mark.slow  # collects garbage

ARENA_BYTES = 2 * MIB
TABLES_BYTES = ARENA_BYTES // 512


@pytest.fixture
def old(mesh, agents, runtime, monkeypatch):
    """A list with the last reference to the registered arena of an agent that has restarted since. The GPU has room
    for the page tables of one and a half arenas."""
    monkeypatch.setattr(registration, "STEPS_MEASURED", 4)
    monkeypatch.setattr(cuda, "REGISTER_AGAIN_S", 0.0)
    monkeypatch.setattr(cuda, "SELF_TEST_RETRY_S", 0.0)
    runtime.free_bytes = gpu_budget.FREE_BYTES_MIN + TABLES_BYTES * 3 // 2
    round_trip(mesh)
    held = [pinned_of(mesh)]

    agents.stop("a")
    agents.start("a", memory=ARENA_BYTES, allocated=True)
    assert pinned_of(mesh) is not held[0]
    yield held
    held.clear()


@pytest.fixture
def may_unregister(runtime, monkeypatch):
    """Unregistering hangs until this event is set."""
    event = threading.Event()
    unregister = runtime.cudaHostUnregister
    monkeypatch.setattr(runtime, "cudaHostUnregister", lambda address: event.wait(30) and unregister(address))
    yield event
    event.set()


def drop(old):
    old.clear()
    gc.collect()


@pytest.mark.long
def test_new_arena_is_registered_after_the_old_one_and_copies_do_not_wait(
    mesh, old, runtime, may_unregister, monkeypatch, caplog
):
    monkeypatch.setattr(registration, "UNREGISTER_STALL_S", 60.0)
    drop(old)

    round_trip(mesh)
    assert pinned_of(mesh).registered_bytes == 0

    may_unregister.set()
    late_gpu.wait_until_unregistered()  # also waits for the registration thread
    assert pinned_of(mesh).registered_bytes == ARENA_BYTES
    assert len(runtime.registered) == ARENA_BYTES // STEP
    assert "are registered with CUDA" not in caplog.text


def test_registration_is_postponed_while_unregistering_hangs(mesh, old, may_unregister, monkeypatch):
    monkeypatch.setattr(registration, "UNREGISTER_STALL_S", 0.0)
    drop(old)

    mesh.start_pinning(wait=True)
    assert pinned_of(mesh).registered_bytes == 0

    may_unregister.set()
    late_gpu.wait_until_unregistered()
    mesh.start_pinning(wait=True)
    assert pinned_of(mesh).registered_bytes == ARENA_BYTES


@pytest.mark.long
@pytest.mark.parametrize(
    "more_bytes", [-TABLES_BYTES // 4, TABLES_BYTES // 4], ids=["before the self-test", "after it"]
)
def test_capped_registration_continues_once_the_old_arena_is_released(mesh, old, runtime, more_bytes):
    runtime.free_bytes += more_bytes
    mesh.start_pinning(wait=True)
    assert 0 < pinned_of(mesh).registered_bytes < ARENA_BYTES

    drop(old)
    late_gpu.wait_until_unregistered()
    mesh.start_pinning(wait=True)
    assert pinned_of(mesh).registered_bytes == ARENA_BYTES


@pytest.mark.long
@pytest.mark.parametrize(("taken_bytes", "share"), [(0, 1), (TABLES_BYTES // 4, 0.75)])
def test_new_arena_leaves_a_grown_engine_as_much_gpu_memory_as_it_had(mesh, old, runtime, taken_bytes, share):
    runtime.free_bytes = gpu_budget.FREE_BYTES_MIN // 2
    drop(old)
    late_gpu.wait_until_unregistered()

    runtime.free_bytes -= taken_bytes
    mesh.start_pinning(wait=True)

    assert pinned_of(mesh).registered_bytes == share * ARENA_BYTES


def test_unregistering_pauses_as_long_as_each_call_took(old, monkeypatch):
    exiting = mock.Mock(is_set=lambda: False)
    with monkeypatch.context() as patch:
        patch.setattr(host_regions, "exiting", exiting)
        patch.setattr(host_regions, "time", SimpleNamespace(monotonic=itertools.count(step=5).__next__))
        host_regions.unregister(registration._registrations[old[0]].addresses)

    assert exiting.wait.call_args_list == [mock.call(5)] * (ARENA_BYTES // STEP - 1)
