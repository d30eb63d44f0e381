"""vLLM's own parser reads the commands that ``kvmesh run`` completes."""

import json
from types import SimpleNamespace

import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm import real_scheduler  # noqa: F401 - selects vLLM's CPU platform

    # isort: split
    from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector
    from vllm.entrypoints.launchers.cli_args import make_arg_parser
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    from kvmesh.cli.launch.engines import engine_command


def parsed(*flags):
    engine = engine_command(["vllm", "serve", *flags])
    engine.settings["engine_url"] = f"http://gpu1:{engine.port}"
    return make_arg_parser(FlexibleArgumentParser()).parse_args(engine.words("0.0.0.0")[2:])


def test_settings_of_a_file_and_of_dotted_flags_reach_the_connector(tmp_path):
    (tmp_path / "vllm.yaml").write_text("port: 8123\nshutdown-timeout: 5\nkv-transfer-config: {kv_role: kv_consumer}")
    file = ("--config", str(tmp_path / "vllm.yaml"))
    arguments = parsed("--model", "m", *file, "--kv_transfer_config.kv_connector_extra_config.tenant", "acme")

    transfer = arguments.kv_transfer_config
    assert (arguments.port, arguments.shutdown_timeout, arguments.enable_prompt_tokens_details) == (8123, 5, True)
    assert (transfer.kv_connector, transfer.kv_role) == ("MeshConnector", "kv_consumer")
    assert transfer.kv_connector_extra_config == {"tenant": "acme", "engine_url": "http://gpu1:8123"}


def test_another_connector_is_built_beside_ours():
    other = {"kv_connector": "ExampleConnector", "kv_role": "kv_both", "engine_id": "e1"}
    config = SimpleNamespace(kv_transfer_config=parsed("--kv-transfer-config", json.dumps(other)).kv_transfer_config)

    children = MultiConnector._get_connector_classes_and_configs(config)
    assert [kind.__name__ for kind, _ in children] == ["ExampleConnector", "MeshConnector"]
    assert {child.kv_transfer_config.engine_id for _, child in children} == {"e1"}
