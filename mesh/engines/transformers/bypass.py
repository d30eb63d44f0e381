"""Decides which calls of generate() can use the mesh, by their arguments.

The cache of such a call must depend only on its tokens, with one prompt in each row. All other calls run without the
mesh, and the result says why. This module lists the options that are known not to change the cache, and to need only
the last position of the prompt. New options of later releases are not in the list, so calls with them run without the
mesh.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import cache
from typing import Any

import torch

from kvmesh.engines.transformers.compat import CACHE_OF_OLD_FILES, GenerationConfig, GenerationMixin

_FREE = frozenset(
    {
        # arguments of generate()
        "attention_mask", "generation_config", "logits_processor", "stopping_criteria", "prefix_allowed_tokens_fn",
        "streamer", "tokenizer", "trust_remote_code",
        # the output's length
        "max_length", "max_new_tokens", "min_length", "min_new_tokens", "max_time", "stop_strings",
        # sampling
        "do_sample", "temperature", "top_k", "top_p", "min_p", "top_h", "typical_p", "epsilon_cutoff", "eta_cutoff",
        "repetition_penalty", "encoder_repetition_penalty", "no_repeat_ngram_size", "encoder_no_repeat_ngram_size",
        "bad_words_ids", "renormalize_logits", "forced_bos_token_id", "forced_eos_token_id", "remove_invalid_values",
        "exponential_decay_length_penalty", "suppress_tokens", "begin_suppress_tokens", "sequence_bias",
        "watermarking_config", "pad_token_id", "bos_token_id", "eos_token_id",
        # what is returned
        "return_dict_in_generate", "output_scores", "output_logits",
        # what only beams, assistants, other caches and encoder-decoders use
        "early_stopping", "length_penalty", "num_assistant_tokens", "num_assistant_tokens_schedule",
        "assistant_confidence_threshold", "max_matching_ngram_size", "assistant_lookbehind", "target_lookbehind",
        "assistant_ensemble_weight", "is_assistant", "compile_config", "disable_compile", "decoder_start_token_id",
        # where a configuration came from
        "transformers_version",
    }
)  # fmt: skip
"""The generate() options that are compatible with the mesh, whatever their value."""
_ONE_VALUE = {
    "use_cache": True, "num_beams": 1, "num_beam_groups": 1, "num_return_sequences": 1, "diversity_penalty": 0,
    "cache_implementation": CACHE_OF_OLD_FILES,
}  # fmt: skip
"""Options that are compatible with the mesh only at this value. Those neither here nor in `_FREE` must be off."""
_EVERY_POSITION = ("output_hidden_states", "output_attentions")
"""Options that return outputs for every prompt position, and so require a full prefill."""


def bypass_reason(model: Any, input_ids: Any, kwargs: Mapping[str, Any]) -> str | None:
    """Why `model.generate(input_ids, **kwargs)` has to run without the mesh; None if it can use it."""
    if not isinstance(input_ids, torch.Tensor) or input_ids.ndim != 2:
        return "input_ids is not a tensor of shape [prompts, tokens]"
    if input_ids.numel() == 0:
        return "the prompt is empty"
    if torch.is_autocast_enabled(model.device.type):
        return "autocast is on, so the KV cache's dtype may differ from the model's"

    for name in sorted(_options() | set(kwargs)):
        if reason := _option_reason(name, effective(model, kwargs, name)):
            return reason
    return _padding_reason(model, input_ids, kwargs)


def _option_reason(name: str, value: Any) -> str | None:
    """Why a call with this value of the option `name` cannot use the mesh."""
    if value is None or name in _FREE:
        return None
    if name in _ONE_VALUE:
        if value == _ONE_VALUE[name]:
            return None
    elif value is False:
        return None

    if name in _EVERY_POSITION:
        return f"{name} needs all positions of the prompt, so it takes a full prefill"
    if name not in _options():
        return f"{name} is an input besides the tokens"
    shown = f"{name}={value!r}" if isinstance(value, (bool, int, float, str)) else name
    return f"{shown} may change how the KV cache is filled"


def effective(model: Any, kwargs: Mapping[str, Any], name: str) -> Any:
    """The value of a setting that generate() will use: the call's, else its generation_config's, else the model's."""
    for source in (kwargs.get(name), getattr(kwargs.get("generation_config"), name, None)):
        if source is not None:
            return source
    return getattr(model.generation_config, name, None)


def pad_token_id(model: Any, kwargs: Mapping[str, Any]) -> int | None:
    """The token that generate() pads finished rows with: the pad token, else the first EOS token, else None."""
    token = effective(model, kwargs, "pad_token_id")
    if token is None:
        eos = effective(model, kwargs, "eos_token_id")
        token = eos[0] if isinstance(eos, (list, tuple)) else eos
    return None if token is None else int(token)


def _padding_reason(model: Any, input_ids: torch.Tensor, kwargs: Mapping[str, Any]) -> str | None:
    mask = kwargs.get("attention_mask")
    if mask is not None:
        return _mask_reason(model, input_ids, mask)

    # Without a mask, generate() treats pad tokens as padding, unless the pad token is the EOS token, too.
    pad = effective(model, kwargs, "pad_token_id")
    eos = effective(model, kwargs, "eos_token_id")
    ends = set(eos) if isinstance(eos, (list, tuple)) else {eos}
    if pad is not None and pad not in ends and bool((input_ids == pad).any()):
        return "the prompt has pad tokens and no attention mask"
    return None


def _mask_reason(model: Any, input_ids: torch.Tensor, mask: Any) -> str | None:
    """Why a call with `mask` cannot use the mesh. A mask may only hide the columns before each prompt."""
    if not isinstance(mask, torch.Tensor) or mask.shape != input_ids.shape:
        return "the attention mask and input_ids differ in shape"
    if bool((mask == 1).all()):
        return None

    if bool(((mask != 0) & (mask != 1)).any()):
        return "the attention mask has values other than 0 and 1"
    if not bool(mask.any(dim=1).all()):
        return "a prompt is empty: its whole row is padding"
    if not bool((mask[:, -1] == 1).all()):
        return "the padding is on the right, where the output goes: pass padding_side='left' to the tokenizer"
    if bool((mask[:, 1:] < mask[:, :-1]).any()):
        return "the attention mask masks tokens inside a prompt"
    if "position_ids" not in inspect.signature(model.forward).parameters:
        return "the model takes no position_ids, so padding shifts its token positions"
    return None


@cache
def _options() -> frozenset[str]:
    """The parameters of generate() that are not inputs of the model."""
    settings = vars(GenerationConfig())  # type: ignore[no-untyped-call]
    arguments = inspect.signature(GenerationMixin.generate).parameters.keys() - {"self", "inputs", "kwargs"}
    return frozenset(name for name in settings if name[0] != "_") | arguments
