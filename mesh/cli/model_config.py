"""What agents store for each token of a long prompt, from a model's name or its ``config.json`` in Hugging Face's form.

That is the KV cache of the full-attention layers. In a hybrid model, the checkpoints of sliding windows and recurrent
states add a third. A new architecture may cache something else, so the result is a guess unless its type is known.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from kvmesh.cli.bench import MODELS
from kvmesh.cli.files import parse_json, read_bytes
from kvmesh.discovery.text import decode_text
from kvmesh.replay.defaults import CHECKPOINT_SHARE
from kvmesh.transport.errors import SettingsError

VALUE_BYTES: Final = {"fp8": 1, "bfloat16": 2, "float16": 2, "float32": 4}
INDEX_SCALE_BYTES: Final = 4
"""vLLM keeps the key of a sparse-attention indexer in fp8, with one float32 scale."""
SPARSE_FP8_BYTES: Final = 656
COMPRESSED_BYTES: Final = 584
"""vLLM's fp8 entries of DeepSeek V3.2 and V4, which include scales, and RoPE in 16 bits."""
INDEXED_RATIO: Final = 4
"""In DeepSeek V4, the layers with this compression have an indexer."""
GEMMA_3_PATTERN: Final = 6
"""Every sixth layer has full attention. The published configs leave this default out."""
KNOWN_TYPES: Final = frozenset(
    ("llama", "mistral", "mixtral", "qwen2", "qwen2_moe", "qwen3", "qwen3_moe", "qwen3_next", "qwen3_5_text",
     "qwen3_5_moe_text", "deepseek_v2", "deepseek_v3", "deepseek_v32", "deepseek_v4", "kimi_k2", "kimi_linear",
     "gemma3_text", "gpt_oss")
)  # fmt: skip
SET_SIZE: Final = "set --kv-bytes-per-token"

Size = Annotated[int, msgspec.Meta(gt=0)]


class TokenSize(NamedTuple):
    """The stored bytes per token."""

    size_bytes: int
    doubt: str = ""
    """Why the size is a guess, if it is."""


class _LinearAttention(msgspec.Struct):
    full_attn_layers: list[int] = []


class _Config(msgspec.Struct):
    num_hidden_layers: Size | None = None
    num_key_value_heads: Size | None = None
    head_dim: Size | None = None
    model_type: str = ""
    text_config: _Config | None = None
    num_attention_heads: Size | None = None
    hidden_size: Size | None = None
    num_global_key_value_heads: Size | None = None
    global_head_dim: Size | None = None
    kv_lora_rank: Size | None = None
    qk_rope_head_dim: int = 0
    index_head_dim: int = 0
    quantization_config: dict[str, Any] | None = None
    # Each family says in another way which layers have full attention.
    layer_types: list[str] | None = None
    layers_block_type: list[str] | None = None
    hybrid_override_pattern: str | None = None
    full_attention_interval: Size | None = None
    linear_attn_config: _LinearAttention | None = None
    compress_ratios: list[int] | None = None


_FP8: Final = {"kv_cache_quant_algo": "FP8"}
KNOWN_MODELS: Final = {
    **{name: _Config(shape.layers, shape.kv_heads, shape.head_dim) for name, shape in MODELS.items()},
    "Llama-3.3-70B": _Config(80, 8, 128),
    "DeepSeek-V3.2": _Config(61, kv_lora_rank=512, qk_rope_head_dim=64, index_head_dim=128, quantization_config=_FP8),
    "DeepSeek-V4-Pro": _Config(61, index_head_dim=128, compress_ratios=[4] * 30 + [128] * 31),
    "Gemma-3-27B": _Config(62, 16, 128, full_attention_interval=GEMMA_3_PATTERN),
    "gpt-oss-120B": _Config(36, 8, 64, full_attention_interval=2),
    "Qwen3.5-27B": _Config(64, 4, 256, full_attention_interval=4),
    "Kimi-Linear-48B": _Config(
        27, kv_lora_rank=512, qk_rope_head_dim=64, linear_attn_config=_LinearAttention([4, 8, 12, 16, 20, 24, 27])
    ),
}


def size_by_name(name: str, kv_dtype: str) -> TokenSize | None:
    """The size for one of `KNOWN_MODELS`, also under a name such as ``meta-llama/Llama-3.3-70B-Instruct``."""
    words = re.sub(r"[\s_]+", "-", name.rpartition("/")[2]).lower()
    for known, config in KNOWN_MODELS.items():
        if f"{words}-".startswith(f"{known.lower()}-"):
            return TokenSize(_token_bytes(config, kv_dtype))
    return None


