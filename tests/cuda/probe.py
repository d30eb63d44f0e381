"""Methods that tests call in vLLM's workers, through ``--worker-extension-cls``. They need the software GPU."""

import ctypes
from unittest import mock

import torch

from kvmesh.base.units import GIB
from kvmesh.client.gpu import cuda, host_regions, registration
from tests.cuda.layer_formats import describe
from tests.cuda.software_gpu import hollow, streams


class Probe:
    def counts(self):
        return streams.counts() | hollow.totals

    def layer_formats(self):
        groups = self.model_runner.kv_cache_config.kv_cache_groups
        return sorted({describe(group, spec) for group in groups for spec in group.kv_cache_specs.values()})

    def register_a_tebibyte(self):
        """Register a stand-in for an arena, whose page tables take the GPU's memory. Returns sizes in GiB."""

        def allocate_page_tables(_, steps, *__):
            size_bytes = int((steps.stop - steps.start) * registration.COST_SHARE_ASSUMED)
            assert not ctypes.CDLL(None).cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(size_bytes))
            return ""

        arena = mock.Mock(size_bytes=1024 * GIB, registered_bytes=0)
        with mock.patch.object(host_regions, "register", allocate_page_tables):
            registration.register(arena, arena.size_bytes, cuda.STEP_BYTES)

        return {
            "registered": arena.registered_bytes / GIB,
            "kv_cache": self.model_runner.extensible_kv_cache.physical_bytes / GIB,
            "free": torch.cuda.mem_get_info()[0] / GIB,
        }
