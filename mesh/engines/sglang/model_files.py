"""Checks that the files which name an SGLang engine's weights are those that it has loaded.

An adapter in ``--lora-paths`` counts only with its first load. When SGLang reads it again, after an eviction or an
unload, it gives it a random id, which is part of its pages' names (``sglang/srt/managers/tokenizer_control_mixin.py``).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from kvmesh.engines.loaded_files import FilesBeforeLoad, ModelFiles, check_since_process_start
from kvmesh.engines.sglang import identity
from kvmesh.engines.weights import adapter_files, local_model_path, weight_files


@dataclass(frozen=True, slots=True)
class _BeforeLoad:
    settings: FilesBeforeLoad
    weights: FilesBeforeLoad


_before_load: _BeforeLoad | None = None


def record(args: Any) -> None:
    """Record the versions of the files that this process is about to load. `args`: SGLang's `ServerArgs`."""
    global _before_load  # a process has one scheduler
    _before_load = _BeforeLoad(FilesBeforeLoad(_settings(args)), FilesBeforeLoad(_weights(args)))


def check(args: Any, *, has_revision: bool, is_attached_late: bool) -> None:
    """Call this after `identity.model_of`. Raises `OSError` if it may have read other files than the engine has loaded.

    `is_attached_late`: the engine has run before kvmesh could watch its weights.
    """
    if _before_load is not None:
        _before_load.settings.check()
        if not has_revision:
            _before_load.weights.check()
        return

    # SGLANG_PLUGINS has excluded our plugin.
    check_since_process_start(_settings(args))
    if has_revision:
        return
    if is_attached_late:
        raise OSError("the backend was attached at run time, and without kvmesh's plugin no earlier update was seen")
    check_since_process_start(_weights(args))


def _settings(args: Any) -> Iterator[ModelFiles]:
    """The files that count also beside a revision."""
    yield ModelFiles(args.model_path, partial(_config_files, args))
    if scales := args.quantization_param_path:
        yield ModelFiles(scales, lambda: [Path(scales)])
    for path in identity.adapter_paths(args.lora_paths).values():
        yield ModelFiles(path, partial(_adapter_files, path))


def _weights(args: Any) -> Iterator[ModelFiles]:
    """The files that a revision stands for."""
    yield ModelFiles(args.model_path, partial(identity.foreign_code, args))
    for source in filter(None, (identity.target_source(args), identity.draft_source(args))):
        yield ModelFiles(source.name, partial(_weight_files, source))


def _config_files(args: Any) -> list[Path]:
    try:
        config = identity.target_source(args).path() / identity.CONFIG_FILE
    except OSError:
        return []  # with a revision, the files need not be on this machine
    return [config] if config.is_file() else []


def _adapter_files(name: str) -> list[Path]:
    return adapter_files(local_model_path(name))


def _weight_files(source: identity.WeightSource) -> list[Path]:
    return weight_files(source.path(), source.load_format)
