"""A Llama in plain torch whose KV cache is one tensor, and which emulates the number formats of GPUs.

Activations are bfloat16. A quantized value is rounded to its format and converted back. Another tensor-parallel size is
emulated by its effect on rounding: the output projections are summed from parts, each rounded to bfloat16.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.nn import functional

FP8_MAX: Final = 448.0
FP4_MAX: Final = 6.0
FP4_BLOCK: Final = 16
HAS_BFLOAT16: Final = "bf16" in Path("/proc/cpuinfo").read_text()
ARITHMETIC: Final = torch.bfloat16 if HAS_BFLOAT16 else torch.float32
"""Both sum in float32. A CPU without instructions for bfloat16 is several times faster with float32 operands."""

type Rounding = Callable[[Tensor], Tensor]


def unchanged(values: Tensor) -> Tensor:
    return values


def fp8(values: Tensor) -> Tensor:
    """E4M3 with a scale of 1, as in vLLM's fp8 KV cache."""
    return values.clamp(-FP8_MAX, FP8_MAX).to(torch.float8_e4m3fn).to(values.dtype)


def scaled_fp8(values: Tensor) -> Tensor:
    """E4M3 with a scale for each row."""
    scale = values.abs().amax(-1, keepdim=True).float().clamp_min(1e-9) / FP8_MAX
    return (fp8(values / scale) * scale).to(values.dtype)


def nvfp4(values: Tensor) -> Tensor:
    """E2M1 with an fp8 scale for each block."""
    blocks = torch.unflatten(values.float(), -1, (-1, FP4_BLOCK))
    scale = scaled_fp8(blocks.abs().amax(-1) / FP4_MAX).clamp_min(1e-9).unsqueeze(-1)

    size = (blocks / scale).abs_().clamp_max_(FP4_MAX)
    step = torch.where(size < 2, 0.5, torch.where(size < 4, 1.0, 2.0))
    return size.div_(step).round_().mul_(step).mul_(scale).copysign_(blocks).flatten(-2).to(values.dtype)


class Format(NamedTuple):
    """The rounding of the KV cache, and of the operands of the matrix products in attention and in the MLPs."""

    cache: Rounding = unchanged
    attention: Rounding = unchanged
    mlp: Rounding = unchanged


class Model:
    """One replica. A KV cache has the shape ``[layers, 2, KV heads, tokens, head size]``."""

    def __init__(self, folder: Path, formats: Format, *, shards: int = 1, rope_factor: float = 1.0) -> None:
        config = json.loads((folder / "config.json").read_text())
        self._layers = config["num_hidden_layers"]
        self._head_size = config["hidden_size"] // config["num_attention_heads"]
        self._epsilon = config["rms_norm_eps"]
        self._theta = config["rope_theta"] * rope_factor
        self._formats = formats
        self._shards = shards

        self._weights = {
            name.removeprefix("model.").removesuffix(".weight"): self._rounding(name)(weight).to(ARITHMETIC)
            for name, weight in load_file(folder / "model.safetensors").items()
        }

    def prefill(self, tokens: Sequence[int]) -> Tensor:
        """The KV cache of a prompt."""
        _, cache = self._forward(tokens, range(len(tokens)), None, None)
        return cache

    def logprobs(self, cache: Tensor, ending: Sequence[int], questions: Sequence[Sequence[int]]) -> Tensor:
        """The next-token log probabilities of each question, if it follows the cached tokens and `ending`."""
        tokens = list(ending)
        positions = list(range(len(ending)))
        owners = [0] * len(ending)
        last_indexes = []
        for number, question in enumerate(questions, 1):
            tokens += question
            positions += range(len(ending), len(ending) + len(question))
            owners += [number] * len(question)
            last_indexes.append(len(tokens) - 1)

        # One pass answers all questions: each sees the cache, the ending, and itself.
        cached = cache.shape[3]
        owner = torch.tensor(owners)
        mask = functional.pad(((owner[:, None] == owner) | (owner == 0)).tril(), (cached, 0), value=True)
        hidden, _ = self._forward(tokens, [cached + position for position in positions], cache, mask)

        logits = (hidden[last_indexes].to(ARITHMETIC) @ self._weights["embed_tokens"].T).bfloat16()
        return logits.float().log_softmax(-1)

    def _forward(
        self, tokens: Sequence[int], positions: Sequence[int], past: Tensor | None, mask: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        half = self._head_size // 2
        angles = (torch.tensor(positions)[:, None] * self._theta ** (-torch.arange(half) / half)).repeat(1, 2)
        cos, sin = angles.cos(), angles.sin()

        def rotated(heads: Tensor) -> Tensor:
            turned = torch.cat([-heads[..., half:], heads[..., :half]], -1)
            return torch.addcmul(heads * cos, turned, sin).bfloat16()

        hidden = self._weights["embed_tokens"][list(tokens)].bfloat16()
        caches = []
        for number in range(self._layers):
            layer = f"layers.{number}"
            normed = self._formats.attention(self._norm(hidden, f"{layer}.input_layernorm"))
            query, key, value = (self._heads(normed, f"{layer}.self_attn.{name}_proj") for name in "qkv")

            caches.append(self._formats.cache(torch.stack([rotated(key), value])))
            cache = caches[-1] if past is None else torch.cat([past[number], caches[-1]], 2)
            mixed = self._formats.attention(_attend(rotated(query), cache, mask))
            hidden = hidden + self._linear(mixed, f"{layer}.self_attn.o_proj", self._shards)

            normed = self._formats.mlp(self._norm(hidden, f"{layer}.post_attention_layernorm"))
            gate = functional.silu(self._linear(normed, f"{layer}.mlp.gate_proj"))
            inner = self._formats.mlp(gate * self._linear(normed, f"{layer}.mlp.up_proj"))
            hidden = hidden + self._linear(inner, f"{layer}.mlp.down_proj", self._shards)
        return self._norm(hidden, "norm"), torch.stack(caches)

    def _rounding(self, name: str) -> Rounding:
        if "_proj" not in name:
            return unchanged
        return self._formats.mlp if ".mlp." in name else self._formats.attention

    def _linear(self, inputs: Tensor, name: str, parts: int = 1) -> Tensor:
        pieces = zip(inputs.to(ARITHMETIC).chunk(parts, -1), self._weights[name].chunk(parts, -1), strict=True)
        first, *others = ((piece @ weight.T).bfloat16() for piece, weight in pieces)
        return sum(others, first)

    def _heads(self, inputs: Tensor, name: str) -> Tensor:
        return torch.unflatten(self._linear(inputs, name), 1, (-1, self._head_size)).transpose(0, 1)

    def _norm(self, hidden: Tensor, name: str) -> Tensor:
        weight = self._weights[name].float()
        return functional.rms_norm(hidden.float(), weight.shape, weight, self._epsilon).bfloat16()


def _attend(query: Tensor, cache: Tensor, mask: Tensor | None) -> Tensor:
    key, value = cache.to(ARITHMETIC).chunk(2)
    mixed = functional.scaled_dot_product_attention(
        query.to(ARITHMETIC)[None], key, value, mask, is_causal=mask is None, enable_gqa=True
    )
    return mixed[0].transpose(0, 1).flatten(1).bfloat16()
