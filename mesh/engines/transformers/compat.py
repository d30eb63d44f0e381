"""Imports all that kvmesh needs of transformers, and checks that the installed release has it.

Releases rename things: a cache is passed as `cache`, and was passed as `past_key_values` before. So no version number
is compared. This module uses the names that it finds, and tries them once, at import. If something is missing, an
`ImportError` says what, and in which release.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import torch
import transformers

RELEASE: Final[str] = transformers.__version__
TESTED: Final = "5.19 to 5.27"


def _unusable(reason: object) -> ImportError:
    return ImportError(
        f"kvmesh cannot work with transformers {RELEASE}: {reason}. Tested versions: {TESTED}", name="transformers"
    )


try:
    from transformers import DynamicCache, GenerationConfig, GenerationMixin, StoppingCriteria, StoppingCriteriaList
    from transformers.cache_utils import DynamicLayer, DynamicSlidingWindowLayer, LinearAttentionLayer
    from transformers.masking_utils import ALL_MASK_ATTENTION_FUNCTIONS
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS
    from transformers.utils.generic import ModelOutput
except ImportError as error:
    raise _unusable(error) from None

__all__ = [
    "ALL_ATTENTION_FUNCTIONS", "ALL_MASK_ATTENTION_FUNCTIONS", "DynamicLayer", "GenerationConfig", "GenerationMixin",
    "LinearAttentionLayer", "ModelOutput", "StoppingCriteria", "StoppingCriteriaList",
]  # fmt: skip
"""The names from transformers that this module re-exports."""

CACHE_OF_OLD_FILES: Final = "hybrid"
"""A legacy `cache_implementation` value, found in Gemma's config files. generate() ignores it."""


def cache_argument(function: Callable[..., Any]) -> str | None:
    """The name of the parameter for a cache in `function`; None if it has none."""
    parameters = inspect.signature(function).parameters
    return next((name for name in ("cache", "past_key_values") if name in parameters), None)


def new_cache(model: Any) -> Any:
    """An empty cache for `model`. Layers with a sliding window keep all tokens in it, as the others do.

    Their output is unchanged, since the attention mask hides the tokens before the window.
    """
    # A vision-language model remembers how far the images of its last prompt shifted the positions. It would apply
    # that shift to any cache that has tokens already.
    for owner in (model, model.base_model):
        if getattr(owner, "rope_deltas", None) is not None:
            owner.rope_deltas = None

    cache: Any = DynamicCache(config=model.config)
    cache.layers = [DynamicLayer() if type(layer) is DynamicSlidingWindowLayer else layer for layer in cache.layers]  # type: ignore[no-untyped-call]
    return cache


def attention_layers(cache: Any) -> list[Any]:
    """The layers of `cache` that have keys and values."""
    return [layer for layer in cache.layers if type(layer) is DynamicLayer]


def states_of(cache: Any) -> dict[str, torch.Tensor]:
    """The states of the recurrent layers after the last token, not copied."""
    return {
        f"{index} {kind} {number}": state
        for index, layer in enumerate(cache.layers)
        if type(layer) is LinearAttentionLayer
        for kind in ("conv", "recurrent")
        for number, state in getattr(layer, f"{kind}_states").items()
        if state is not None
    }


def restore_states(cache: Any, states: Mapping[str, torch.Tensor], tokens: int) -> None:
    """Copy `states`, which `states_of` returned after `tokens` tokens, into the empty `cache`."""
    for name, state in states.items():
        index, kind, number = name.split()
        layer = cache.layers[int(index)]
        getattr(layer, f"update_{kind}_state")(state, state_idx=int(number))
        if hasattr(layer, "cumulative_length_linear"):
            layer.cumulative_length_linear.fill_(tokens)


def set_keys_and_values(cache: Any, buffer: torch.Tensor) -> None:
    """Use `buffer`, ``[layers, 2, rows, kv_heads, columns, head_dim]``, as the keys and values of `cache`, not copied.

    Layers never write to these tensors: the next update concatenates them with new ones.
    """
    for layer, (keys, values) in zip(attention_layers(cache), buffer, strict=True):
        layer.lazy_initialization(keys, values)
        layer.keys = keys
        layer.values = values


def cache_in_place(model: Any, buffer: torch.Tensor, columns: torch.Tensor) -> Any:
    """A cache whose next pass writes its keys and values to these `columns` of `buffer`. Later passes append as always.

    `buffer` is as in `set_keys_and_values`. That forward pass needs an explicit attention mask and position ids. Until
    it has run, the cache omits the last column, so that generate() sees one token left to compute.
    """
    cache = new_cache(model)
    set_keys_and_values(cache, buffer[..., :-1, :])
    for layer, whole in zip(attention_layers(cache), buffer, strict=True):
        layer.update = partial(_write_columns, weakref.proxy(layer), whole, columns)
    return cache


def _write_columns(
    layer: Any, whole: torch.Tensor, columns: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, *_: Any, **__: Any
) -> tuple[torch.Tensor, torch.Tensor]:
    for into, new in zip(whole, (keys, values), strict=True):
        into.index_copy_(2, columns, new.to(into.dtype))  # under autocast the pass has another dtype
    del layer.update
    layer.keys, layer.values = whole
    return layer.keys, layer.values


def _generate_cache() -> str:
    """The name of generate()'s parameter for a cache. Raises `ImportError` if kvmesh cannot pass one."""
    name = cache_argument(GenerationMixin.prepare_inputs_for_generation)
    if name is None:
        raise _unusable("generate() has no cache argument that kvmesh recognizes")
    if "config" not in inspect.signature(DynamicCache).parameters:
        raise _unusable("a DynamicCache cannot be built from a model config")

    cache = type("Cache", (), {"layers": [DynamicLayer()]})()  # type: ignore[no-untyped-call]
    held = torch.zeros(1, 2, 1, 1, 2, 1)
    new = torch.ones(1, 1, 1, 1)
    try:
        set_keys_and_values(cache, held)
        cache.layers[0].update(new, new)
        columns = [part[0, 0, :, 0].tolist() for part in (cache.layers[0].keys, cache.layers[0].values)]
    except Exception as error:  # noqa: BLE001 - another release may raise anything
        raise _unusable(f"a DynamicLayer does not accept existing KV tensors ({error})") from None

    if columns != [[0, 0, 1]] * 2 or held.any():
        raise _unusable("a DynamicLayer does not store its KV tensors in token order")
    return name


GENERATE_CACHE: Final = _generate_cache()
"""The name of generate()'s parameter for a cache."""
