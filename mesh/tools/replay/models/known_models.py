"""The models that ``--model`` knows by name, each with the fields of its published ``config.json`` that matter here."""

from __future__ import annotations

import re
from typing import Any, Final

type Config = dict[str, Any]


def _config(layers: int, hidden: int, heads: int, kv_heads: int, mlp: int, **fields: Any) -> Config:
    return {
        "num_hidden_layers": layers,
        "hidden_size": hidden,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "intermediate_size": mlp,
        **fields,
    }


def _experts(count: int, per_token: int, **fields: Any) -> Config:
    return {"num_experts": count, "num_experts_per_tok": per_token, **fields}


_MLA: Final = {"kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128}
_DEEPSEEK: Final = {"q_lora_rank": 1536, "index_n_heads": 64, "index_head_dim": 128, "n_shared_experts": 1}
_LLAMA_4: Final = _config(48, 5120, 40, 8, 8192, model_type="llama4_text", intermediate_size_mlp=16384)
LLAMA_70B: Final = _config(80, 8192, 64, 8, 28672)

KNOWN_MODELS: Final[dict[str, Config]] = {
    "SmolLM2-135M": _config(30, 576, 9, 3, 1536),
    "Qwen3-8B": _config(36, 4096, 32, 8, 12288),
    "Qwen3-32B": _config(64, 5120, 64, 8, 25600, head_dim=128),
    "Qwen3.5-27B": _config(64, 5120, 24, 4, 17408, head_dim=256, full_attention_interval=4),
    "Llama-3.1-8B": _config(32, 4096, 32, 8, 14336),
    "Llama-3.1-70B": LLAMA_70B,
    "Llama-3.1-405B": _config(126, 16384, 128, 8, 53248),
    "Llama-3.3-70B": LLAMA_70B,
    "Llama-4-Scout": _LLAMA_4 | _experts(16, 1),
    "Llama-4-Maverick": _LLAMA_4 | _experts(128, 1, interleave_moe_layer_step=2),
    "DeepSeek-V3.2": (
        _config(61, 7168, 128, 128, 18432, **_MLA, **_DEEPSEEK)
        | _experts(256, 8, moe_intermediate_size=2048, first_k_dense_replace=3)
        | {"quantization_config": {"kv_cache_quant_algo": "FP8"}}
    ),
    "DeepSeek-V4-Pro": (
        _config(61, 7168, 128, 1, 3072, head_dim=512, o_lora_rank=1024, o_groups=16, **_DEEPSEEK)
        | _experts(384, 6)
        | {"compress_ratios": [4] * 30 + [128] * 31}
    ),
    "Gemma-3-27B": _config(62, 5376, 32, 16, 21504, head_dim=128, model_type="gemma3_text"),
    "gpt-oss-120B": _config(36, 2880, 64, 8, 2880, head_dim=64, full_attention_interval=2) | _experts(128, 4),
    "Kimi-Linear-48B": (
        _config(27, 2304, 32, 32, 9216, **_MLA)
        | _experts(256, 8, moe_intermediate_size=1024, first_k_dense_replace=1, n_shared_experts=1)
        | {"linear_attn_config": {"full_attn_layers": [4, 8, 12, 16, 20, 24, 27]}}
    ),
}


def known_name(name: str) -> str | None:
    """The key in `KNOWN_MODELS` for a name such as ``meta-llama/Llama-3.3-70B-Instruct``."""
    words = re.sub(r"[\s_]+", "-", name.rpartition("/")[2]).lower()
    return next((known for known in KNOWN_MODELS if f"{words}-".startswith(f"{known.lower()}-")), None)
