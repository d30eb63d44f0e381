"""Tests of the connector with KV caches built by vLLM's own code (0.35 or later). Run: ``make test-newest-vllm``."""

import ctypes
from types import SimpleNamespace

import pytest
import torch

from kvmesh.engines.vllm import identity, kinds, sharding
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from tests.support import late_gpu

interface = pytest.importorskip("vllm.v1.kv_cache_interface", reason="vLLM is not installed here")
if not hasattr(interface, "KVCacheLayerConfig"):
    pytest.skip("it needs vLLM 0.35: make test-newest-vllm", allow_module_level=True)

if True:  # these imports need vLLM, so they follow the skip
    import vllm.platforms
    from vllm.platforms.cpu import CpuPlatform

    vllm.platforms._current_platform = CpuPlatform()

    from vllm.v1.core.kv_cache_planning import kv_cache_groups_tp_replicas
    from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
    from vllm.v1.kv_cache_layout import KVCacheLayout
    from vllm.v1.worker.extensible_kv_cache import ExtensibleKVCache

SPEC = interface.AttentionSpec(block_size=16, num_kv_heads=1, head_size=128, dtype=torch.bfloat16)


def groups_of(names):
    return [interface.KVCacheGroup.from_layers(dict.fromkeys(names, FullAttentionManager.layer_config(SPEC)))]


def test_chunk_is_written_to_an_extensible_kv_cache_with_one_kernel_launch(monkeypatch):
    """Each layer of an extensible cache has its own storage, with more address space than its blocks need."""
    names, blocks = [f"model.layers.{number}.attn" for number in range(80)], 17
    committed = blocks * SPEC.page_size_bytes
    config = interface.KVCacheConfig(
        blocks, [interface.KVCacheTensor(80 * committed, names, committed, SPEC.page_size_bytes)], groups_of(names)
    )
    memory = torch.zeros(80, 2 * committed, dtype=torch.uint8)
    extensible = object.__new__(ExtensibleKVCache)  # its __init__ needs the CUDA driver
    extensible.num_committed_blocks = blocks
    extensible.segment_offsets = [index * committed for index in range(80)]
    extensible.buffer = SimpleNamespace(
        segment_view=lambda index: torch.frombuffer(
            (ctypes.c_char * committed).from_address(memory[index].data_ptr()), dtype=torch.uint8
        )
    )
    views = list(extensible.committed_views(config, KVCacheLayout.LBNHC).values())
    late_gpu.install(monkeypatch)
    cache = PagedCache([late_gpu.GpuTensor(view) for view in views], blocks, chunk_blocks=16)
    chunk = torch.randint(1, 256, (1, 80, 16, cache.head_bytes), dtype=torch.uint8)
    late_gpu.counts.clear()
    cache.write([chunk], (0, 1), 0, [range(1, 17)])()
    assert late_gpu.counts["kernels"] == 1
    assert torch.equal(memory[:, SPEC.page_size_bytes : committed], chunk.view(80, -1))
    assert not memory[:, committed:].any()


def test_tp8_with_four_replicated_kv_heads_uses_the_same_namespaces_as_tp4():
    groups = groups_of(["layer"])
    [kind] = kinds.kinds_of(interface.KVCacheConfig(4, [], groups))
    cache = PagedCache([torch.zeros(4, 1, 16, 256, dtype=SPEC.dtype)], 4)

    def spaces(size):
        for rank in range(size):
            config = SimpleNamespace(
                parallel_config=SimpleNamespace(rank=rank, tensor_parallel_size=size, pipeline_parallel_size=1),
                cache_config=SimpleNamespace(cache_dtype="auto"),
                model_config=SimpleNamespace(get_total_num_kv_heads=lambda: 4),
            )
            replicas = kv_cache_groups_tp_replicas(groups, size)
            spec = identity.worker_cache_spec(config, kind, cache, "0.35.0", "ANY", number=0, replicas=replicas)
            yield sharding.space_of(spec, "m", "r", "", 256).digest

    assert list(spaces(8)) == [space for space in spaces(4) for _ in range(2)]
