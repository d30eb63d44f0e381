"""The size of a token's KV cache, from a model's ``config.json`` in Hugging Face's form."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from kvmesh.cli.files import read_bytes
from kvmesh.discovery.text import decode_text
from kvmesh.transport.errors import SettingsError

VALUE_BYTES: Final = {"fp8": 1, "bfloat16": 2, "float16": 2, "float32": 4}
INDEX_SCALE_BYTES: Final = 4
"""vLLM keeps the key of a sparse-attention indexer in fp8, with one float32 scale."""

Size = Annotated[int, msgspec.Meta(gt=0)]


class _Config(msgspec.Struct):
    text_config: _Config | None = None
    num_hidden_layers: Size | None = None
    num_attention_heads: Size | None = None
    num_key_value_heads: Size | None = None
    hidden_size: Size | None = None
    head_dim: Size | None = None
    kv_lora_rank: Size | None = None
    qk_rope_head_dim: int = 0
    index_head_dim: int = 0
    layer_types: list[str] | None = None
    quantization_config: dict[str, Any] | None = None


def kv_bytes_per_token(path: Path, kv_dtype: str) -> int:
    """The KV cache bytes per token of all attention layers, without sharding. Raises `SettingsError`.

    `path`: the model's config.json, or its directory.
    `kv_dtype`: a key of `VALUE_BYTES`, or "auto": fp8 if the checkpoint quantizes its KV cache, otherwise 16 bits.
    """
    if path.is_dir():
        path /= "config.json"
    try:
        whole = msgspec.json.decode(decode_text(read_bytes(path, flag="--model")), type=_Config)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise SettingsError(f"--model {path} is not a model's config.json: {error}") from None

    if kv_dtype == "auto":
        quantization = whole.quantization_config or {}
        is_fp8 = quantization.get("kv_cache_scheme") or quantization.get("kv_cache_quant_algo")
        kv_dtype = "fp8" if is_fp8 else "bfloat16"

    config = whole.text_config or whole
    layers = _attention_layers(config)
    values = _values_per_layer(config)
    if not (layers and config.num_attention_heads and values > 0):
        raise SettingsError(f"--model {path} lacks num_hidden_layers, num_attention_heads or hidden_size")

    layer_bytes = values * VALUE_BYTES[kv_dtype]
    if config.index_head_dim > 0:
        layer_bytes += config.index_head_dim + INDEX_SCALE_BYTES
    return layers * layer_bytes


def _attention_layers(config: _Config) -> int | None:
    """The number of layers with a KV cache. Recurrent layers have a fixed-size state instead."""
    if config.layer_types:
        return sum(kind.endswith("attention") and kind != "linear_attention" for kind in config.layer_types)
    return config.num_hidden_layers


def _values_per_layer(config: _Config) -> int:
    """The number of KV cache elements (scalars) per layer and token."""
    if config.kv_lora_rank:  # MLA: one latent vector for all heads
        return config.kv_lora_rank + config.qk_rope_head_dim

    heads = config.num_attention_heads
    head_dim = config.head_dim or (config.hidden_size or 0) // (heads or 1)
    return 2 * (config.num_key_value_heads or heads or 0) * head_dim
