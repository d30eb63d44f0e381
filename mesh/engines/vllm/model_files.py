"""Finds the files from which vLLM's loaders read a model's weights (``vllm/model_executor/model_loader``).

They are not always in the folder that ``model`` names. Where they cannot be found for certain, the functions raise
`OSError`, and the engine shares with no other. This module reads vLLM's objects and never imports them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from kvmesh.engines.weights import MISTRAL_FILES, local_model_path, weights_fingerprint
from kvmesh.transport.file_status import matching

_FROM_MODEL_WEIGHTS: Final = frozenset({"gguf", "runai_streamer", "runai_streamer_sharded", "sharded_state"})
"""The load formats that prefer `ModelConfig.model_weights`. With GGUF, ``model`` is then the tokenizer's folder."""
_FROM_FILES: Final = _FROM_MODEL_WEIGHTS | {
    "auto", "hf", "fastsafetensors", "instanttensor", "mistral", "npcache", "pt", "safetensors", "bitsandbytes",
}  # fmt: skip
"""The load formats whose weights come from the model's files."""
_ULTRAVOX_TOWERS: Final = ("text_model_id", "audio_model_id")
"""The config fields that name the other repositories from which Ultravox loads most of its weights."""


def model_folder(model: Any, load: Any) -> Path:
    """The folder of a model's configuration, code and processor. `model`, `load`: its `ModelConfig`, `LoadConfig`."""
    return local_model_path(model.model, getattr(model, "revision", None), getattr(load, "download_dir", None))


def loaded_weights(model: Any, load: Any) -> str:
    """The fingerprint of the weights that vLLM has loaded. `model`, `load`: the `ModelConfig` and `LoadConfig`."""
    load_format = getattr(load, "load_format", "auto")
    if load_format not in _FROM_FILES:
        raise FileNotFoundError(f"load_format is {load_format}: the weights do not come from the model's files")
    if "pattern" in (getattr(load, "model_loader_extra_config", None) or ()):
        raise FileNotFoundError("a pattern in --model-loader-extra-config selects the weight files")

    paths = [_weights_path(model, load, load_format)]
    fields = model.hf_config.to_dict()
    if fields.get("model_type") == "ultravox":
        towers = filter(None, map(fields.get, _ULTRAVOX_TOWERS))
        paths += [local_model_path(name, cache=getattr(load, "download_dir", None)) for name in towers]

    return "+".join(weights_fingerprint(path, _resolved_format(path, load_format)) for path in paths)


def _weights_path(model: Any, load: Any, load_format: str) -> Path:
    source = getattr(model, "model_weights", "")
    if not source:
        return model_folder(model, load)

    if load_format not in _FROM_MODEL_WEIGHTS or not Path(source).exists():
        raise FileNotFoundError(f"the weights come from {source}, whose files are unknown")
    return Path(source)


def _resolved_format(path: Path, load_format: str) -> str:
    """By default vLLM prefers Mistral's format, if a folder has both that and Hugging Face's."""
    if load_format == "auto" and matching(path, MISTRAL_FILES):
        return "mistral"
    return load_format
