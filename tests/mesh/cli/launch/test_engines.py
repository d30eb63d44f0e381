"""What `kvmesh run` makes of the commands of vLLM and SGLang."""

import json
import shlex

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.cli.launch.agent_memory import memory_for
from kvmesh.cli.launch.command_line import without_secrets
from kvmesh.cli.launch.engine_url import derive_url
from kvmesh.cli.launch.engines import engine_command

GIB = 1 << 30
OURS = {"kv_connector": "MeshConnector", "kv_connector_module_path": "kvmesh.engines.vllm", "kv_role": "kv_both"}
EXTRA = "kv_connector_extra_config"
SGLANG = "python3 -m sglang.launch_server --model-path m"


def completed(command, url=None):
    engine = engine_command(shlex.split(command))
    if url:
        engine.settings["engine_url"] = url
    return engine.words("0.0.0.0")


def value_of(words, flag):
    assert sum(word.replace("_", "-").startswith(flag) for word in words) == 1
    return words[words.index(flag) + 1]


def transfer_of(command, url=None):
    return json.loads(value_of(completed(command, url), "--kv-transfer-config"))


@pytest.mark.parametrize(
    "command",
    [
        "vllm serve m",
        "/opt/venv/bin/vllm serve m",
        "numactl --config 0 vllm serve m",
        "python -m vllm.entrypoints.openai.api_server --model m",
    ],
)
def test_vllm_gets_the_connector_and_its_flags(command):
    words = completed(command)
    assert words[: len(command.split())] == command.split()
    assert value_of(words, "--shutdown-timeout") == "300"
    assert "--enable-prompt-tokens-details" in words
    assert transfer_of(command) == OURS | {EXTRA: {}}


@pytest.mark.parametrize("command", ["python serve.py", "vllm bench serve", "bash -c 'vllm serve m'"])
def test_other_programs_are_no_engines(command):
    assert engine_command(shlex.split(command)) is None


@pytest.mark.parametrize(
    "flags",
    [
        """--kv-transfer-config '{"kv_role": "kv_consumer", "kv_connector_extra_config": {"deadline_s": 2}}'""",
        """--kv_transfer_config='{"kv_role": "kv_consumer", "kv_connector_extra_config": {"deadline_s": 2}}'""",
        "--kv-transfer-config.kv_role kv_consumer --kv-transfer-config.kv_connector_extra_config.deadline_s=2",
        "--config {file}",
    ],
)
def test_own_connector_settings_are_merged(flags, tmp_path):
    file = tmp_path / "vllm.yaml"
    file.write_text(f"kv_transfer_config:\r\n  kv_role: kv_consumer\r\n  {EXTRA}: {{deadline_s: 2}}", "utf-8-sig")

    transfer = transfer_of(f"vllm serve m {flags.replace('{file}', str(file))} --seed 1", "http://a:1")
    assert transfer == OURS | {"kv_role": "kv_consumer", EXTRA: {"deadline_s": 2, "engine_url": "http://a:1"}}


def test_own_flags_win():
    words = completed("vllm serve m --shutdown_timeout=5 --no-enable-prompt-tokens-details")
    assert words[3:-2] == ["--shutdown_timeout=5", "--no-enable-prompt-tokens-details"]


def test_another_connector_stays_beside_ours():
    nixl = {"kv_connector": "NixlConnector", "kv_role": "kv_producer", EXTRA: {"backends": ["UCX"]}}
    transfer = transfer_of(f"vllm serve m --kv-transfer-config '{json.dumps(nixl)}'")
    assert transfer["kv_connector"] == "MultiConnector"
    assert transfer[EXTRA] == {"connectors": [nixl, OURS | {EXTRA: {}}]}

    assert transfer_of(f"vllm serve m --kv-transfer-config '{json.dumps(transfer)}'") == transfer


def test_ranks_with_a_port_each_are_counted():
    transfer = transfer_of("vllm serve m -dp 16 -dpl 8 --data-parallel-multi-port-external-lb", "http://a:1")
    assert transfer[EXTRA]["engine_ports"] == 8


