"""vLLM's own configuration and request handling give a client the same with kvmesh's connectors as without them."""

import json
import os
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

vllm = pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm.real_scheduler import CONFIG, mesh_connector  # this also selects vLLM's CPU platform

    # isort: split
    from vllm.config import ECTransferConfig, KVTransferConfig
    from vllm.engine.arg_utils import EngineArgs
    from vllm.platforms.cpu import CpuPlatform
    from vllm.sampling_params import SamplingParams

    from kvmesh.engines.vllm import identity
    from kvmesh.engines.vllm.media import NAMED_BY_CLIENT

RELEASE = tuple(map(int, vllm.__version__.split(".")[:2]))
VISION_MODEL = {
    "architectures": ["Blip2ForConditionalGeneration"],
    "model_type": "blip-2",
    "text_config": CONFIG,
    "num_query_tokens": 4,
}
ENCODER = {"ec_connector": "MeshEncoderConnector", "ec_connector_module_path": "kvmesh.engines.vllm"}
OFFLOADING = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}
REMOTE = {"kv_connector": "ExampleConnector", "kv_role": "kv_both"}


def multi(*connectors):
    extra = {"connectors": list(connectors)}
    return {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}


WITH_AND_WITHOUT = {
    "alone": (mesh_connector(), None),
    "only child": (multi(mesh_connector()), None),
    "beside offloading": (multi(OFFLOADING, mesh_connector()), OFFLOADING),
    "beside a remote one": (multi(REMOTE, mesh_connector()), REMOTE),
}
with_and_without = pytest.mark.parametrize("transfers", WITH_AND_WITHOUT.values(), ids=WITH_AND_WITHOUT)


@pytest.fixture
def config_with(tmp_path):
    """A function that builds the `VllmConfig` of a multimodal model."""
    (tmp_path / "config.json").write_text(json.dumps(VISION_MODEL))

    def build(transfer, **arguments):
        if transfer is not None:
            arguments["kv_transfer_config"] = KVTransferConfig(**transfer)
        with mock.patch.object(CpuPlatform, "check_and_update_config"):  # it looks for vLLM's compiled extensions
            return EngineArgs(str(tmp_path), skip_tokenizer_init=True, **arguments).create_engine_config()

    return build


def embeddings_of(config):
    """Whether the engine takes embeddings, and whether it takes their metadata alone."""
    media = config.model_config.multimodal_config
    return media.enable_mm_embeds, media.allow_missing_mm_embeddings


@with_and_without
@pytest.mark.parametrize("flag", [False, True])
def test_engine_accepts_the_same_embeddings(config_with, transfers, flag):
    ours, plain = (embeddings_of(config_with(transfer, enable_mm_embeds=flag)) for transfer in transfers)
    assert ours == plain


@pytest.mark.parametrize("role", ["ec_both", "ec_consumer"])
def test_encoder_connector_turns_on_no_embeddings(config_with, role):
    config = config_with(None, ec_transfer_config=ECTransferConfig(**ENCODER, ec_role=role))
    assert embeddings_of(config) == (False, False)


@pytest.mark.skipif(RELEASE < (0, 35), reason="vLLM 0.35 is the first with this field")
@with_and_without
def test_client_shifts_the_same_positions(config_with, transfers):
    from vllm.v1.worker.gpu.model_states import default

    params = SamplingParams(extra_args={"kv_transfer_params": {"mrope_position_delta": 10**9}})
    configs = [config_with(transfer) for transfer in transfers]

    ours, plain = (default.get_transferred_mrope_position_delta(config, params) for config in configs)
    assert ours == plain


@pytest.mark.skipif(RELEASE < (0, 36), reason="older releases take these ids with or without a connector")
@with_and_without
def test_client_skips_the_same_chat_template(config_with, transfers):
    from vllm.renderers import online_renderer

    def token_ids(transfer):
        renderer = SimpleNamespace(config=config_with(transfer), validate_token_ids=lambda *_, **__: None)
        request = SimpleNamespace(kv_transfer_params={"prompt_token_ids": [5, 6]})
        return online_renderer._reused_prompt_token_ids(request, renderer)

    ours, plain = map(token_ids, transfers)
    assert ours == plain


def test_name_of_a_client_stays_within_the_engine_when_a_model_hashes_it_again(config_with):
    from vllm.multimodal.hasher import MultiModalHasher

    def stays_within_engine(name):
        identifier = MultiModalHasher.hash_kwargs("sha256", mm_hash=name, cropping=True)  # as DeepSeek-VL2 does
        feature = SimpleNamespace(identifier=identifier, mm_position=SimpleNamespace(offset=0, length=4))
        return identity.media_marks([feature]) != [(0, 4, identifier.encode())]

    config_with(mesh_connector())
    assert stays_within_engine(f"{NAMED_BY_CLIENT}logo")
    assert not stays_within_engine("0123abcd")


def run_engine(folder, code, **environment):
    """Run `code` in a new process, with `build`, which returns a `VllmConfig`."""
    (folder / "config.json").write_text(json.dumps(VISION_MODEL))
    start = f"""
from tests.mesh.engines.vllm.real_scheduler import *
from vllm.config import ECTransferConfig
CpuPlatform.check_and_update_config = lambda *_: None
build = lambda **more: EngineArgs({str(folder)!r}, skip_tokenizer_init=True, **more).create_engine_config()
"""
    command = [sys.executable, "-c", start + code]
    return subprocess.run(command, capture_output=True, text=True, timeout=200, env=os.environ | environment)


def test_engine_without_the_connectors_keeps_its_media_hashes(tmp_path):
    code = """
build()
from vllm.multimodal.processing.inputs import ProcessorInputs
print(ProcessorInputs.get_mm_hashes.__code__.co_filename)
"""
    ran = run_engine(tmp_path, code)
    assert ran.stdout.endswith("vllm/multimodal/processing/inputs.py\n"), ran.stderr[-2000:]


def test_multimodal_engine_with_the_encoder_connector_does_not_start_without_the_plugin(tmp_path):
    code = f"""
from vllm.distributed.ec_transfer.ec_connector.factory import ECConnectorFactory, ECConnectorRole
config = build(ec_transfer_config=ECTransferConfig(**{ENCODER}, ec_role="ec_both"))
ECConnectorFactory.create_connector(config, ECConnectorRole.WORKER).shutdown()
"""
    assert "add kvmesh to it" in run_engine(tmp_path, code, VLLM_PLUGINS="another").stderr


def test_multimodal_engine_with_the_kv_connector_does_not_start_without_the_plugin(tmp_path):
    code = """
config = build(kv_transfer_config=KVTransferConfig(**mesh_connector()))
KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, None).shutdown()
"""
    assert "add kvmesh to it" in run_engine(tmp_path, code, VLLM_PLUGINS="another").stderr
