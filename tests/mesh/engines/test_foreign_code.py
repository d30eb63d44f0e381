"""Third-party model code (a model's remote code, and plugin packages that add models) is fingerprinted by content."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvmesh.engines.foreign_code import class_code, code_fingerprint, model_code, package_code
from kvmesh.engines.sglang import identity as sglang
from kvmesh.engines.vllm import identity as vllm
from tests.mesh.engines.sglang.support import save_model, server_args
from tests.mesh.engines.vllm.configs import config_of


def sglang_revision(folder: Path, *, trusted: bool = True, named: str | None = None) -> str:
    return sglang.model_of(server_args(folder, trust_remote_code=trusted), revision=named).revision


def vllm_revision(folder: Path, *, trusted: bool = True, named: str | None = None) -> str:
    return vllm.model_revision(config_of(folder, model_config__trust_remote_code=trusted), named)


engines = pytest.mark.parametrize("revision", [vllm_revision, sglang_revision])


def save_with_code(folder: Path, layers: str = "scale = 1", **config: Any) -> Path:
    auto_map = {"AutoModelForCausalLM": "modeling_own.Own", "AutoTokenizer": ["tokens_own.Own", None]}
    save_model(folder, auto_map=auto_map, **config)
    (folder / "modeling_own.py").write_text("from .layers_own import scale\n")
    (folder / "layers_own.py").write_text(layers)
    (folder / "convert_weights.py").write_text(f"# {folder}: a tool that no engine loads")
    return folder


@engines
def test_remote_code_is_fingerprinted_by_content(revision: Callable[..., str], tmp_path: Path) -> None:
    original, same = save_with_code(tmp_path / "one"), save_with_code(tmp_path / "same")
    other = save_with_code(tmp_path / "other", "scale = 2")
    assert revision(original) == revision(same) != revision(other)
    assert revision(original, trusted=False) == revision(other, trusted=False)  # the engine never loads untrusted code
    assert revision(original, named="v1") == revision(other, named="v1")  # an explicit revision covers the code too


def test_remote_code_is_found_via_processor_config_or_other_repository(tmp_path: Path) -> None:
    code = save_with_code(tmp_path / "code")
    folder = save_model(tmp_path / "model", auto_map={"AutoModel": f"{code}--modeling_own.Own"})
    assert {file.name for file in model_code(folder)} == {"modeling_own.py", "layers_own.py"}
    (folder / "preprocessor_config.json").write_text(json.dumps({"auto_map": {"AutoImageProcessor": "pixels.Own"}}))
    (folder / "pixels.py").write_text("size = 1")
    assert {file.name for file in model_code(folder)} == {"modeling_own.py", "layers_own.py", "pixels.py"}
    assert not model_code(folder / "model.safetensors")


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "added_models" / "models"
    folder.mkdir(parents=True)
    monkeypatch.syspath_prepend(str(tmp_path))
    for file in (folder.parent / "__init__.py", folder / "__init__.py", folder / "own.py"):
        file.write_text("")
    return folder / "own.py"


def test_model_plugin_package_is_fingerprinted_by_content(
    package: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = save_model(tmp_path / "model")
    config = config_of(folder)
    before = vllm.model_revision(config), sglang_revision(folder)
    config.model_config.registry.models["LlamaForCausalLM"] = SimpleNamespace(module_name="added_models.models.own")
    monkeypatch.setenv("SGLANG_EXTERNAL_MODEL_PACKAGE", "added_models.models")
    added = vllm.model_revision(config), sglang_revision(folder)
    package.write_text("scale = 2")
    changed = vllm.model_revision(config), sglang_revision(folder)
    for revisions in zip(before, added, changed, strict=True):
        assert len(set(revisions)) == 3


def test_engine_package_is_not_fingerprinted(package: Path) -> None:
    assert not package_code("added_models.models.own", "added_models")
    assert not package_code("nobody_has_this", "vllm")
    assert code_fingerprint([]) == ""
    assert code_fingerprint(package_code("added_models", "vllm"))


@pytest.mark.parametrize("made_in", ["abc", "vllm.attention"])
def test_subclass_created_by_engine_is_fingerprinted_by_its_third_party_base(package: Path, made_in: str) -> None:
    def derived(module: str) -> type:
        return type("Chunked", (type("Backend", (), {"__module__": module}),), {"__module__": made_in})

    assert not class_code(derived("vllm.attention.cpu"), "vllm")
    assert package in class_code(derived("added_models.models.own"), "vllm")
