"""The fields of a model's ``config.json``, in Hugging Face's form, that say what its layers cache. No I/O."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

Size = Annotated[int, msgspec.Meta(gt=0)]

FULL_ATTENTION_TYPES: Final = frozenset(
    ("full_attention", "attention", "hybrid", "indexed_attention", "deepseek_sparse_attention")
)
"""The layers that keep every token. The others have a window, an attention chunk, a recurrent state, or no cache.
Source: ``ALLOWED_ATTN_LAYER_TYPES`` and its older names, in the module ``transformers.configuration_utils``."""
FULL_ATTENTION_INTERVALS: Final = {"gemma2": 2, "gemma3_text": 6, "cohere2": 4, "llama4_text": 4}
"""In these model types every n-th layer has full attention, unless the config says otherwise. Published ones leave
that to the defaults of transformers' classes."""
INDEXED_RATIO: Final = 4
"""In DeepSeek V4, the layers with this compression have an indexer."""


class _LinearAttention(msgspec.Struct):
    full_attn_layers: list[int] = []


class Architecture(msgspec.Struct):
    """The layers of a language model, and the shape of their attention."""

    model_type: str = ""
    num_hidden_layers: Size | None = None
    hidden_size: Size | None = None
    num_attention_heads: Size | None = None
    num_key_value_heads: Size | None = None
    head_dim: Size | None = None
    num_global_key_value_heads: Size | None = None
    global_head_dim: Size | None = None
    kv_lora_rank: Size | None = None
    qk_rope_head_dim: int = 0
    index_head_dim: int = 0
    compress_ratios: list[int] | None = None

    # Each family says in another way which layers have full attention.
    layer_types: list[str] | None = None
    layers_block_type: list[str] | None = None
    hybrid_override_pattern: str | None = None
    linear_attn_config: _LinearAttention | None = None
    full_attention_interval: Size | None = None
    sliding_window_pattern: int | str | None = None
    attn_layer_period: Size | None = None
    no_rope_layers: list[int] | None = None
    attention_chunk_size: int | msgspec.UnsetType | None = msgspec.UNSET

    @property
    def layers(self) -> int:
        """The number of layers; 0 if it is unknown."""
        return len(self.layer_types or self.layers_block_type or ()) or self.num_hidden_layers or 0

    @property
    def full_attention_layers(self) -> int:
        """The number of layers that attend to all earlier tokens."""
        if self.model_type == "llama4_text" and self.attention_chunk_size is None:
            return self.layers

        kinds = self.layer_types or self.layers_block_type
        if kinds:
            return sum(kind in FULL_ATTENTION_TYPES for kind in kinds)
        if self.hybrid_override_pattern:
            return self.hybrid_override_pattern.count("*")
        if self.linear_attn_config:
            return len(self.linear_attn_config.full_attn_layers)
        if self.model_type == "llama4_text" and self.no_rope_layers:  # the layers with RoPE have chunked attention
            return self.no_rope_layers.count(0)
        return self.layers // self._full_attention_interval

    @property
    def head_size(self) -> int:
        """The length of a head's key; 0 if it is unknown."""
        if self.head_dim or not self.num_attention_heads:
            return self.head_dim or 0
        return (self.hidden_size or 0) // self.num_attention_heads

    @property
    def _full_attention_interval(self) -> int:
        pattern = self.sliding_window_pattern
        period = len(pattern) if isinstance(pattern, str) else pattern  # such as "LLLG", or 4
        given = self.full_attention_interval or self.attn_layer_period or period
        return given or FULL_ATTENTION_INTERVALS.get(self.model_type, 1)
