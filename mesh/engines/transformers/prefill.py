"""Computes the keys and values of a single prompt into a buffer.

The buffer has the layout of a chunk, ``[layers, 2, kv_heads, tokens, head_dim]``, with the keys first. Runs in the
caller's thread.
"""

from __future__ import annotations

import inspect
from typing import Any

import torch

from kvmesh.engines.transformers.compat import attention_layers, cache_argument, new_cache, set_keys_and_values


def prefill_buffer(model: Any, buffer: torch.Tensor, tokens: torch.Tensor, start: int) -> None:
    """Run `model` over a prompt's `tokens`, ``[tokens]``, from `start` on, and write their keys and values to `buffer`.

    The buffer already has the KV cache of the tokens before `start`.
    """
    cache = new_cache(model)
    if start:
        set_keys_and_values(cache, buffer[:, :, None, :, :start])
    forward_pass(model, cache, tokens[None, start:])
    for layer, into in zip(attention_layers(cache), buffer[..., start : len(tokens), :], strict=True):
        into[0].copy_(layer.keys[0, :, start:])
        into[1].copy_(layer.values[0, :, start:])


def forward_pass(model: Any, cache: Any, tokens: torch.Tensor, **more: Any) -> None:
    """Run `model` once over `tokens`, ``[rows, tokens]``, appending their keys and values to `cache`.

    `more`: extra keyword arguments for the model's forward().
    """
    arguments: dict[str, Any] = more | {cache_argument(model.forward) or "cache": cache}
    if "logits_to_keep" in inspect.signature(model.forward).parameters:
        arguments["logits_to_keep"] = 1  # the logits of a whole prompt may take more memory than its cache
    with torch.no_grad():
        model(input_ids=tokens.to(model.device), use_cache=True, **arguments)
