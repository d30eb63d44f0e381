"""How an engine locates a model's files and fingerprints its weights."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import constants
from huggingface_hub._tree_cache import TreeCacheEntry, write_tree_cache
from safetensors.torch import save_file

from kvmesh.engines.weights import adapter_fingerprint, local_model_path, weights_fingerprint

COMMIT = "0123456789abcdef0123456789abcdef01234567"


def hub_folder(cache: Path, name: str, listed: tuple[str, ...]) -> Path:
    """Create a partly downloaded repository in the Hugging Face cache: it has three of the `listed` files."""
    repository = cache / f"models--{name.replace('/', '--')}"
    folder = repository / "snapshots" / COMMIT
    folder.mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(COMMIT)
    save_file({"weight": torch.ones(4)}, folder / "model.safetensors")
    for config in ("config.json", "adapter_config.json"):
        (folder / config).write_text("{}")
    write_tree_cache(str(repository), COMMIT, {path: TreeCacheEntry(size=1, blob_id="0" * 40) for path in listed})
    return folder


@pytest.mark.parametrize("left_out", [(), ("original/consolidated.00.pth", "figures/plot.png")])
@pytest.mark.parametrize("revision", [None, "main", COMMIT])
def test_partially_downloaded_hub_model_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left_out: tuple[str, ...], revision: str | None
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    listed = ("config.json", "adapter_config.json", "model.safetensors", *left_out)
    folder = hub_folder(tmp_path, "someone/model", listed)
    assert local_model_path("someone/model", revision) == folder
    assert local_model_path("someone/model", revision, str(tmp_path)) == folder
    assert weights_fingerprint(local_model_path("someone/model")) == weights_fingerprint(folder)
    assert adapter_fingerprint(local_model_path("someone/model")) == adapter_fingerprint(folder)


@pytest.mark.parametrize("variable", ["VLLM_USE_MODELSCOPE", "SGLANG_USE_MODELSCOPE"])
def test_model_is_found_in_modelscope_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    def snapshot_download(name: str, *, revision: str | None, cache_dir: str | None, local_files_only: bool) -> str:
        assert (revision, cache_dir, local_files_only) == ("main", None, True)
        return str(tmp_path / name)

    module = "modelscope.hub.snapshot_download"
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(snapshot_download=snapshot_download))
    for parent in ("modelscope", "modelscope.hub"):
        monkeypatch.setitem(sys.modules, parent, SimpleNamespace(__path__=[]))
    monkeypatch.setenv(variable, "True")
    assert local_model_path("someone/model", "main") == tmp_path / "someone/model"


@pytest.mark.parametrize("name", ["someone/other", "no name at all"])
def test_missing_model_raises_file_not_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(FileNotFoundError, match=f"the files of {name} were not found"):
        local_model_path(name)


def test_fingerprint_covers_only_files_in_safetensors_index(tmp_path: Path) -> None:
    folder, whole = tmp_path / "folder", tmp_path / "whole"
    for path in (folder, whole):
        path.mkdir()
        for name in "ab":
            save_file({name: torch.ones(4)}, path / f"{name}.safetensors")
        weight_map = {"a": "a.safetensors", "b": "b.safetensors"}
        (path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    save_file({"a": torch.ones(4), "b": torch.ones(4)}, whole / "consolidated.safetensors")
    assert weights_fingerprint(folder) == weights_fingerprint(whole)
    (folder / "b.safetensors").unlink()
    with pytest.raises(FileNotFoundError):
        weights_fingerprint(folder)
    (whole / "model.safetensors.index.json").write_text("[]")
    with pytest.raises(FileNotFoundError, match="is not an index"):
        weights_fingerprint(whole)


def test_consolidated_safetensors_is_used_only_without_other_weights(tmp_path: Path) -> None:
    save_file({"a": torch.ones(4)}, tmp_path / "model.safetensors")
    alone = weights_fingerprint(tmp_path)
    save_file({"a": torch.ones(5)}, tmp_path / "consolidated.safetensors")
    assert weights_fingerprint(tmp_path) == alone
    (tmp_path / "model.safetensors").unlink()
    assert weights_fingerprint(tmp_path) not in ("", alone)
