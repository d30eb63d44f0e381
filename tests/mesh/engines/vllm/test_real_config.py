"""Image hashes and model revisions, tested with vLLM's real configuration classes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm.real_scheduler import CONFIG  # this import also selects vLLM's CPU platform

    # isort: split
    from kvmesh.engines.vllm import client_inputs, identity


def test_image_hash_does_not_depend_on_the_model_path(tmp_path: Path) -> None:
    """vLLM's own hash of an image includes the model's path."""
    from PIL import Image
    from vllm.multimodal.parse import MultiModalDataParser
    from vllm.multimodal.processing.inputs import ProcessorInputs

    def name(folder: str, weights: bytes, color: int = 0) -> str:
        path = tmp_path / folder
        path.mkdir(exist_ok=True)
        (path / "model.safetensors").write_bytes(weights)
        items = MultiModalDataParser().parse_mm_data({"image": Image.new("L", (8, 8), color)})
        [found] = ProcessorInputs([1], items).get_mm_hashes(str(path), "sha256")["image"]
        return found

    client_inputs.restrict_requests()
    assert name("here", b"1") == name("there", b"1")
    assert len({name("here", b"1"), name("other", b"2"), name("here", b"1", 9)}) == 3


def test_process_that_hashes_images_imports_the_connector(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    inside = f"""
import vllm.platforms
from vllm.platforms.cpu import CpuPlatform
CpuPlatform.check_and_update_config = lambda *_: None  # it looks for what was compiled
vllm.platforms._current_platform = CpuPlatform()
from vllm.config import KVTransferConfig
from vllm.engine.arg_utils import EngineArgs
transfer = KVTransferConfig(
    kv_connector="MeshConnector", kv_connector_module_path="kvmesh.engines.vllm", kv_role="kv_both"
)
EngineArgs(
    model={str(tmp_path)!r}, skip_tokenizer_init=True, dtype="float32", kv_transfer_config=transfer
).create_engine_config()
from vllm.multimodal.processing.inputs import ProcessorInputs
print(ProcessorInputs.get_mm_hashes.__code__.co_filename)
"""
    ran = subprocess.run([sys.executable, "-c", inside], capture_output=True, text=True, timeout=100)
    assert ran.stdout.endswith("engines/vllm/internals.py\n"), ran.stderr[-2000:]


def test_transformers_backend_gets_a_different_model_revision_than_native_vllm(tmp_path: Path) -> None:
    from vllm.config import LoadConfig, ModelConfig

    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    models = (
        ModelConfig(str(tmp_path), skip_tokenizer_init=True, model_impl=impl)
        for impl in ("auto", "vllm", "transformers")
    )
    default, native, other = (
        identity.model_revision(SimpleNamespace(model_config=model, load_config=LoadConfig()), "r") for model in models
    )
    assert default == native != other
