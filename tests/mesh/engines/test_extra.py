"""If an engine's package is not installed, the import error names the pip extra that installs it."""

from __future__ import annotations

import importlib
import sys
from typing import Any

import pytest

from kvmesh.engines.extra import needs


class Absent:
    """An import finder that hides one package, even if it is installed."""

    def __init__(self, package: str) -> None:
        self._package = package

    def find_spec(self, name: str, *_: Any) -> None:
        if name == self._package:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


@pytest.mark.parametrize(
    ("package", "module", "name"),
    [
        ("transformers", "kvmesh.engines.transformers", "MeshModel"),
        ("vllm", "kvmesh.engines.vllm.connector", "MeshConnector"),
        ("sglang", "kvmesh.engines.sglang.storage", "MeshStorage"),
    ],
)
def test_a_missing_engine_names_the_extra_to_install(
    package: str, module: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for loaded in [*sys.modules]:
        if f"{loaded}.".startswith((f"{package}.", f"{module}.")):
            monkeypatch.delitem(sys.modules, loaded)
    monkeypatch.setattr(sys, "meta_path", [Absent(package), *sys.meta_path])
    with pytest.raises(ModuleNotFoundError, match=rf'pip install "kvmesh\[{package}\] @ git\+<') as caught:
        getattr(importlib.import_module(f"kvmesh.engines.{package}"), name)
    assert caught.value.name == package


def test_other_import_errors_are_raised_unchanged() -> None:
    with pytest.raises(ModuleNotFoundError, match="No module named 'nobody'"), needs("vllm"):
        importlib.import_module("nobody")
