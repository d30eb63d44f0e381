"""Fingerprints code from outside the engine that computes the KV cache, by the content of its files.

A model may ship its own Python files (``--trust-remote-code``), and packages add models and attention backends to an
engine. Such code can change while weights and configuration stay equal.
"""

from __future__ import annotations

import hashlib
import importlib.util
import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from kvmesh.base.file_status import exists, is_folder, matching, matching_below
from kvmesh.engines.weights import local_model_path


def code_fingerprint(files: Iterable[Path]) -> str:
    """A 16-digit hex hash of the contents of `files`, ignoring their paths; "" for no files. Raises `OSError`."""
    contents = sorted({hashlib.blake2b(file.read_bytes()).digest() for file in files})
    if not contents:
        return ""
    return hashlib.blake2b(b"".join(contents), digest_size=8, person=b"kvmesh-code").hexdigest()


def model_code(folder: Path, code_revision: str | None = None) -> set[Path]:
    """The Python files that a model's configuration names, with those that they import.

    Files that are not on this machine are left out: the engine has not loaded them. Raises `OSError`.
    """
    # Both engines need transformers, and load such files with it.
    from transformers.dynamic_module_utils import get_relative_import_files

    if not is_folder(folder):
        return set()

    files: set[Path] = set()
    configs = [folder / "config.json", *matching(folder, "*processor_config.json")]
    for config in filter(exists, configs):
        for class_name in _auto_classes(config):
            repository, _, module = class_name.rpartition("--")  # the code may be in another repository
            code_folder = local_model_path(repository, code_revision) if repository else folder
            file = code_folder / f"{module.split('.')[0]}.py"
            if exists(file):
                files |= {file, *map(Path, get_relative_import_files(file))}
    return files


def _auto_classes(config: Path) -> Iterator[str]:
    """The class names in the ``auto_map`` of a configuration file."""
    for names in json.loads(config.read_bytes()).get("auto_map", {}).values():
        if isinstance(names, str):
            yield names
        else:
            yield from filter(None, names)


def package_code(module: str, known: str) -> set[Path]:
    """All Python files of the top-level package that contains `module`.

    Empty if that package is `known` (the engine itself), because its version already identifies its code.
    """
    package = module.partition(".")[0]
    if package == known:
        return set()

    spec = importlib.util.find_spec(package)
    if spec is None:
        return set()

    folders = spec.submodule_search_locations
    if not folders:
        return {Path(str(spec.origin))}
    return {file for folder in folders for file in matching_below(Path(folder), "*.py")}


def class_code(cls: type, known: str) -> set[Path]:
    """The Python files of the first package in the MRO of `cls` that is neither `known` nor in the standard library.

    vLLM derives backends at run time, as for chunked attention. Such a class names `abc` as its module.
    """
    packages = (base.__module__.partition(".")[0] for base in cls.__mro__)
    foreign = (package for package in packages if package != known and package not in sys.stdlib_module_names)
    return package_code(next(foreign, known), known)
