"""Small instances of SGLang's host (CPU memory) KV pools for MLA, sparse attention, Mamba and other special layers."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import torch

from tests.mesh.engines.sglang.support import HEADS, LAYERS, PAGE, PAGES, host_pool

if True:  # import these after `support`, which stubs the torchvision that SGLang imports
    from sglang.srt.mem_cache import device_pool_info, memory_pool_host
    from sglang.srt.mem_cache.device_pool_info import (
        KVBufferLayout,
        KVBuffers,
        MambaStateBufferInfo,
        MHABufferInfo,
        MLABufferInfo,
    )
    from sglang.srt.mem_cache.hicache_storage import PoolName
    from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost
    from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
    from sglang.srt.mem_cache.pool_host.mha import AsymmetricMHATokenToKVPoolHost, MHATokenToKOnlyPoolHost
    from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost

CPU = torch.device("cpu")
SIZE: dict[str, Any] = {
    "device_capacity_tokens": PAGE,
    "start_layer": 0,
    "end_layer": LAYERS,
    "host_token_capacity": PAGES * PAGE,
}


def pointers(tensors: tuple[torch.Tensor, ...]) -> torch.Tensor:
    return torch.tensor([tensor.data_ptr() for tensor in tensors], dtype=torch.uint64)


def latent(layout: str) -> Any:
    """A host pool for multi-head latent attention (MLA): one row per token, no heads."""
    rows = tuple(torch.zeros(PAGE, 1, 12, dtype=torch.bfloat16) for _ in range(LAYERS))
    info = MLABufferInfo(
        buffers=rows, data_ptrs=pointers(rows), layer_indices=tuple(range(LAYERS)), device_layer_num=LAYERS,
        page_size=PAGE, kv_lora_rank=8, qk_rope_head_dim=4, kv_cache_dim=12, dtype=torch.bfloat16, device=CPU,
    )  # fmt: skip
    return MLATokenToKVPoolHost(info, 1.0, 0, PAGE, layout, pin_memory=False, target_layer_num=LAYERS, **SIZE)


def uneven(layout: str) -> Any:
    """A host KV pool whose K and V tensors have different head dimensions."""
    keys, values = (
        tuple(torch.zeros(PAGE, HEADS, width, dtype=torch.bfloat16) for _ in range(LAYERS)) for width in (8, 4)
    )
    buffers = KVBuffers(
        k=keys, v=values, k_data_ptrs=pointers(keys), v_data_ptrs=pointers(values), layout=KVBufferLayout.NHD
    )
    info = MHABufferInfo(
        buffers=buffers, page_size=PAGE, head_num=HEADS, head_dim=8, v_head_dim=4, dtype=torch.bfloat16, device=CPU
    )
    return AsymmetricMHATokenToKVPoolHost(info, 1.0, 0, PAGE, layout, pin_memory=False, **SIZE)


def keys_only(layout: str) -> Any:
    """A host pool that stores only K tensors, for a sparse attention index. It is attached to an ordinary KV pool."""
    keys = [torch.zeros(PAGE, 1, 8, dtype=torch.bfloat16) for _ in range(LAYERS)]
    if hasattr(device_pool_info, "IndexKeyBufferInfo"):  # SGLang 1.0 added this class
        rows = device_pool_info.IndexKeyLayout.KEY_ROWS
        info = device_pool_info.IndexKeyBufferInfo(page_size=PAGE, buffers=(*keys,), compress_ratio=1, key_layout=rows)
        return MHATokenToKOnlyPoolHost(info, host_pool(layout), layout, pin_memory=False)
    device_pool = SimpleNamespace(
        store_dtype=torch.bfloat16, start_layer=0, end_layer=LAYERS, head_num=1, head_dim=8, layer_num=LAYERS,
        k_buffer=keys, device=CPU,
    )  # fmt: skip
    return MHATokenToKOnlyPoolHost(device_pool, host_pool(layout), layout, pin_memory=False)


def indexer(layout: str) -> Any:
    """A host pool for the quantized keys and scales of the DeepSeek Sparse Attention (DSA) indexer."""
    if hasattr(device_pool_info, "IndexKeyBufferInfo"):  # SGLang 1.0 added this class
        keys = device_pool_info.IndexKeyLayout.PAGED_FP8_KEYS_WITH_SCALES
        buffers = tuple(torch.zeros(2, keys.page_bytes(PAGE), dtype=torch.uint8) for _ in range(LAYERS))
        info = device_pool_info.IndexKeyBufferInfo(page_size=PAGE, buffers=buffers, compress_ratio=1, key_layout=keys)
        return DSAIndexerPoolHost(
            info, layer_mapping={layer: layer for layer in range(LAYERS)}, target_device_layer_num=LAYERS,
            num_host_pages=PAGES, transfer_page_size=PAGE, layout=layout, buffer_device="cpu", dtype=torch.uint8,
            pin_memory=False,
        )  # fmt: skip
    from sglang.srt.mem_cache.pool_host.host_pool_decl import HostPoolDecl, HostPoolStorageInfo

    device_pool = SimpleNamespace(
        store_dtype=torch.uint8, start_layer=0, end_layer=LAYERS, layer_num=LAYERS, layer_shard_enabled=False,
        device=CPU, index_k_with_scale_buffer=[torch.zeros(1, PAGE * 12, dtype=torch.uint8) for _ in range(LAYERS)],
    )  # fmt: skip
    decl = HostPoolDecl(
        pool_name=PoolName.INDEXER,
        device_pool=device_pool,
        indices_from_pool=PoolName.KV,
        layout_source=PoolName.KV,
        storage_info=HostPoolStorageInfo(bytes_per_token_per_layer=12, dtype=torch.uint8),
        host_pool_builder=None,
    )
    return DSAIndexerPoolHost(decl, latent(layout), pin_memory=False)


def states(layout: str) -> Any:
    """A host pool for the recurrent states of linear attention: one state per page."""
    info = MambaStateBufferInfo(
        temporal=torch.zeros(LAYERS, 2, HEADS, 4, 4), conv=(torch.zeros(LAYERS, 2, 6, 3, dtype=torch.bfloat16),)
    )
    return MambaPoolHost(info, float(PAGES) / 2, 0, device_capacity=2, pin_memory=False, layout=layout)


def v4_anchor(layout: str) -> Any:
    """DeepSeek V4's logical KV pool, which stores no bytes."""
    return memory_pool_host.LogicalHostPool(PAGES * PAGE, PAGE, layout)


def v4_paged(layout: str) -> Any:
    """DeepSeek V4's host pool for compressed KV cache, sliding windows or indexer keys."""
    rows = [torch.zeros(4, 584, dtype=torch.uint8) for _ in range(LAYERS)]
    return memory_pool_host.DeepSeekV4PagedHostPool("c4", rows, 584, PAGES, PAGE, layout, pin_memory=False)


def v4_states(layout: str) -> Any:
    """DeepSeek V4's host pool for the states of its KV compressors, which are ring buffers."""
    ring = SimpleNamespace(ring_size=2, kv_score_buffer=SimpleNamespace(kv_score=torch.zeros(8, 8)))
    ring.pages = torch.zeros(4, 64, dtype=torch.uint8)  # SGLang 1.0 reads this instead of `kv_score_buffer`
    layers = [ring] * LAYERS
    return memory_pool_host.DeepSeekV4StateHostPool("c4_state", layers, PAGES, PAGE, layout, pin_memory=False)
