"""The speed of ``kvmesh replay``'s engines follows the model and the GPUs, or is asked for."""

import json

import pytest

from kvmesh.tools.replay.models.known_models import KNOWN_MODELS, LLAMA_70B
from kvmesh.tools.replay.models.weights import weights_of

ROW = {"timestamp": 0, "input_length": 8192, "output_length": 8, "hash_ids": [*range(16)]}
ROUTER_ROW = ROW | {"kvmesh_trace": 1, "model": "chat", "chunk_tokens": 512, "kv_bytes_per_token": 4096}
QWEN3_30B_A3B = {
    "model_type": "qwen3_moe", "num_hidden_layers": 48, "hidden_size": 2048, "num_attention_heads": 32,
    "num_key_value_heads": 4, "head_dim": 128, "intermediate_size": 6144, "moe_intermediate_size": 768,
    "num_experts": 128, "num_experts_per_tok": 8,
}  # fmt: skip
PUBLISHED_BILLIONS = {
    "Qwen3-32B": (32, 32),
    "Llama-3.1-405B": (405, 405),
    "Llama-4-Scout": (17, 109),
    "Llama-4-Maverick": (17, 400),
    "DeepSeek-V3.2": (37, 671),
    "DeepSeek-V4-Pro": (49, 1600),
    "gpt-oss-120B": (5.1, 117),
    "Kimi-Linear-48B": (3, 48),
}
"""The active and the total parameters. These include the embeddings."""


@pytest.fixture
def replay(cli, tmp_path):
    def run(*flags, row=ROW, config=None):
        (tmp_path / "trace").write_text(json.dumps(row))
        if config:
            (tmp_path / "config.json").write_text(json.dumps(config))
            flags = (*flags, "--model", tmp_path)
        ran = cli("replay", tmp_path / "trace", *flags)
        return json.loads(ran.out) if "--json" in flags else ran

    return run


def test_small_model_on_many_gpus_prefills_faster_and_in_less_gpu_time(replay):
    large, small = (
        replay("--json", "--model", model, "--gpus", gpus)["comparison"]["rows"][0]
        for model, gpus in (("Llama-3.1-70B", 2), ("Qwen3-8B", 8))
    )

    assert small["ttft_s"]["mean"] < large["ttft_s"]["mean"] / 3
    assert small["prefill_gpu_hours"] / large["prefill_gpu_hours"] == pytest.approx(0.11, abs=0.01)


def test_reference_model_has_the_measured_rates_and_says_what_is_assumed(replay):
    assert replay("--json", "--model=Llama-3.3-70B")["rates"] == {
        "prefill_tokens_per_s": 12_300,
        "prefill_halves_at_tokens": 52_224,
        "output_token_s": 0.03875,
        "estimated": ["--prefill", "--prefill-halves-at", "--output-token-ms"],
        "model": "Llama-3.3-70B",
        "active_parameters": 68_451_041_280,
    }

    text = " ".join(replay("--output-token-ms=20").out.split())
    assert "12,300 tokens/s, half of that at position 52,224, and takes 20 ms per output token" in text
    assert "Estimated for Llama-3.1-70B (68.5B active parameters) on 2 H100s: --prefill, --prefill-halves-at " in text


def test_experts_count_for_prefill_if_active_and_for_decoding_if_any_request_uses_them(replay):
    moe = replay("--json", "--gpus=1", config=QWEN3_30B_A3B)["rates"]
    dense = replay("--json", "--gpus=1", "--model=Qwen3-32B")["rates"]

    assert moe["prefill_tokens_per_s"] / dense["prefill_tokens_per_s"] == pytest.approx(11.5, abs=0.5)
    assert moe["output_token_s"] / dense["output_token_s"] == pytest.approx(0.78, abs=0.05)


def test_more_gpus_do_not_shorten_a_step_without_end(replay):
    assert replay("--json", "--model=Qwen3-8B", "--gpus=8")["rates"]["output_token_s"] > 0.005


def test_only_layers_with_full_attention_slow_a_long_prompt_down():
    hybrid = weights_of(LLAMA_70B | {"full_attention_interval": 4})
    assert hybrid.attention == weights_of(LLAMA_70B).attention / 4


@pytest.mark.parametrize("name", PUBLISHED_BILLIONS)
def test_parameters_are_near_the_published_ones(name):
    weights = weights_of(KNOWN_MODELS[name])
    active, total = PUBLISHED_BILLIONS[name]

    assert 0.8 * active < weights.active / 1e9 <= active
    assert weights.common + weights.routed == pytest.approx(total * 1e9, rel=0.05)


def test_model_of_a_routers_trace_gives_the_rates(replay):
    result = replay("--json", row=ROUTER_ROW | {"model": "Qwen/Qwen3-32B"})
    assert (result["rates"]["model"], result["kv_bytes_per_token"]) == ("Qwen3-32B", 4096)


@pytest.mark.parametrize(
    ("flags", "inputs"),
    [
        ([], {"row": ROUTER_ROW}),
        (["--model=chat"], {"row": ROUTER_ROW}),
        ([], {"row": {"model": "ours", "prompt": "Hi"}}),
        (["--kv-bytes-per-token=46kB"], {}),
        ([], {"config": QWEN3_30B_A3B | {"num_experts_per_tok": None}}),
        ([], {"config": LLAMA_70B | {"intermediate_size": [8192] * 80}}),
        ([], {"config": LLAMA_70B | {"hybrid_override_pattern": "M-M*" * 20}}),
    ],
)
def test_unknown_speed_is_asked_for(replay, flags, inputs):
    ran = replay(*flags, **inputs)
    assert (ran.code, ran.out, "set --prefill" in ran.err) == (2, "", True)

    rates = replay(*flags, "--prefill=24600", "--json", **inputs)["rates"]
    assert (rates["model"], rates["prefill_halves_at_tokens"], rates["output_token_s"]) == (None, None, 0.03875 / 2)


def test_flags_replace_the_estimates(replay):
    result = replay("--json", "--model=Qwen3-8B", "--prefill=4096", "--prefill-halves-at=0", "--output-token-ms=0")
    assert (result["ttft_s"]["mean"], result["rates"]["estimated"]) == (2, [])
