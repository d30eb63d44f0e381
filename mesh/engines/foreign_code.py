"""Names code that computes keys and values and is not the engine's own, by the content of its files.

A model may bring Python files along (``--trust-remote-code``), and packages add models and attention backends to an
engine. Such code can change while weights and configuration stay equal.
"""

from __future__ import annotations

import hashlib
import importlib.util
import json
import sys
from collections.abc import Iterable
from pathlib import Path

from kvmesh.engines.weights import local_model_path


def code_fingerprint(files: Iterable[Path]) -> str:
    """16 hex digits for the content of Python files, wherever they lie; "" if there are none. Raises `OSError`."""
    contents = sorted({hashlib.blake2b(file.read_bytes()).digest() for file in files})
    return hashlib.blake2b(b"".join(contents), digest_size=8, person=b"kvmesh-code").hexdigest() if contents else ""


def model_code(folder: Path, code_revision: str | None = None) -> set[Path]:
    """The Python files that a model's configuration names, with those that they import.

    Files that are not on this machine are left out: the engine has not loaded them. Raises `OSError`.
    """
    # Both engines need transformers, and load such files with it.
    from transformers.dynamic_module_utils import get_relative_import_files

    found: set[Path] = set()
    configs = [folder / "config.json", *folder.glob("*processor_config.json")] if folder.is_dir() else []
    for config in filter(Path.exists, configs):
        for names in json.loads(config.read_bytes()).get("auto_map", {}).values():
            for name in [names] if isinstance(names, str) else filter(None, names):
                repository, _, module = name.rpartition("--")  # the code may be in another repository
                place = local_model_path(repository, code_revision) if repository else folder
                file = place / f"{module.split('.')[0]}.py"
                if file.exists():
                    found |= {file, *map(Path, get_relative_import_files(file))}
    return found


def package_code(module: str, known: str) -> set[Path]:
    """All Python files of the package that has this module. None if that is the package `known`: its release counts."""
    package = module.partition(".")[0]
    spec = importlib.util.find_spec(package) if package != known else None
    if spec is None:
        return set()
    folders = spec.submodule_search_locations
    return {file for folder in folders for file in Path(folder).rglob("*.py")} if folders else {Path(str(spec.origin))}


def class_code(cls: type, known: str) -> set[Path]:
    """`package_code` of a class, or of its nearest base in another package than `known`.

    vLLM derives backends at run time, as for chunked attention. Such a class names `abc` as its module.
    """
    packages = (base.__module__.partition(".")[0] for base in cls.__mro__)
    foreign = (package for package in packages if package != known and package not in sys.stdlib_module_names)
    return package_code(next(foreign, known), known)
