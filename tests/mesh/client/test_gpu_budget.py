"""How much of 1 TiB a vLLM worker registers on an H100. ``make test-cuda`` repeats this under vLLM's own sizing."""

import re
from types import SimpleNamespace as Fields
from unittest import mock

import pytest
import torch

from kvmesh.base.units import GIB, MIB
from kvmesh.client.gpu import host_regions, registration
from kvmesh.engines.vllm import internals

pytestmark = pytest.mark.slow  # measures the GPU's memory a thousand times

TOTAL_BYTES = 81_559 * MIB
CONTEXT_BYTES = 1200 * MIB
STAGING_BYTES = 192 * MIB
GUIDE = 0.94


class Worker:
    """A worker without weights that has sized its cache like ``measure_kv_cache_bytes`` in vLLM 0.36."""

    def __init__(self, utilization, peak_bytes):
        self.cache_config = Fields(
            gpu_memory_utilization=utilization, kv_cache_memory_bytes=None, num_gpu_blocks_override=None
        )
        self.model_runner = Fields()
        self.init_snapshot = Fields(free_memory=TOTAL_BYTES - CONTEXT_BYTES)
        self.requested_memory = utilization * TOTAL_BYTES
        self.peak_activation_memory = peak_bytes
        self.free_bytes = self.init_snapshot.free_memory - self.determine_available_memory() - STAGING_BYTES

    def determine_available_memory(self):
        margin_bytes = max(GIB, 0.75 * self.peak_activation_memory)
        return min(self.requested_memory, self.init_snapshot.free_memory - margin_bytes) - self.peak_activation_memory

    def registered_gib(self):
        def register_steps(_, offsets, *__):
            self.free_bytes -= (offsets.stop - offsets.start) // 512
            return ""

        arena = mock.Mock(size_bytes=1024 * GIB, registered_bytes=0)
        gpu = {"mem_get_info": lambda: (self.free_bytes, TOTAL_BYTES), "memory_reserved": int, "current_device": int}
        with (
            mock.patch.object(host_regions, "register", register_steps),
            mock.patch.multiple(registration, _budgets={}, _releases=[]),
            mock.patch.multiple(torch.cuda, **gpu),
        ):
            registration.set_budget(0, internals.memory_budget(0))
            registration.register(arena, arena.size_bytes, 8 * MIB)
        return arena.registered_bytes // GIB


@pytest.mark.parametrize("peak_gib", [0, 1, 2.5])
def test_guides_setting_registers_all_for_at_most_4_gib_of_kv_cache(peak_gib):
    default = Worker(1.0, peak_gib * GIB)
    guided = Worker(GUIDE, peak_gib * GIB)

    assert guided.registered_gib() == 1024
    assert default.determine_available_memory() - guided.determine_available_memory() <= 4 * GIB


@pytest.mark.parametrize(("utilization", "peak_gib"), [(1.0, 0), (0.97, 1), (1.0, 12), (GUIDE, 6)])
def test_activations_keep_their_room_and_the_warning_names_the_highest_setting(caplog, utilization, peak_gib):
    worker = Worker(utilization, peak_gib * GIB)
    assert 192 <= worker.registered_gib() < 1024
    assert worker.free_bytes >= 1.75 * peak_gib * GIB - 576 * MIB

    [advised] = map(float, re.findall(r"Set --gpu-memory-utilization (0\.\d\d)", caplog.text))
    assert Worker(advised, peak_gib * GIB).registered_gib() == 1024
    assert Worker(advised + 0.01, peak_gib * GIB).registered_gib() < 1024


def test_withheld_memory_that_another_process_has_taken_does_not_count():
    worker = Worker(0.5, 4 * GIB)
    worker.free_bytes = 5 * GIB

    assert worker.registered_gib() == 384
