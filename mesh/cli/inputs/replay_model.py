"""Chooses the KV size and the rates of ``kvmesh replay``: from the flags, else from the trace and the model.

Whatever is estimated is named in the result, and what cannot be estimated is asked for.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvmesh.base.errors import SettingsError
from kvmesh.cli.inputs.model_config import SET_SIZE, VALUE_BYTES, Model, model_by_config, model_by_name
from kvmesh.cli.inputs.workload import Workload
from kvmesh.cli.output.printing import print_note
from kvmesh.config.settings import parse_size
from kvmesh.tools.replay.defaults import MODEL
from kvmesh.tools.replay.models.known_models import KNOWN_MODELS
from kvmesh.tools.replay.models.rates import Rates, rates_of_model, rates_of_prefill

SET_PREFILL: Final = "set --prefill to the tokens a second that one node prefills"


class ModelFlags(NamedTuple):
    """The flags that describe the model; None if one was not given."""

    model: str | None
    kv_bytes_per_token: str | None
    kv_cache_dtype: str
    rates: Mapping[str, Any]
    """The fields of `Rates`."""


class Assumptions(NamedTuple):
    """The size and the speed with which a model is simulated."""

    token_bytes: int
    rates: Rates
    fields: dict[str, Any]
    """The same for the JSON document, with what is estimated."""


def assumptions_for(workload: Workload, flags: ModelFlags, gpus: int) -> Assumptions:
    """Raises `SettingsError` if neither the flags nor the trace say enough."""
    if flags.kv_cache_dtype not in ("auto", *VALUE_BYTES):
        raise SettingsError(f"--kv-cache-dtype {flags.kv_cache_dtype!r}: use one of auto, {', '.join(VALUE_BYTES)}")

    model = _model(workload, flags)
    token_bytes, doubt = _token_bytes(workload, flags, model)

    given = {name: value for name, value in flags.rates.items() if value is not None}
    weights = model.weights if model else None
    if weights is not None:
        rates = rates_of_model(weights, gpus)._replace(**given)
    elif "prefill" in given:
        rates = rates_of_prefill(given["prefill"])._replace(**given)
    else:
        raise SettingsError(_why_no_rates(workload, flags, model))

    if doubt:
        print_note(f"the KV size of {token_bytes:,} bytes per token is a guess: {doubt}; {SET_SIZE}")

    rate_fields = {
        "prefill_tokens_per_s": rates.prefill,
        "prefill_halves_at_tokens": rates.prefill_halves_at or None,
        "output_token_s": rates.output_token_ms / 1000,
        "estimated": [f"--{name.replace('_', '-')}" for name in Rates._fields if name not in given],
        "model": model.name if model and weights else None,
        "active_parameters": round(weights.active) if weights else None,
    }
    fields = {"kv_bytes_per_token": token_bytes, "kv_bytes_guessed": bool(doubt), "rates": rate_fields}
    return Assumptions(token_bytes, rates, fields)


def _model(workload: Workload, flags: ModelFlags) -> Model | None:
    """The model of --model or of the trace; None if it is unknown. Without any sign of one, it is the default."""
    name = flags.model
    if name and name not in KNOWN_MODELS and os.path.exists(name):
        return model_by_config(Path(name), flags.kv_cache_dtype)
    if name or workload.model or workload.token_bytes or flags.kv_bytes_per_token:
        return model_by_name(name or workload.model, flags.kv_cache_dtype)
    return _default_model(flags)


def _default_model(flags: ModelFlags) -> Model:
    model = model_by_name(MODEL, flags.kv_cache_dtype)
    assert model is not None
    return model._replace(doubt=f"it is that of {MODEL}, since neither the trace nor --model gives one")


def _token_bytes(workload: Workload, flags: ModelFlags, model: Model | None) -> tuple[int, str]:
    """The given size, or that of another model than the trace's, or the recorded one; and why it is a guess."""
    if flags.kv_bytes_per_token is not None:
        size_bytes = parse_size(flags.kv_bytes_per_token, flag="--kv-bytes-per-token")
        if not size_bytes:
            raise SettingsError(f"--kv-bytes-per-token {flags.kv_bytes_per_token}: give a number above 0")
        return size_bytes, ""

    is_other = flags.model not in (None, workload.model)
    if workload.token_bytes and not is_other:
        if flags.kv_cache_dtype != "auto":
            print_note(f"--kv-cache-dtype is ignored, since the trace has the engines' KV size: {SET_SIZE}")
        return workload.token_bytes, ""

    if model is None and is_other:
        names = ", ".join(filter(None, (workload.model, *KNOWN_MODELS)))
        raise SettingsError(
            f"--model {flags.model!r}: use one of {names}, or the path of a config.json, or {SET_SIZE} and --prefill"
        )

    model = model or _default_model(flags)
    if not model.token_bytes:
        raise SettingsError(
            f"--model {model.name} lacks num_hidden_layers, num_attention_heads or hidden_size: {SET_SIZE}"
        )
    return model.token_bytes, model.doubt


def _why_no_rates(workload: Workload, flags: ModelFlags, model: Model | None) -> str:
    if model is not None:
        return f"--model {model.name}: kvmesh cannot count this model's active parameters: {SET_PREFILL}"

    name = flags.model or workload.model
    subject = f"the model {name!r}" if name else "the trace's model"
    return (
        f"the speed of {subject} is unknown: {SET_PREFILL}, or --model to its config.json or to one of "
        f"{', '.join(KNOWN_MODELS)}"
    )