def size_by_config(path: Path, kv_dtype: str) -> TokenSize:
    """The size for a model, without the copies of a KV head in several shards. Raises `SettingsError`.

    `path`: the model's config.json, or its directory.
    `kv_dtype`: a key of `VALUE_BYTES`, or "auto": fp8 if the checkpoint quantizes its KV cache, otherwise 16 bits.
    """
    if path.is_dir():
        path /= "config.json"
    data = read_bytes(path, flag="--model")
    try:
        whole = msgspec.convert(parse_json(decode_text(data)), _Config)  # `json` accepts Infinity, as transformers does
    except (msgspec.ValidationError, ValueError) as error:
        raise SettingsError(f"--model {path} is not a model's config.json: {error}; {SET_SIZE}") from None

    modelopt = path.with_name("hf_quant_config.json")
    if kv_dtype == "auto" and whole.quantization_config is None and modelopt.exists():
        whole = msgspec.structs.replace(whole, quantization_config=_modelopt_quantization(modelopt))

    size_bytes = _token_bytes(whole, kv_dtype)
    if size_bytes <= 0:
        raise SettingsError(f"--model {path} lacks num_hidden_layers, num_attention_heads or hidden_size: {SET_SIZE}")

    model_type = (whole.text_config or whole).model_type or whole.model_type
    if model_type in KNOWN_TYPES:
        return TokenSize(size_bytes)
    return TokenSize(size_bytes, f"kvmesh does not know the cache of the model_type {model_type!r}")


def _modelopt_quantization(path: Path) -> dict[str, Any]:
    """Older ModelOpt checkpoints keep their quantization in a file of its own, which vLLM reads too."""
    data = read_bytes(path, flag="--model")
    try:
        fields = msgspec.convert(parse_json(decode_text(data)), dict[str, Any])
        return msgspec.convert(fields.get("quantization", fields), dict[str, Any])
    except (msgspec.ValidationError, ValueError) as error:
        raise SettingsError(f"--model: {path} cannot be read: {error}; give --kv-cache-dtype") from None


def _token_bytes(whole: _Config, kv_dtype: str) -> int:
    if kv_dtype == "auto":
        quantization = whole.quantization_config or {}
        is_fp8 = quantization.get("kv_cache_scheme") or quantization.get("kv_cache_quant_algo")
        kv_dtype = "fp8" if is_fp8 else "bfloat16"

    config = whole.text_config or whole
    index_bytes = config.index_head_dim + INDEX_SCALE_BYTES if config.index_head_dim > 0 else 0
    if config.compress_ratios:
        entry_bytes = sum(COMPRESSED_BYTES / ratio for ratio in config.compress_ratios if ratio)
        entry_bytes += config.compress_ratios.count(INDEXED_RATIO) * index_bytes / INDEXED_RATIO
        return round(entry_bytes * (1 + CHECKPOINT_SHARE))

    layer_bytes = _attention_bytes(config, kv_dtype) + index_bytes
    layers = len(config.layer_types or config.layers_block_type or ()) or config.num_hidden_layers or 0
    full_layers = _full_attention_layers(config, layers)
    if 0 < full_layers < layers:
        return round(full_layers * layer_bytes * (1 + CHECKPOINT_SHARE))
    return layers * layer_bytes  # without full attention, the window of every chunk is stored


def _full_attention_layers(config: _Config, layers: int) -> int:
    kinds = config.layer_types or config.layers_block_type
    if kinds:
        return sum(kind in ("attention", "full_attention") for kind in kinds)
    if config.hybrid_override_pattern:
        return config.hybrid_override_pattern.count("*")
    if config.linear_attn_config:
        return len(config.linear_attn_config.full_attn_layers)
    if config.model_type == "gemma3_text":
        return layers // GEMMA_3_PATTERN
    return layers // (config.full_attention_interval or 1)


def _attention_bytes(config: _Config, kv_dtype: str) -> int:
    """The bytes per token of one full-attention layer, without its indexer."""
    if config.kv_lora_rank and config.index_head_dim and kv_dtype == "fp8":
        return SPARSE_FP8_BYTES
    if config.kv_lora_rank:  # MLA: one latent vector for all heads
        return (config.kv_lora_rank + config.qk_rope_head_dim) * VALUE_BYTES[kv_dtype]

    heads = config.num_attention_heads or 0
    kv_heads = config.num_global_key_value_heads or config.num_key_value_heads or heads
    head_dim = config.global_head_dim or config.head_dim
    if head_dim is None:
        head_dim = (config.hidden_size or 0) // heads if heads else 0
    return 2 * kv_heads * head_dim * VALUE_BYTES[kv_dtype]