@pytest.mark.parametrize("form", ["{json}", "@{file}"])
def test_sglang_gets_the_backend_and_keeps_own_settings(form, tmp_path):
    own = '{"tenant": "acme", "prefetch_threshold": 8}'
    (tmp_path / "extra.json").write_text(own)
    value = form.format(json=own, file=tmp_path / "extra.json")

    words = completed(f"{SGLANG} --page-size 16 --hicache-storage-backend-extra-config '{value}'")
    settings = json.loads(value_of(words, "--hicache-storage-backend-extra-config"))
    assert settings.items() >= (json.loads(own) | {"module_path": "kvmesh.engines.sglang"}).items()
    assert (value_of(words, "--page-size"), value_of(words, "--host")) == ("16", "0.0.0.0")
    assert {"--enable-hierarchical-cache", "--enable-cache-report", "dynamic"} <= set(words)


@pytest.mark.parametrize(
    ("command", "sentence"),
    [
        ("vllm serve m --kv-offloading-size 8", "remove --kv-offloading-size"),
        ("vllm serve m --kv-transfer-config {", "is not a JSON object"),
        ("vllm serve m --kv-transfer-config []", "is not a JSON object"),
        ("vllm serve m --kv-transfer-config", "is not a JSON object"),
        ("vllm serve m --kv-transfer-config.kv_connector_extra_config 3", "has the wrong form"),
        ("vllm serve m --port http", "--port 'http' is not a number"),
        ("vllm serve m --config /nonexistent.yaml", "No such file"),
        (f"{SGLANG} --hicache-storage-backend mooncake", "one storage backend"),
    ],
)
def test_command_that_cannot_share_is_refused(command, sentence):
    with pytest.raises(SettingsError, match=sentence):
        engine_command(shlex.split(command))


@pytest.mark.parametrize(
    "command",
    [
        "vllm serve m --headless",
        "vllm serve m --uds /run/vllm.sock",
        f"{SGLANG} --node-rank 1",
        f"{SGLANG} --disaggregation-mode decode",
    ],
)
def test_process_without_an_api_for_routers_gets_no_url(command):
    assert not engine_command(shlex.split(command)).takes_requests


@pytest.mark.parametrize(
    ("command", "address", "named", "url"),
    [
        ("vllm serve m", "10.0.0.1", [], "http://10.0.0.1:8000"),
        ("vllm serve m --host :: --port=81", "fd00::1", [], "http://[fd00::1]:81"),
        ("vllm serve m --host 127.0.0.1", "10.0.0.1", [], "http://127.0.0.1:8000"),
        ("vllm serve m --host gpu1 --ssl-certfile c.pem", "10.0.0.1", [], "https://gpu1:8000"),
        ("vllm serve m --port 81", "10.0.0.1", ["http://gpu1:80", "http://gpu1:81"], "http://gpu1:81"),
        (SGLANG, "10.0.0.1", [], "http://10.0.0.1:30000"),
    ],
)
def test_url_follows_the_engines_flags(command, address, named, url):
    assert derive_url(engine_command(shlex.split(command)), address, named) == url


@pytest.mark.parametrize(("plugins", "added"), [(None, None), ("", "kvmesh"), ("a", "a,kvmesh"), ("kvmesh,a", None)])
def test_list_of_plugins_gets_ours(monkeypatch, plugins, added):
    monkeypatch.delenv("VLLM_PLUGINS", raising=False)
    if plugins is not None:
        monkeypatch.setenv("VLLM_PLUGINS", plugins)
    assert engine_command(["vllm", "serve"]).variables.get("VLLM_PLUGINS") == added


def test_printed_command_has_no_secret():
    command = "env HF_TOKEN=s1 vllm serve m --api-key s2 s3 --max-num-batched-tokens 8 --hf_token=s4 --seed 1"
    shown = " ".join(without_secrets(command.split()))
    assert shown == "env HF_TOKEN=*** vllm serve m --api-key *** *** --max-num-batched-tokens 8 --hf_token=*** --seed 1"


@pytest.mark.parametrize(
    ("gpu_gib", "available_gib", "memory_gib"),
    [(80, 512, 128), (640, 2048, 1024), (640, 1000, 500), (0, 64, 4), (0, 6, 3), (80, 1, 0.5)],
)
def test_memory_follows_the_manual_up_to_half_of_what_is_available(gpu_gib, available_gib, memory_gib):
    size_bytes, _ = memory_for(gpu_gib * GIB, available_gib * GIB)
    assert size_bytes == memory_gib * GIB
