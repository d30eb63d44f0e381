"""Pages as raw bytes, for each supported SGLang host pool and each memory layout that a storage backend can read."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.sglang import identity
from kvmesh.engines.sglang.memory import HostPages, copy_page
from tests.mesh.engines.sglang.support import host_pool, memory_to_spare, storage_config
from tests.sglang.host_pools import indexer, keys_only, latent, states, uneven, v4_anchor, v4_paged, v4_states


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
