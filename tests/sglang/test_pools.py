"""Pages as raw bytes, for each supported SGLang host pool and each memory layout that a storage backend can read."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kvmesh.engines.sglang import identity
from kvmesh.engines.sglang.memory import HostPages, copy_page
from kvmesh.transport.errors import UnsupportedModelError
from tests.mesh.engines.sglang.support import HEADS, LAYERS, PAGE, PAGES, host_pool, memory_to_spare, storage_config

if True:  # after the support module, which makes SGLang importable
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
    """A host pool whose keys and values have different widths."""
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
    """A host pool for the keys of a sparse attention index, attached to a KV pool."""
    keys = [torch.zeros(PAGE, 1, 8, dtype=torch.bfloat16) for _ in range(LAYERS)]
    if hasattr(device_pool_info, "IndexKeyBufferInfo"):  # SGLang 1.0
        rows = device_pool_info.IndexKeyLayout.KEY_ROWS
        info = device_pool_info.IndexKeyBufferInfo(page_size=PAGE, buffers=(*keys,), compress_ratio=1, key_layout=rows)
        return MHATokenToKOnlyPoolHost(info, host_pool(layout), layout, pin_memory=False)
    device_pool = SimpleNamespace(
        store_dtype=torch.bfloat16, start_layer=0, end_layer=LAYERS, head_num=1, head_dim=8, layer_num=LAYERS,
        k_buffer=keys, device=CPU,
    )  # fmt: skip
    return MHATokenToKOnlyPoolHost(device_pool, host_pool(layout), layout, pin_memory=False)


def indexer(layout: str) -> Any:
    """A host pool for an indexer's keys and their scales, attached to an MLA pool."""
    if hasattr(device_pool_info, "IndexKeyBufferInfo"):  # SGLang 1.0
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
    """DeepSeek V4's host pool for the ring buffers of its compressors."""
    ring = SimpleNamespace(ring_size=2, kv_score_buffer=SimpleNamespace(kv_score=torch.zeros(8, 8)))
    ring.pages = torch.zeros(4, 64, dtype=torch.uint8)  # SGLang 1.0 reads this instead of `kv_score_buffer`
    layers = [ring] * LAYERS
    return memory_pool_host.DeepSeekV4StateHostPool("c4_state", layers, PAGES, PAGE, layout, pin_memory=False)


@pytest.mark.parametrize(
    ("make", "layout"),
    [
        *((host_pool, layout) for layout in ("layer_first", "page_first", "page_first_direct", "page_head")),
        *((latent, layout) for layout in ("layer_first", "page_first", "page_first_direct")),
        *((uneven, layout) for layout in ("page_first", "page_first_direct")),
        (keys_only, "page_first"),
        *(
            (make, layout)
            for make in (v4_paged, v4_states)
            for layout in ("layer_first", "page_first", "page_first_direct")
        ),
        *((indexer, layout) for layout in ("page_first", "page_first_direct")),
        *((states, layout) for layout in ("page_first", "page_first_direct")),
    ],
)
def test_page_round_trips_to_another_pool_slot(make: Callable[[str], Any], layout: str) -> None:
    with memory_to_spare():
        pool = make(layout)
    pages = HostPages(pool)
    step = pages.page_tokens
    every = pages.page_buffers(torch.arange(5 * step))
    for number, place in enumerate(every):
        copy_page(place, torch.full((pages.page_bytes,), number + 1, dtype=torch.uint8), to_pool=True)
    content = torch.randint(0, 255, (pages.page_bytes,), generator=torch.Generator().manual_seed(3)).to(torch.uint8)
    copy_page(every[2], content, to_pool=True)
    chunk = torch.zeros(pages.page_bytes, dtype=torch.uint8)
    for number, place in enumerate(every):
        copy_page(place, chunk, to_pool=False)
        assert torch.equal(chunk, content) if number == 2 else bool((chunk == number + 1).all())
    if make not in (uneven, states):  # SGLang has no flat pages for `uneven`, and orders those of `states` differently
        flat = pool.get_data_page(2 * step, flat=True)
        assert torch.equal(flat.view(torch.uint8), content)


@pytest.mark.parametrize(("make", "layout"), [(indexer, "layer_first")])
def test_memory_layout_unusable_by_storage_backends_is_rejected(make: Callable[[str], Any], layout: str) -> None:
    with memory_to_spare():
        pool = make(layout)
    with pytest.raises(UnsupportedModelError, match="--hicache-mem-layout page_first"):
        HostPages(pool)


@pytest.mark.parametrize(("dtype", "layouts"), [(torch.uint8, 3), (torch.bfloat16, 1)], ids=["fp8", "bfloat16"])
def test_nvidia_and_each_amd_fp8_format_get_distinct_layout_identifiers(monkeypatch, dtype, layouts):
    from sglang.kernels.ops.quantization import fp8_kernel

    pages, found = HostPages(host_pool("page_first")), []
    pages.pool.dtype = dtype
    for hip, fp8 in ((None, torch.float8_e4m3fn), ("7.0", torch.float8_e4m3fn), ("7.0", torch.float8_e4m3fnuz)):
        monkeypatch.setattr(torch.version, "hip", hip)
        monkeypatch.setattr(fp8_kernel, "fp8_dtype", fp8)
        found.append(identity._layout(storage_config({}), "1.0.1", pages, identity.KV))
    assert len(set(found)) == layouts
    assert "rocm" not in found[0]


@pytest.mark.parametrize(("make", "namespaces"), [(latent, 1), (v4_anchor, 1), (v4_paged, 1), (states, 3)])
def test_replicated_pools_have_one_namespace_at_all_tensor_parallel_sizes(make, namespaces):
    with memory_to_spare():
        pages = HostPages(make("page_first"))
    configs = [
        storage_config({}, is_mla_model=True, tp_rank=rank, tp_size=size) for rank, size in ((0, 1), (0, 8), (7, 8))
    ]

    spaces = {
        identity.space_of(config, "1.0.1", pages, "kv", identity.ServedModel("m", "r"), tenant="").digest
        for config in configs
    }
    assert len(spaces) == namespaces


def test_deepseek_v4_namespace_depends_on_settings_that_change_the_kv_format(monkeypatch):
    with memory_to_spare():
        pages = HostPages(v4_paged("page_first"))

    def layout(dtype="fp8", arguments=""):
        config, model = (
            storage_config({}, model_name=f"any-dtype_{dtype}"),
            identity.ServedModel("m", "r", "", arguments),
        )
        return identity.space_of(config, "1.0.1", pages, "deepseek_v4_c4", model, tenant="").layout

    layouts = {layout(), layout(dtype="bf16"), layout(arguments="trtllm")}
    for variable in ("SGLANG_DSV4_KV_LAYOUT", "SGLANG_DSV4_COMPRESSED_KV_LAYOUT", "SGLANG_HACK_FLASHMLA_BACKEND"):
        monkeypatch.setenv(variable, "other")
        layouts.add(layout())
    assert len(layouts) == 6
