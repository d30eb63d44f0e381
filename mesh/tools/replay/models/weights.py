"""Counts a model's parameters from its ``config.json``, and so the work for a token. No I/O.

Only the layers' matrices count: a prefill merely looks embeddings up, and computes logits for its last token. MLPs are
taken to be gated, and layers with linear attention to be as large as the others.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.tools.replay.models.architecture import INDEXED_RATIO, Architecture

MLP_MATRICES: Final = 3


class Weights(NamedTuple):
    """The parameters of a model's layers."""

    common: int
    """Those that every token uses."""
    routed: int
    """Those of all routed experts."""
    routed_share: float
    """The share of the routed experts that one token uses."""
    attention: float
    """A token's multiplications for each earlier token. For each active parameter it has one."""

    @property
    def active(self) -> float:
        """The parameters that one token uses."""
        return self.used_by(1)

    def used_by(self, tokens: int) -> float:
        """The parameters that a step with so many tokens reads, if each chooses its experts at random."""
        return self.common + self.routed * (1 - (1 - self.routed_share) ** tokens)


class _Shapes(Architecture):
    intermediate_size: int | None = None
    intermediate_size_mlp: int | None = None
    q_lora_rank: int | None = None
    qk_nope_head_dim: int | None = None
    v_head_dim: int | None = None
    o_lora_rank: int | None = None
    o_groups: int = 1
    index_n_heads: int = 0

    # Families have different names for the same things.
    num_experts: int | None = None
    num_local_experts: int | None = None
    n_routed_experts: int | None = None
    num_experts_per_tok: int | None = None
    num_experts_per_token: int | None = None
    n_shared_experts: int | None = None
    num_shared_experts: int | None = None
    moe_intermediate_size: int | None = None
    shared_expert_intermediate_size: int | None = None
    routed_expert_hidden_size: int | None = None
    first_k_dense_replace: int = 0
    interleave_moe_layer_step: int | None = None

    @property
    def experts(self) -> int:
        return self.num_experts or self.num_local_experts or self.n_routed_experts or 0

    @property
    def experts_per_token(self) -> int:
        return self.num_experts_per_tok or self.num_experts_per_token or 0

    @property
    def expert_size(self) -> int:
        return self.moe_intermediate_size or self.intermediate_size or 0

    @property
    def shared_expert_size(self) -> int:
        shared = 1 if self.model_type == "llama4_text" else self.n_shared_experts or self.num_shared_experts or 0
        return self.shared_expert_intermediate_size or shared * self.expert_size

    @property
    def key_size(self) -> int:
        return self.qk_nope_head_dim + self.qk_rope_head_dim if self.qk_nope_head_dim else self.head_size

    @property
    def value_size(self) -> int:
        return self.v_head_dim or self.head_size


def weights_of(config: dict[str, Any]) -> Weights | None:
    """The weights of the language model with this config. None if it lacks a size, or has layers of another kind."""
    try:
        shapes = msgspec.convert(config, _Shapes)
    except msgspec.ValidationError:
        return None
    if not _is_countable(shapes):
        return None

    moe_layers = 0
    if shapes.experts:
        moe_layers = (shapes.layers - shapes.first_k_dense_replace) // (shapes.interleave_moe_layer_step or 1)

    hidden = shapes.hidden_size or 0
    dense_size = shapes.intermediate_size_mlp or shapes.intermediate_size or 0
    mlp_sizes = (shapes.layers - moe_layers) * dense_size + moe_layers * shapes.shared_expert_size
    expert = MLP_MATRICES * (shapes.routed_expert_hidden_size or hidden) * shapes.expert_size

    weights = Weights(
        common=shapes.layers * _attention_parameters(shapes) + MLP_MATRICES * hidden * mlp_sizes,
        routed=moe_layers * shapes.experts * expert,
        routed_share=shapes.experts_per_token / shapes.experts if shapes.experts else 0.0,
        attention=_attention_per_position(shapes),
    )
    return weights if weights.common > 0 and min(weights) >= 0 else None


def _is_countable(shapes: _Shapes) -> bool:
    if shapes.hybrid_override_pattern or shapes.layers_block_type or shapes.attn_layer_period:  # Mamba layers
        return False
    if bool(shapes.experts) != bool(shapes.experts_per_token) or shapes.experts_per_token > shapes.experts:
        return False
    if shapes.moe_intermediate_size and not shapes.experts:
        return False
    return bool(shapes.hidden_size and shapes.num_attention_heads and shapes.expert_size)


def _attention_parameters(shapes: _Shapes) -> int:
    """The projections of one layer. Some are the product of two smaller matrices."""
    hidden = shapes.hidden_size or 0
    heads = shapes.num_attention_heads or 0
    queries = heads * shapes.key_size
    values = heads * shapes.value_size

    query = (hidden + queries) * shapes.q_lora_rank if shapes.q_lora_rank else hidden * queries
    output = (values + shapes.o_groups * hidden) * shapes.o_lora_rank if shapes.o_lora_rank else values * hidden
    if shapes.kv_lora_rank:
        key_value = (hidden + queries + values) * shapes.kv_lora_rank
    else:
        key_value = hidden * (shapes.num_key_value_heads or heads) * (shapes.key_size + shapes.value_size)
    return query + key_value + output


def _attention_per_position(shapes: _Shapes) -> float:
    """Windows and recurrent states cost the same at any position. In sparse attention only the indexer does not."""
    dense = (shapes.num_attention_heads or 0) * (shapes.key_size + shapes.value_size)
    indexer = shapes.index_n_heads * shapes.index_head_dim
    if shapes.compress_ratios:
        return sum((indexer if ratio == INDEXED_RATIO else dense) / ratio for ratio in shapes.compress_ratios if ratio)
    return shapes.full_attention_layers * (indexer or dense)
