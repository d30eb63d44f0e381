"""Finds out which transformers models can share their cache, and what that cache looks like.

A chunk's tensors must depend only on the namespace and on the tokens of the prefix. `inspect_model` refuses a model,
with the reason, if this does not hold, or if its cache does not fit into a chunk. It tests the model: it computes a few
tokens and inspects the cache. Every layer must be exactly a `DynamicLayer` of one shape, or a `LinearAttentionLayer`
that can continue from a stored state. And later tokens must not change the keys of earlier ones. Problems that such a
short test cannot reveal are detected from the model's configuration.

Runs in the caller's thread.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.transformers.compat import (
    CACHE_OF_OLD_FILES,
    DynamicLayer,
    LinearAttentionLayer,
    attention_layers,
    cache_argument,
    new_cache,
    restore_states,
    set_keys_and_values,
    states_of,
)
from kvmesh.engines.transformers.prefill import forward_pass, prefill_buffer
from kvmesh.keys.namespace import TensorSpec

_ROPES = frozenset({"default", "linear", "llama3", "yarn", "proportional"})
"""The rope types whose angles depend only on the position. With others they depend on the length of the whole
prompt."""
_PREFIX = (0, 1, 1, 0, 1, 0, 0, 1)
_ENDS = ((1, 1, 0, 1, 0, 0, 0, 1), (0, 0, 1, 0, 1, 1, 1, 0))
"""Two suffixes that are appended to `_PREFIX` to make two test prompts. Token ids 0 and 1 are in every vocabulary."""
_ROUNDING = 0.01
"""The relative tolerance (by norm) for KV tensors that should be equal. For comparison, the measured error is 4 % or
more without a causal mask, and 7 % if the stored recurrent state is ignored."""


@dataclass(frozen=True, slots=True)
class CacheGeometry:
    """What the cache of a model looks like: `layers` times K and V of shape [1, kv_heads, tokens, head_dim], and the
    `states` of recurrent layers."""

    layers: int
    kv_heads: int
    head_dim: int
    dtype: torch.dtype
    device: torch.device
    states: Mapping[str, TensorSpec] = field(default_factory=dict)

    def empty(self, tokens: int) -> torch.Tensor:
        """Memory for the keys and values of one prompt: ``[layers, 2, kv_heads, tokens, head_dim]``."""
        return torch.empty((self.layers, 2, self.kv_heads, tokens, self.head_dim), dtype=self.dtype, device=self.device)


def inspect_model(model: Any) -> CacheGeometry:
    """The geometry of the cache of `model`. Raises `UnsupportedModelError` if it cannot be shared safely."""
    if reason := _unsupported_reason(model):
        raise _refused(model, reason)
    with _eval_mode(model):
        return _inspect(model)


@contextmanager
def _eval_mode(model: Any) -> Iterator[None]:
    """Disable dropout: with it, no two runs are equal."""
    was_training = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        if model.training != was_training[0][1]:
            model.train()  # this also chooses kernels
        for module, training in was_training:
            module.training = training


def _inspect(model: Any) -> CacheGeometry:
    geometry = _geometry_of(model, _one_token_cache(model))
    if _looks_ahead(model, geometry):
        raise _refused(model, "its attention is not causal: a token's KV cache depends on later tokens")
    if geometry.states and not _continues(model):
        raise _refused(model, "its recurrent layers cannot resume from a cached state")
    return geometry


def _one_token_cache(model: Any) -> Any:
    """A cache after a forward pass over one token. Raises `UnsupportedModelError` for unsupported layer types."""
    cache = new_cache(model)
    _check_layers(model, cache)
    try:
        forward_pass(model, cache, torch.zeros((1, 1), dtype=torch.long))
    except ValueError as error:
        raise _refused(model, f"it does not accept a plain DynamicCache ({error})") from error
    _check_layers(model, cache)
    return cache


def _geometry_of(model: Any, cache: Any) -> CacheGeometry:
    """The geometry of a cache of one token. Raises `UnsupportedModelError` unless all its layers are alike."""
    layers = attention_layers(cache)
    if not all(layer.is_initialized for layer in layers):
        raise _refused(model, "some of its layers have no KV cache of their own")

    parts = [part for layer in layers for part in (layer.keys, layer.values)]
    shapes, dtypes, devices = ({getattr(part, name) for part in parts} for name in ("shape", "dtype", "device"))
    if len(shapes) != 1 or len(dtypes) != 1:
        forms = sorted({f"{list(part.shape)} {part.dtype}" for part in parts})
        raise _refused(model, f"its K and V tensors differ in shape or dtype: {', '.join(forms)}")
    if len(devices) != 1:
        raise _refused(model, f"its layers are on several devices: {', '.join(sorted(map(str, devices)))}")

    shape = shapes.pop()
    if len(shape) != 4 or shape[0] != 1 or shape[2] != 1:
        raise _refused(model, f"one token produced a K tensor of shape {list(shape)}, not [1, kv_heads, 1, head_dim]")

    states = {
        name: TensorSpec(str(state.dtype).removeprefix("torch."), tuple(state.shape))
        for name, state in states_of(cache).items()
    }
    return CacheGeometry(len(layers), shape[1], shape[3], dtypes.pop(), devices.pop(), states)


def _refused(model: Any, reason: str) -> UnsupportedModelError:
    return UnsupportedModelError(f"{type(model).__name__} cannot share its KV cache: {reason}")


def _text_config(model: Any) -> Any:
    return model.config.get_text_config(decoder=True)


def _unsupported_reason(model: Any) -> str | None:
    """Why the cache cannot be shared, by the configuration alone; None if it may be."""
    config = _text_config(model)
    if model.config.is_encoder_decoder:
        return "it is an encoder-decoder: its cache depends on the encoder's input as well"
    if any(tensor.is_meta for tensor in model.parameters()):
        return "some of its weights are on the meta device (not loaded, or offloaded)"
    if not hasattr(model, "generate") or cache_argument(model.forward) is None:
        return "its forward() takes no KV cache: it keeps another kind of state"
    if getattr(model, "peft_config", None) or getattr(model, "_hf_peft_config_loaded", False):
        return "a LoRA or other PEFT adapter is loaded and can be switched: merge it first (merge_and_unload)"
    if (getattr(model, "_tp_size", None) or 1) > 1:
        return "it uses tensor parallelism: each rank holds different heads"

    ropes = sorted(_ropes(config) - _ROPES)
    if ropes:
        return f"with its RoPE type {ropes[0]!r}, a token's KV cache may depend on the prompt length"

    implementation = getattr(model.generation_config, "cache_implementation", None)
    if implementation and implementation != CACHE_OF_OLD_FILES:
        return f"its generation config requests the cache {implementation!r}: only the dynamic cache can be shared"
    if getattr(config, "num_kv_shared_layers", None):
        return f"its last {config.num_kv_shared_layers} layers share the KV cache of other layers"
    return None


def _ropes(config: Any) -> set[str]:
    """The rope types in a configuration, of all layer types."""
    parameters = getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None) or {}
    nested = [parameters, *(value for value in parameters.values() if isinstance(value, dict))]
    return {str(part.get("rope_type") or part.get("type") or "default") for part in nested}


def _looks_ahead(model: Any, geometry: CacheGeometry) -> bool:
    """Whether the keys and values of a prompt's prefix depend on later tokens."""
    tokens = len(_PREFIX)
    shape = (2, geometry.layers, 2, geometry.kv_heads, 2 * tokens, geometry.head_dim)
    computed = torch.empty(shape, dtype=geometry.dtype, device=geometry.device)
    for buffer, end in zip(computed, _ENDS, strict=True):
        prefill_buffer(model, buffer, torch.tensor(_PREFIX + end), 0)

    first, second = computed[..., :tokens, :].float()
    return bool((first - second).norm() > _ROUNDING * first.norm())


