"""Conventions familiar from other tools: Kubernetes size units, ``-h``, a model's config.json, JSON-only logs."""

import json
import re
from pathlib import Path

import pytest

from kvmesh.cli.inputs.model_config import model_by_config
from kvmesh.config.settings import parse_size
from tests.support.cluster import Cluster

LLAMA_8B = {"num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 8, "hidden_size": 4096}
DEEPSEEK_V3 = {"num_hidden_layers": 61, "num_attention_heads": 128, "kv_lora_rank": 512, "qk_rope_head_dim": 64}


def test_sizes_accept_kubernetes_units():
    assert [parse_size(text) for text in ("64Gi", "64G", "512Mi", "2k")] == [64 << 30, 64 * 10**9, 512 << 20, 2000]


@pytest.mark.parametrize("command", [(), ("agent",), ("bench", "wire")])
def test_short_help_flag_equals_long_one(cli, command):
    short, long = cli(*command, "-h"), cli(*command, "--help")
    assert (short.code, short.out) == (0, long.out)


@pytest.mark.parametrize(
    ("config", "dtype", "expected"),
    [
        (LLAMA_8B, "auto", 128 << 10),
        (LLAMA_8B, "fp8", 64 << 10),
        (LLAMA_8B | {"quantization_config": {"quant_method": "fp8"}}, "auto", 128 << 10),
        (LLAMA_8B | {"quantization_config": {"kv_cache_scheme": {"num_bits": 8}}}, "auto", 64 << 10),
        ({"text_config": LLAMA_8B | {"head_dim": 256}}, "auto", 256 << 10),
        (LLAMA_8B | {"layer_types": [*["linear_attention"] * 3, "full_attention"] * 8}, "auto", 43_691),
        (DEEPSEEK_V3, "auto", 70_272),
        (DEEPSEEK_V3 | {"index_head_dim": 128}, "fp8", 61 * (656 + 132)),
    ],
)
def test_kv_size_is_read_from_model_config(tmp_path, config, dtype, expected):
    (tmp_path / "config.json").write_text(json.dumps(config), encoding="utf-8-sig")
    assert model_by_config(tmp_path, dtype).token_bytes == expected


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"num_hidden_layers": "many"}', '{"num_hidden_layers": 2}'])
def test_invalid_model_config_is_refused(cli, tmp_path, text):
    (tmp_path / "config.json").write_text(text)
    (tmp_path / "trace").write_text('{"prompt": "a"}')
    ran = cli("replay", tmp_path / "trace", "--model", tmp_path / "config.json")
    assert (ran.code, "--model" in ran.err, "--kv-bytes-per-token" in ran.err) == (2, True, True)


def test_replay_derives_kv_size_from_model_config_json(cli, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(DEEPSEEK_V3))
    rows = [{"timestamp": n * 1000, "input_length": 1024, "output_length": 1, "hash_ids": [1, 2]} for n in range(3)]
    (tmp_path / "trace").write_text("\n".join(map(json.dumps, rows)))
    ran = cli("replay", tmp_path / "trace", "--model", tmp_path, "--kv-cache-dtype=fp8", "--prefill=9000", "--json")
    assert json.loads(ran.out)["capacity_bytes"] == 8000 * 512 * 61 * 576


@pytest.mark.long  # starts a process
def test_startup_failure_is_logged_as_json(tmp_path):
    with Cluster(tmp_path) as cluster:
        ran = cluster.command("agent", "--log-format", "json", "--memory", "9000Ti", "--socket", str(tmp_path / "s"))
    (line,) = map(json.loads, ran.stderr.splitlines())
    assert (ran.returncode, line["level"], "--memory" in line["message"]) == (2, "critical", True)


def test_documented_vllm_commands_enable_prompt_tokens_details():
    root = Path(__file__).parents[3]
    for path in (root / "README.md", *root.glob("docs/*.md"), *root.glob("examples/*.sh")):
        for command in re.findall(r"(?<!run -- )vllm serve .*--kv-.*", path.read_text().replace("\\\n", "")):
            assert "--enable-prompt-tokens-details" in command, path
    for name in ("compose.yaml", "engine-pod.yaml", "helm/templates/NOTES.txt"):
        assert "--enable-prompt-tokens-details" in (root / "deploy" / name).read_text()


def test_older_modelopt_checkpoint_declares_its_fp8_cache_in_a_file_of_its_own(tmp_path):
    llama = {"model_type": "llama", "num_hidden_layers": 80, "num_key_value_heads": 8, "head_dim": 128}
    (tmp_path / "config.json").write_text(json.dumps(llama))
    (tmp_path / "hf_quant_config.json").write_text('{"quantization": {"kv_cache_quant_algo": "FP8"}}')

    assert [model_by_config(tmp_path, dtype).token_bytes for dtype in ("auto", "bfloat16")] == [163_840, 327_680]


@pytest.mark.parametrize(
    ("peer", "address"),
    [("node2", "node2:7951"), ("node2:1", "node2:1"), ("::1", "[::1]:7951"), ("[::1]", "[::1]:7951")],
)
def test_peer_of_doctor_has_the_default_gossip_port(cli, monkeypatch, peer, address):
    probed = []
    monkeypatch.setattr("kvmesh.cli.machine._probe", lambda peer, *_: probed.append(peer) or [])
    cli("doctor", "--peer", peer)
    assert probed == [address]
