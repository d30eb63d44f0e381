"""Files that change between their load and their hashing name nothing."""

import json

import pytest

from kvmesh.engines.loaded_files import FilesChangedError
from kvmesh.engines.sglang import model_files
from tests.mesh.engines.sglang.support import save_model, server_args

BESIDE_A_REVISION = ["model/config.json", "lora/model.safetensors", "lora/adapter_config.json", "scales.json"]
NAMED_BY_A_REVISION = ["model/model.safetensors", "model/code.py", "draft/model.safetensors"]


@pytest.fixture
def args(tmp_path, monkeypatch):
    monkeypatch.setattr(model_files, "_before_load", None)
    model = save_model(tmp_path / "model", auto_map={"AutoModel": "code.Model"})
    (model / "code.py").write_text("")
    (tmp_path / "scales.json").write_text(json.dumps({}))
    return server_args(
        model,
        trust_remote_code=True,
        lora_paths=[f"sql={save_model(tmp_path / 'lora')}"],
        speculative_algorithm="EAGLE",
        speculative_draft_model_path=str(save_model(tmp_path / "draft")),
        quantization_param_path=str(tmp_path / "scales.json"),
    )


@pytest.mark.slow  # it imports transformers
@pytest.mark.parametrize("has_revision", [False, True])
@pytest.mark.parametrize("name", BESIDE_A_REVISION + NAMED_BY_A_REVISION)
def test_changed_file_is_refused_unless_a_revision_stands_for_it(args, tmp_path, name, has_revision):
    model_files.record(args)
    file = tmp_path / name
    file.chmod(0o640)
    model_files.check(args, has_revision=has_revision, is_attached_late=False)

    file.write_bytes(file.read_bytes() + b"\n")
    if has_revision and name in NAMED_BY_A_REVISION:
        model_files.check(args, has_revision=True, is_attached_late=False)
    else:
        with pytest.raises(FilesChangedError, match=name):
            model_files.check(args, has_revision=has_revision, is_attached_late=False)


def test_without_the_plugin_files_that_are_newer_than_the_process_are_refused(args):
    with pytest.raises(FilesChangedError):
        model_files.check(args, has_revision=False, is_attached_late=False)


def test_without_the_plugin_a_backend_that_is_attached_late_needs_a_revision(tmp_path):
    args = server_args(tmp_path / "elsewhere")
    model_files.check(args, has_revision=True, is_attached_late=True)
    with pytest.raises(OSError, match="attached at run time"):
        model_files.check(args, has_revision=False, is_attached_late=True)
