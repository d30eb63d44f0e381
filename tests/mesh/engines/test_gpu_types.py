"""GPUs of different types share only caches that are plain arrays. ``make test-cuda`` checks vLLM's real formats."""

from pathlib import Path
from types import SimpleNamespace as Fields

import pytest
import torch

from kvmesh.engines.sglang import identity as sglang_identity
from kvmesh.engines.vllm import identity as vllm_identity
from kvmesh.engines.vllm.kinds import kinds_of
from tests.mesh.engines.vllm.configs import attention, cache_config_of, config_of, state

H100, B200, B300 = (9, 0), (10, 0), (10, 3)
FP8 = {"dtype": torch.uint8, "kv_quant_mode": 1}
PLAIN = {
    "bfloat16": ("FLASH_ATTN", attention(dtype=torch.bfloat16)),
    "float32": ("ANY", attention()),
    "fp8": ("FLASHINFER", attention(**FP8)),
    "a recurrent state": ("GDN_ATTN", state()),
}
PACKED = {
    "an indexer": ("DEEPSEEK_V32_INDEXER", attention(dtype=torch.uint8, kv_quant_mode=0)),
    "fp8 with scales in its blocks": ("FLASHMLA", attention(**FP8, state_content_bytes=656)),
    "NVFP4": ("FLASHINFER", attention(dtype=torch.uint8, kv_quant_mode=5, num_head_slots=8)),
    "int8 with a scale for each token": ("TRITON_ATTN", attention(dtype=torch.int8, kv_quant_mode=2)),
    "fp8 of an unknown backend": ("ANY", attention(**FP8)),
}


@pytest.fixture
def use_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    return lambda gpu: monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _=None: gpu)


@pytest.mark.parametrize("cache", PLAIN | PACKED)
def test_vllm_shares_packed_blocks_only_between_equal_gpus_and_orders(use_gpu, cache):
    backend, spec = (PLAIN | PACKED)[cache]
    [kind] = kinds_of(cache_config_of(spec))
    engines = [(H100, "LBNHC"), (H100, "LBNHC"), (H100, "LBHNC"), (B200, "LBNHC"), (B300, "LBNHC")]

    layouts = set()
    for index, (gpu, order) in enumerate(engines):
        use_gpu(gpu)
        config = config_of(Path("model"), cache_config__kv_cache_layout=order)
        pages = Fields(device=torch.device("cuda", index))
        layouts.add(vllm_identity._layout(config, kind, pages, "0.36.0", backend, "torch.float8_e4m3fn"))

    assert len(layouts) == (1 if cache in PLAIN else 4)


@pytest.mark.parametrize(
    ("kind", "dtype", "device_dtype", "is_shared"),
    [
        ("MHATokenToKVPoolHost", torch.bfloat16, "", True),
        ("MHATokenToKVPoolHost", torch.uint8, "", True),
        ("MHATokenToKOnlyPoolHost", torch.bfloat16, "torch.bfloat16", True),
        ("MHATokenToKOnlyPoolHost", torch.uint8, "torch.float8_e4m3fn", False),
        ("DSAIndexerPoolHost", torch.uint8, "torch.bfloat16", False),
        ("DSAIndexerPoolHost", torch.bfloat16, "torch.bfloat16", False),
        ("MLATokenToKVPoolHost", torch.uint8, "torch.float4_e2m1fn_x2", False),
    ],
)
def test_sglang_shares_packed_pages_only_between_equal_gpus(use_gpu, kind, dtype, device_dtype, is_shared):
    pages = Fields(kind=kind, pool=Fields(layout="page_first", dtype=dtype, device_pool=Fields(dtype=device_dtype)))

    layouts = set()
    for gpu in (H100, H100, B200):
        use_gpu(gpu)
        layouts.add(sglang_identity._layout(Fields(pp_size=1, attn_cp_size=1), "1.0.1", pages, "kv"))

    assert len(layouts) == (1 if is_shared else 2)
