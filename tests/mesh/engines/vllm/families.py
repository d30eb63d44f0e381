"""The KV cache specs of popular open models, as vLLM 0.35's model code declares them, with few layers and small heads.

Block sizes and windows are scaled down. Sources, in vLLM: ``model_executor/models/deepseek_v2.py`` (indexer),
``v1/attention/backends/mla/sparse_swa.py`` and ``models/deepseek_v4/`` (windows, compression, replay),
``models/deepseek_v41/compressor.py`` and ``models/glm5next/common/attention.py`` (ring buffers).
"""

from dataclasses import dataclass, replace

import torch
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import AttentionSpec, MambaSpec, MLAAttentionSpec, SparseCacheRole

BF16, U8 = torch.bfloat16, torch.uint8
DRAFTS = 3
"""The number of draft tokens per step in speculative decoding."""
full = managers.FullAttentionManager.layer_config


@dataclass(frozen=True)
class Family:
    layers: list
    layout: str = "LBNHC"
    draft: object = None
    """The layer config of the draft model for speculative decoding. None means a copy of the model's last layer."""

    modules_max: int = 3
    """The largest number of multi-token prediction (MTP) modules to test this model family with."""

    def with_draft(self, ahead):
        """Add a draft layer with a lookahead of `ahead` tokens, and adjust the other layers as vLLM does."""
        layers = []
        for layer in (*self.layers, replace(self.draft or self.layers[-1], is_draft=True)):
            config = layer.manager_config
            if layer.manager_cls is managers.MambaManager:
                config = config.replace_params(num_speculative_blocks=DRAFTS)
            elif layer.manager_cls is managers.SlidingWindowManager:
                config = config.replace_params(extra_retained_tokens=ahead - 1)
            layers.append(replace(layer, manager_config=config))
        return replace(self, layers=layers)


def window(spec, tokens, **more):
    return managers.SlidingWindowManager.layer_config(spec, sliding_window=tokens, **more)


def chunked(spec, tokens):
    return managers.ChunkedLocalAttentionManager.layer_config(spec, attention_chunk_size=tokens)


def gqa(heads, size, block=16):
    return AttentionSpec(block_size=block, num_kv_heads=heads, head_size=size, dtype=BF16)


def mla(size, dtype=BF16, block=16, **more):
    return MLAAttentionSpec(block_size=block, num_kv_heads=1, max_tp_shards=1, head_size=size, dtype=dtype, **more)


def state(beside):
    shapes, dtypes = ((3, 8), (2, 4, 4)), (BF16, torch.float32)
    spec = MambaSpec(beside.block_size, shapes, dtypes, page_size_padded=beside.page_size_bytes)
    return managers.MambaManager.layer_config(spec, enable_prefix_caching=True)


def indexer(size, dtype=BF16, **more):
    return full(mla(size, dtype, cache_role=SparseCacheRole.INDEXER, **more))


def deepseek_v4(*, replays):
    packed = {"alignment": 72, "state_content_bytes": 40}
    return [
        window(mla(32, U8, 8, **packed), 12, bounded_replay=replays),
        window(mla(16, torch.float32, 4), 8, rebuilt_by_replay=replays),  # states of DeepSeek V4's KV compressor
        full(mla(32, U8, 32, tokens_per_state=4, **packed)),
        indexer(12, U8, block=32, tokens_per_state=4, alignment=72),
        full(mla(32, U8, 32, tokens_per_state=16, **packed)),
    ] * 2


RING = managers.CircularBufferManager.layer_config(mla(16, block=8))
FAMILIES = {
    "Llama 3, Qwen3, Hy3": Family([full(gqa(2, 8))] * 2),
    "DeepSeek V3, Kimi K2": Family([full(mla(24))] * 2, draft=full(gqa(2, 8))),
    "gpt-oss, Gemma 3, MiMo-V2": Family([window(gqa(2, 8), 16), full(gqa(2, 8))] * 2),
    "Gemma 4": Family([window(gqa(4, 8), 40)] * 2 + [full(gqa(1, 16))], draft=window(gqa(4, 8), 40)),
    "Qwen3-Next, Qwen3.5, Nemotron 3": Family([state(gqa(2, 8, 32))] * 3 + [full(gqa(2, 8, 32))]),
    "Kimi Linear, Kimi K3": Family([state(mla(24, block=32))] * 3 + [full(mla(24, block=32))]),
    "DeepSeek V3.2, GLM-5": Family([indexer(12, U8), full(mla(24, U8, state_content_bytes=40))] * 2),
    "MiniMax-M3": Family([indexer(8), full(gqa(2, 8))] * 2),
    "DeepSeek V4": Family(deepseek_v4(replays=False), "BLHNC", deepseek_v4(replays=False)[0], modules_max=1),
    "DeepSeek V4 with bounded replay": Family(deepseek_v4(replays=True), "BLHNC"),
    "with a ring buffer": Family([RING, full(mla(24)), indexer(8, tokens_per_state=4)] * 2, "BLHNC"),
    "with a ring buffer and states": Family([RING, state(mla(24, block=32)), full(mla(24, block=32))], "BLHNC"),
    "Llama 4": Family([chunked(gqa(2, 8), 96)] * 3 + [full(gqa(2, 8))]),
    "attention chunks that are not whole chunks": Family([chunked(gqa(2, 8), 80), full(gqa(2, 8))]),
    "two forms that look alike": Family([window(mla(8), 40), window(mla(8, cache_dtype_str="x"), 40), full(mla(8))]),
}
