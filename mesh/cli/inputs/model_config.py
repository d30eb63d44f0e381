"""Reads a model's ``config.json`` in Hugging Face's form, and says what agents store for a token of a long prompt.

That is the KV cache of the full-attention layers. In a hybrid model, the checkpoints of sliding windows, attention
chunks and recurrent states add a third. A new architecture may cache something else, so the result is a guess unless
its type is known.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.base.errors import SettingsError
from kvmesh.base.text import decode_text
from kvmesh.cli.inputs.files import parse_json, read_bytes
from kvmesh.prompts.trace_format import CHECKPOINT_SHARE
from kvmesh.tools.replay.models.architecture import INDEXED_RATIO, Architecture
from kvmesh.tools.replay.models.known_models import KNOWN_MODELS, Config, known_name
from kvmesh.tools.replay.models.weights import Weights, weights_of

VALUE_BYTES: Final = {"fp8": 1, "bfloat16": 2, "float16": 2, "float32": 4}
INDEX_SCALE_BYTES: Final = 4
"""vLLM keeps the key of a sparse-attention indexer in fp8, with one float32 scale."""
SPARSE_FP8_BYTES: Final = 656
COMPRESSED_BYTES: Final = 584
"""vLLM's fp8 entries of DeepSeek V3.2 and V4, which include scales, and RoPE in 16 bits."""
KNOWN_TYPES: Final = frozenset(
    ("llama", "llama4_text", "mistral", "mixtral", "qwen2", "qwen2_moe", "qwen3", "qwen3_moe", "qwen3_next",
     "qwen3_5_text", "qwen3_5_moe_text", "deepseek_v2", "deepseek_v3", "deepseek_v32", "deepseek_v4", "kimi_k2",
     "kimi_linear", "gemma3_text", "gpt_oss")
)  # fmt: skip
SET_SIZE: Final = "set --kv-bytes-per-token"


class Model(NamedTuple):
    """What a replay needs to know about a model."""

    name: str
    token_bytes: int
    """The stored bytes per token, without the copies of a KV head in several shards; 0 if they are unknown."""
    weights: Weights | None
    doubt: str = ""
    """Why `token_bytes` is a guess, if it is."""


class _Checkpoint(msgspec.Struct):
    model_type: str = ""
    text_config: Config | None = None
    quantization_config: dict[str, Any] | None = None


def model_by_name(name: str, kv_dtype: str) -> Model | None:
    """One of `KNOWN_MODELS`, also under a name such as ``meta-llama/Llama-3.3-70B-Instruct``."""
    known = known_name(name)
    if known is None:
        return None

    config = KNOWN_MODELS[known]
    kv_dtype = _kv_dtype(kv_dtype, config.get("quantization_config"))
    return Model(known, _token_bytes(msgspec.convert(config, Architecture), kv_dtype), weights_of(config))


def model_by_config(path: Path, kv_dtype: str) -> Model:
    """The model whose config.json, or whose directory, is `path`. Raises `SettingsError`.

    `kv_dtype`: a key of `VALUE_BYTES`, or "auto": fp8 if the checkpoint quantizes its KV cache, otherwise 16 bits.
    """
    file = path / "config.json" if path.is_dir() else path
    data = read_bytes(file, flag="--model")
    try:
        whole = parse_json(decode_text(data))  # `json` accepts Infinity, as transformers does
        checkpoint = msgspec.convert(whole, _Checkpoint)
        config = checkpoint.text_config or whole
        architecture = msgspec.convert(config, Architecture)
    except (msgspec.ValidationError, ValueError) as error:
        raise SettingsError(
            f"--model {file} is not a model's config.json: {error}; omit it, {SET_SIZE} and --prefill"
        ) from None

    quantization = checkpoint.quantization_config
    modelopt = file.with_name("hf_quant_config.json")
    if kv_dtype == "auto" and quantization is None and modelopt.exists():
        quantization = _modelopt_quantization(modelopt)

    model_type = architecture.model_type or checkpoint.model_type
    doubt = "" if model_type in KNOWN_TYPES else f"kvmesh does not know the cache of the model_type {model_type!r}"
    token_bytes = max(_token_bytes(architecture, _kv_dtype(kv_dtype, quantization)), 0)
    return Model(str(path), token_bytes, weights_of(config), doubt)


def _modelopt_quantization(path: Path) -> dict[str, Any]:
    """Older ModelOpt checkpoints keep their quantization in a file of its own, which vLLM reads too."""
    data = read_bytes(path, flag="--model")
    try:
        fields = msgspec.convert(parse_json(decode_text(data)), dict[str, Any])
        return msgspec.convert(fields.get("quantization", fields), dict[str, Any])
    except (msgspec.ValidationError, ValueError) as error:
        raise SettingsError(f"--model: {path} cannot be read: {error}; give --kv-cache-dtype") from None


def _kv_dtype(given: str, quantization: dict[str, Any] | None) -> str:
    if given != "auto":
        return given
    is_fp8 = quantization and (quantization.get("kv_cache_scheme") or quantization.get("kv_cache_quant_algo"))
    return "fp8" if is_fp8 else "bfloat16"


def _token_bytes(config: Architecture, kv_dtype: str) -> int:
    index_bytes = config.index_head_dim + INDEX_SCALE_BYTES if config.index_head_dim > 0 else 0
    if config.compress_ratios:
        entry_bytes = sum(COMPRESSED_BYTES / ratio for ratio in config.compress_ratios if ratio)
        entry_bytes += config.compress_ratios.count(INDEXED_RATIO) * index_bytes / INDEXED_RATIO
        return round(entry_bytes * (1 + CHECKPOINT_SHARE))

    layer_bytes = _attention_bytes(config, kv_dtype) + index_bytes
    if 0 < config.full_attention_layers < config.layers:
        return round(config.full_attention_layers * layer_bytes * (1 + CHECKPOINT_SHARE))
    return config.layers * layer_bytes  # without full attention, the window of every chunk is stored


def _attention_bytes(config: Architecture, kv_dtype: str) -> int:
    """The bytes per token of one full-attention layer, without its indexer."""
    if config.kv_lora_rank and config.index_head_dim and kv_dtype == "fp8":
        return SPARSE_FP8_BYTES
    if config.kv_lora_rank:  # MLA: one latent vector for all heads
        return (config.kv_lora_rank + config.qk_rope_head_dim) * VALUE_BYTES[kv_dtype]

    kv_heads = config.num_global_key_value_heads or config.num_key_value_heads or config.num_attention_heads or 0
    return 2 * kv_heads * (config.global_head_dim or config.head_size) * VALUE_BYTES[kv_dtype]