def _continues(model: Any) -> bool:
    """Whether recurrent layers continue from a stored state. Some ignore it when they compute several tokens at
    once."""
    tokens = torch.tensor([_PREFIX + _ENDS[0]])
    count = tokens.shape[1] - 2
    whole = new_cache(model)
    prefix = new_cache(model)
    resumed = new_cache(model)
    forward_pass(model, whole, tokens)
    forward_pass(model, prefix, tokens[:, :count])

    prefix_kv = torch.stack([torch.stack((layer.keys, layer.values)) for layer in attention_layers(prefix)])
    set_keys_and_values(resumed, prefix_kv)
    restore_states(resumed, states_of(prefix), count)
    forward_pass(model, resumed, tokens[:, count:])

    pairs = zip(_first_state(whole), _first_state(resumed), strict=True)
    return all((expected - actual).norm() <= _ROUNDING * expected.norm() for expected, actual in pairs)


def _first_state(cache: Any) -> list[torch.Tensor]:
    """The first recurrent layer's state, and the K tensor of the next attention layer. Later layers accumulate more
    rounding error."""
    states = states_of(cache)
    index = next(iter(states)).split()[0]
    after: list[Any] = [layer for layer in cache.layers[int(index) :] if type(layer) is DynamicLayer]
    parts = [state for name, state in states.items() if name.split()[0] == index]
    return [part.float() for part in (*parts, *(layer.keys for layer in after[:1]))]


def _check_layers(model: Any, cache: Any) -> None:
    """Raise an error unless all layers are exactly `DynamicLayer` or `LinearAttentionLayer`.

    Subclasses are rejected because they store different data: quantized or indexed keys, or both keys and a state.
    """
    others = {type(layer).__name__ for layer in cache.layers} - {DynamicLayer.__name__, LinearAttentionLayer.__name__}
    if others:
        raise _refused(model, f"its cache has unsupported layer types: {', '.join(sorted(others))}")
    if not attention_layers(cache):
        raise _refused(model, "none of its layers has a KV cache")
