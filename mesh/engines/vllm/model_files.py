"""Finds the files from which vLLM's loaders read a model's weights (``vllm/model_executor/model_loader``).

They are not always in the folder that ``model`` names. Where they cannot be found for certain, the functions raise
`OSError`, and the engine shares with no other. The same holds if they change while the engine starts. This module reads
vLLM's objects and imports none of them at its top.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from kvmesh.base.file_status import is_folder, matching
from kvmesh.engines.foreign_code import model_code, package_code
from kvmesh.engines.loaded_files import FilesBeforeLoad, ModelFiles, check_since_process_start
from kvmesh.engines.vllm import patching
from kvmesh.engines.vllm.client_inputs import without_mesh
from kvmesh.engines.vllm.guard import safe
from kvmesh.engines.weights import MISTRAL_FILES, local_model_path, processor_files, weight_files, weights_fingerprint

NO_DRAFT_LAYERS: Final = ("ngram", "ngram_gpu", "suffix")
"""The speculative decoding methods that have no layers, and so no KV cache."""
_FROM_MODEL_WEIGHTS: Final = frozenset({"gguf", "runai_streamer", "runai_streamer_sharded", "sharded_state"})
"""The load formats that prefer `ModelConfig.model_weights`. With GGUF, ``model`` is then the tokenizer's folder."""
_FROM_FILES: Final = _FROM_MODEL_WEIGHTS | {
    "auto", "hf", "fastsafetensors", "instanttensor", "mistral", "npcache", "pt", "safetensors", "bitsandbytes",
}  # fmt: skip
"""The load formats whose weights come from the model's files."""
_ULTRAVOX_TOWERS: Final = ("text_model_id", "audio_model_id")
"""The config fields that name the other repositories from which Ultravox loads most of its weights."""

_BEFORE_LOAD: Final[weakref.WeakKeyDictionary[Any, FilesBeforeLoad]] = weakref.WeakKeyDictionary()
"""By vLLM's executor."""


def model_folder(model: Any, load: Any) -> Path:
    """The folder of a model's configuration, code and processor. `model`, `load`: its `ModelConfig`, `LoadConfig`."""
    return local_model_path(model.model, getattr(model, "revision", None), getattr(load, "download_dir", None))


def loaded_weights(model: Any, load: Any) -> str:
    """The fingerprint of the weights that vLLM has loaded. `model`, `load`: the `ModelConfig` and `LoadConfig`."""
    load_format = _load_format(load)
    paths = [_weights_path(model, load), *(_tower_path(name, load) for name in _towers(model))]
    return "+".join(weights_fingerprint(path, _resolved_format(path, load_format)) for path in paths)


def foreign_code(model: Any, folder: Path) -> set[Path]:
    """The model's source files outside vLLM: its remote code, and a plugin package that has registered the model."""
    files = model_code(folder, model.code_revision) if model.trust_remote_code else set()
    entry = model.registry.models.get(model.architecture)
    if entry is not None:
        module = entry.module_name if hasattr(entry, "module_name") else entry.model_cls.__module__
        files |= package_code(module, "vllm")
    return files


@functools.cache
def watch_loads() -> None:
    """Patch vLLM's executors to record the versions of the model's files, before their workers load them."""
    patching.wrap("vllm.v1.executor.abstract:Executor", "__init__", _start_executor)


def _start_executor(start: Callable[..., None], executor: Any, vllm_config: Any, *args: Any, **kwargs: Any) -> None:
    _record_files(executor, vllm_config)
    start(executor, vllm_config, *args, **kwargs)


@safe(lambda: None)
def _record_files(executor: Any, config: Any) -> None:
    plain = without_mesh(config)
    if (plain.kv_transfer_config, plain.ec_transfer_config) != (config.kv_transfer_config, config.ec_transfer_config):
        _BEFORE_LOAD[executor] = FilesBeforeLoad(_sources(config))


def as_loaded(read: Callable[[], str], config: Any, engine: Any) -> Callable[[], str]:
    """Wrap `read`, which hashes the model's files, so that it raises `OSError` if they are not those that the engine
    core `engine` has loaded. `engine` may be None."""
    executor = getattr(engine, "model_executor", None)
    before = None if executor is None else _BEFORE_LOAD.get(executor)

    def read_as_loaded() -> str:
        revision = read()
        if before is None:  # VLLM_PLUGINS has excluded our plugin
            check_since_process_start(_sources(config))
        else:
            before.check()
        return revision

    return read_as_loaded


def _sources(config: Any) -> Iterator[ModelFiles]:
    """All files that a revision depends on."""
    model = config.model_config
    yield ModelFiles(model.model, functools.partial(_files_beside_weights, model, config.load_config))
    yield from _weight_sources(model, config.load_config)

    speculative = getattr(config, "speculative_config", None)
    draft = getattr(speculative, "draft_model_config", None)
    if speculative is not None and draft is not None and speculative.method not in NO_DRAFT_LAYERS:
        yield from _weight_sources(draft, getattr(speculative, "draft_load_config", None) or config.load_config)


def _weight_sources(model: Any, load: Any) -> Iterator[ModelFiles]:
    def files(find_path: Callable[..., Path], source: Any) -> list[Path]:
        path = find_path(source, load)
        return weight_files(path, _resolved_format(path, _load_format(load)))

    yield ModelFiles(getattr(model, "model_weights", "") or model.model, functools.partial(files, _weights_path, model))
    for name in _towers(model):
        yield ModelFiles(name, functools.partial(files, _tower_path, name))


def _files_beside_weights(model: Any, load: Any) -> list[Path]:
    folder = model_folder(model, load)
    has_processor = getattr(model, "multimodal_config", None) is not None and is_folder(folder)
    return [*foreign_code(model, folder), *(processor_files(folder) if has_processor else ())]


def _load_format(load: Any) -> str:
    load_format: str = getattr(load, "load_format", "auto")
    if load_format not in _FROM_FILES:
        raise FileNotFoundError(f"load_format is {load_format}: the weights do not come from the model's files")
    if "pattern" in (getattr(load, "model_loader_extra_config", None) or ()):
        raise FileNotFoundError("a pattern in --model-loader-extra-config selects the weight files")
    return load_format


def _weights_path(model: Any, load: Any) -> Path:
    source = getattr(model, "model_weights", "")
    if not source:
        return model_folder(model, load)

    if _load_format(load) not in _FROM_MODEL_WEIGHTS or not Path(source).exists():
        raise FileNotFoundError(f"the weights come from {source}, whose files are unknown")
    return Path(source)


def _towers(model: Any) -> list[str]:
    fields = model.hf_config.to_dict()
    return [*filter(None, map(fields.get, _ULTRAVOX_TOWERS))] if fields.get("model_type") == "ultravox" else []


def _tower_path(name: str, load: Any) -> Path:
    return local_model_path(name, cache=getattr(load, "download_dir", None))


def _resolved_format(path: Path, load_format: str) -> str:
    """By default vLLM prefers Mistral's format, if a folder has both that and Hugging Face's."""
    if load_format == "auto" and matching(path, MISTRAL_FILES):
        return "mistral"
    return load_format
