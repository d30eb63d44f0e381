"""Compatibility with transformers is decided by feature detection; the error for an incompatible release names it."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from kvmesh.engines.transformers import compat

pytestmark = pytest.mark.model


def test_cache_parameter_name_is_detected_from_signature() -> None:
    def new(cache: Any = None) -> None: ...

    def old(past_key_values: Any = None) -> None: ...

    def neither(**_: Any) -> None: ...

    assert [compat.cache_argument(function) for function in (new, old, neither)] == ["cache", "past_key_values", None]


class Renamed:
    def prepare_inputs_for_generation(self, memory: Any = None) -> None: ...


class Copying(compat.DynamicLayer):  # type: ignore[misc]
    def update(self, keys: torch.Tensor, values: torch.Tensor, *_: Any, **__: Any) -> Any:
        self.keys, self.values = keys, values
        return keys, values


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("GenerationMixin", Renamed, "no cache argument that kvmesh recognizes"),
        ("DynamicCache", type("DynamicCache", (), {}), "cannot be built from a model config"),
        ("DynamicLayer", type("DynamicLayer", (), {}), "no attribute 'lazy_initialization'"),
        ("DynamicLayer", Copying, "in token order"),
    ],
)
def test_incompatible_transformers_error_names_version_and_cause(
    name: str, value: Any, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compat, name, value)
    monkeypatch.setattr(compat, "RELEASE", "5.99.0")
    with pytest.raises(
        ImportError, match=rf"transformers 5\.99\.0: .*{re.escape(reason)}.* Tested versions:"
    ) as caught:
        compat._generate_cache()
    assert caught.value.name == "transformers"


def test_missing_transformers_import_is_reported_as_incompatible(monkeypatch: pytest.MonkeyPatch) -> None:
    import transformers.cache_utils

    monkeypatch.delattr(transformers.cache_utils, "DynamicLayer")
    monkeypatch.delitem(sys.modules, compat.__name__)
    with pytest.raises(ImportError, match=r"cannot work with transformers .*'DynamicLayer'"):
        __import__(compat.__name__)


def test_declared_transformers_versions_match_tested_versions() -> None:
    root = Path(__file__).parents[4]
    oldest, newest = compat.TESTED.split(" to ")
    assert f"transformers=={newest}." in (root / "constraints.txt").read_text()
    assert f"TRANSFORMERS_OTHER := transformers=={oldest}." in (root / "setup.mk").read_text()
    assert f'"transformers>={oldest},' in (root / "pyproject.toml").read_text()
