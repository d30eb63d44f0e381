"""The vLLM chunk keys of popular models on NVIDIA GPUs must stay as at commit 50b9dfe, or disk caches become useless.

The expected keys were printed by that commit's code, with ``python -m tests.compat.test_vllm_keys``.
"""

from pathlib import Path
from types import SimpleNamespace as Fields
from unittest import mock

import pytest
import torch

from kvmesh.engines.vllm import identity
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.vllm.worker import forms
from tests.mesh.engines.vllm.configs import Layer, attention, config_of


class MLAAttentionSpec(Fields):
    """A stub. The connector identifies vLLM's cache specs by class name."""


GQA = attention(dtype=torch.bfloat16, head_size=128, page_size_bytes=32768, num_head_slots=None, dcp_sharded=True)
MLA = MLAAttentionSpec(**vars(GQA) | {"head_size": 576, "num_kv_heads": 1, "max_tp_shards": 1})
ENGINES = {
    "Llama 3.1 8B": (GQA, range(32), "auto", (0, 2, 1)),
    "Llama 3.1 70B in fp8, last of two stages": (GQA, range(40, 80), "fp8", (3, 2, 2)),
    "Qwen3 8B": (GQA, range(36), "auto", (1, 2, 1)),
    "DeepSeek V3 with MTP": (MLA, range(62), "auto", (5, 8, 1)),
}
"""For each model: its layers' spec and numbers, the cache's dtype, and (rank, tensor-parallel size, pipeline
stages)."""
KEYS = {
    "Llama 3.1 8B": "60241740953178255e8893cdd72b64c8",
    "Llama 3.1 70B in fp8, last of two stages": "e04e9846591d4f4d267be13b3fb9a1f8",
    "Qwen3 8B": "d71ab5c4d23d92f088eb56434f250e20",
    "DeepSeek V3 with MTP": "5ee7db826d2c0ea09c0dcd3155a45a51",
}


def on_gpu(layers, *_, **__):
    _, heads, tokens, size = layers[0].shape
    return Fields(device=torch.device("cuda", 0), layers=len(layers), heads=heads, head_bytes=tokens * size * 2)


def first_key(spec, numbers, cache_dtype, parallel):
    config = config_of(Path("model"), cache_config__cache_dtype=cache_dtype)
    vars(config.parallel_config).update(
        zip(("rank", "tensor_parallel_size", "pipeline_parallel_size"), parallel, strict=True)
    )
    names = [f"model.layers.{number}.self_attn.attn" for number in numbers]
    config.compilation_config = Fields(static_forward_context=dict.fromkeys(names, Layer()))
    tensors = {name: torch.zeros(2, spec.num_kv_heads, 16, spec.head_size) for name in names}
    cache_config = Fields(kv_cache_groups=[Fields(layer_names=names, kv_cache_spec=spec)], num_blocks=2)
    with mock.patch.multiple(forms, PagedCache=on_gpu, _fp8_dtype=lambda _: "torch.float8_e4m3fn"):
        [(cache, _)] = forms.worker_caches(config, cache_config, tensors, "0.32.0", chunk_tokens=256)
    space = space_of(cache, identity.model_name(config), identity.model_revision(config, "weights"), "", 256)
    return space.chain(range(256))[0].hex()[:32]


@pytest.mark.parametrize("engine", ENGINES)
def test_vllm_chunk_key_of_each_model_matches_its_golden_value(engine):
    assert first_key(*ENGINES[engine]) == KEYS[engine]


if __name__ == "__main__":
    print({name: first_key(*engine) for name, engine in ENGINES.items()})
