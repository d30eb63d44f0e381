"""Tiny hybrid-attention models with random weights, whose output depends on the KV cache of every layer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from transformers import (
    Gemma3ForCausalLM,
    Gemma3TextConfig,
    GptOssConfig,
    GptOssForCausalLM,
    Llama4ForCausalLM,
    Llama4TextConfig,
    LlamaConfig,
    LlamaForCausalLM,
    Qwen3NextConfig,
    Qwen3NextForCausalLM,
)

COMMON = {"vocab_size": 1024, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 64}


def gemma3() -> Any:
    """A tiny Gemma 3: five layers with a sliding window of 64 tokens, and one with full attention."""
    config = Gemma3TextConfig(
        **COMMON, hidden_size=128, intermediate_size=256, num_hidden_layers=6, sliding_window=64,
        max_position_embeddings=4096,
    )  # fmt: skip
    return Gemma3ForCausalLM(config)


def gpt_oss() -> Any:
    """A tiny gpt-oss with attention sinks, and alternating layers of sliding-window and full attention."""
    # Route each token to all MoE experts. Otherwise batch-dependent rounding could change which expert is chosen.
    config = GptOssConfig(
        **COMMON, hidden_size=256, intermediate_size=256, num_hidden_layers=4, num_local_experts=2,
        num_experts_per_tok=2, sliding_window=128, max_position_embeddings=8192,
    )  # fmt: skip
    return GptOssForCausalLM(config)


def qwen3_next() -> Any:
    """A tiny Qwen3-Next: three layers of linear attention, and one of full attention."""
    config = Qwen3NextConfig(
        **COMMON, hidden_size=256, intermediate_size=512, num_hidden_layers=4, linear_conv_kernel_dim=4,
        linear_key_head_dim=128, linear_value_head_dim=128, linear_num_key_heads=2, linear_num_value_heads=4,
        moe_intermediate_size=128, shared_expert_intermediate_size=128, num_experts=4, num_experts_per_tok=2,
        max_position_embeddings=8192,
    )  # fmt: skip
    return Qwen3NextForCausalLM(config)


def llama4() -> Any:
    """A tiny Llama 4: three layers with chunked local attention (512 tokens), and one with full attention."""
    config = Llama4TextConfig(
        **COMMON, hidden_size=256, intermediate_size=256, intermediate_size_mlp=256, num_hidden_layers=4,
        num_local_experts=2, attention_chunk_size=512, max_position_embeddings=4096, pad_token_id=0,
    )  # fmt: skip
    return Llama4ForCausalLM(config)


def llama(layers: int = 2) -> Any:
    """A tiny Llama, with full attention in every layer."""
    config = LlamaConfig(
        **COMMON, hidden_size=256, intermediate_size=256, num_hidden_layers=layers, max_position_embeddings=8192
    )
    return LlamaForCausalLM(config)


def with_few_words(model: Any) -> Any:
    """Limit the model's greedy output to two token IDs, so that speculative decoding often accepts random drafts."""
    with torch.no_grad():
        model.lm_head.weight[2:] = 0
        model.lm_head.weight[1] = -model.lm_head.weight[0]
    return model


def add_mtp(folder: Path) -> None:
    """Add a multi-token prediction (MTP) module to a Qwen3-Next checkpoint, by copying the model's last layer."""
    weights = load_file(folder / "model.safetensors")
    last, norm = "model.layers.3.", weights["model.norm.weight"]
    weights |= {name.replace(last, "mtp.layers.0."): tensor.clone() for name, tensor in weights.items() if last in name}
    weights |= {f"mtp.{name}.weight": norm.clone() for name in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden")}
    weights["mtp.fc.weight"] = (torch.randn(len(norm), 2 * len(norm)) / 20).to(norm.dtype)
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    _configure(folder, num_nextn_predict_layers=1)


def eagle3(target: Path, folder: Path) -> Path:
    """Save a random EAGLE-3 draft model to `folder`, for the checkpoint `target`, whose hidden size must be 256."""
    weights = load_file(save(with_few_words(llama(1)), folder, torch.float32) / "model.safetensors")
    weights = {
        name.removeprefix("model.").replace("layers.0.", "midlayer."): tensor for name, tensor in weights.items()
    }
    for name in (
        f"midlayer.self_attn.{part}_proj.weight" for part in "qkv"
    ):  # EAGLE-3's QKV input is twice as wide: the token embedding and the hidden state
        weights[name] = weights[name].repeat(1, 2)
    weights |= {"midlayer.hidden_norm.weight": torch.ones(256), "fc.weight": torch.randn(256, 3 * 256) / 20}
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    layers = json.loads((target / "config.json").read_text())["num_hidden_layers"]
    _configure(
        folder, architectures=["LlamaForCausalLMEagle3"], draft_vocab_size=COMMON["vocab_size"],
        eagle_aux_hidden_state_layer_ids=list(range(layers - 3, layers)),
    )  # fmt: skip
    return folder


def _configure(folder: Path, **fields: Any) -> None:
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | fields))


def save(model: Any, folder: Path, dtype: torch.dtype) -> Path:
    """Save a model with its weight matrices scaled up, so that its output depends on distant tokens too."""
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.ndim >= 2:
                parameter.mul_(4)
    model.to(dtype).save_pretrained(folder)
    return folder
