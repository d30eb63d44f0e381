"""The bytes per token that ``kvmesh replay`` assumes, against the table of real sizes in the manual."""

import json
import re
from pathlib import Path

import pytest

MANUAL = (Path(__file__).parents[4] / "docs/vllm-models.md").read_text()
TABLE = MANUAL.partition("kB a token stored")[2].partition("\n\n")[0]
STORED_KB = dict(re.findall(r"^\| ([^|]+) \|[^|]*\| ([\d.]+) \|", TABLE, re.MULTILINE))


def config(model_type, layers, kv_heads, head_dim, **fields):
    shape = {"num_hidden_layers": layers, "num_key_value_heads": kv_heads, "head_dim": head_dim}
    return {"model_type": model_type, **shape, **fields}


MLA = {"kv_lora_rank": 512, "qk_rope_head_dim": 64}
CONFIGS = {
    "Llama 3.1 8B": config("llama", 32, 8, 128),
    "Llama 3.3 70B": config("llama", 80, 8, 128),
    "DeepSeek V3.2 (fp8)": config("deepseek_v32", 61, 128, None, index_head_dim=128, **MLA),
    "DeepSeek V4 Pro (fp8)": config(
        "deepseek_v4", 61, 1, 512, index_head_dim=128, compress_ratios=[128, *[128, 4] * 30, 0]
    ),
    "Gemma 3 27B": {"model_type": "gemma3", "text_config": config("gemma3_text", 62, 16, 128)},
    "gpt-oss 120B": config("gpt_oss", 36, 8, 64, layer_types=["sliding_attention", "full_attention"] * 18),
    "Qwen3.5 27B": {"text_config": config("qwen3_5_text", 64, 4, 256, full_attention_interval=4)},
    "Kimi Linear 48B": config("kimi_linear", 27, 32, 72, linear_attn_config={"full_attn_layers": [*range(7)]}, **MLA),
}


@pytest.fixture
def size_of(cli, tmp_path):
    def run(model, *flags):
        trace = tmp_path / "trace"
        trace.write_text('{"timestamp": 0, "input_length": 512, "output_length": 1, "hash_ids": [1]}')
        if isinstance(model, dict):
            (tmp_path / "config.json").write_text(json.dumps(model))
            model = tmp_path
        ran = cli("replay", trace, "--model", model, "--capacity-chunks=1", "--prefill=9000", "--json", *flags)
        return json.loads(ran.out)["capacity_bytes"] / 512, ran.err

    return run


@pytest.mark.parametrize("model", STORED_KB | CONFIGS)
def test_size_by_name_and_by_config_is_within_a_tenth_of_the_manuals(size_of, model):
    expected = (pytest.approx(1000 * float(STORED_KB[model]), rel=0.1), "")
    dtype = "fp8" if "fp8" in model else "auto"

    assert size_of(model) == expected
    assert size_of(CONFIGS[model], "--kv-cache-dtype", dtype) == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"hybrid_override_pattern": "ME*" * 3, "time_step_limit": [0.0, float("inf")]},
        {"layers_block_type": ["mamba", "moe", "attention"] * 3, "num_hidden_layers": None},
    ],
)
def test_size_of_an_unknown_architecture_is_called_a_guess(size_of, fields):
    size_bytes, note = size_of(config("nemotron_h", 9, 2, 128) | fields)
    assert size_bytes == 4096
    assert re.search("is a guess.*nemotron_h.*--kv-bytes-per-token", note)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"attention_chunk_size": 8192, "no_rope_layers": []}, 65_536),
        ({"no_rope_layers": [1, 0] * 24}, 131_072),
        ({"layer_types": [*["chunked_attention"] * 3, "full_attention"] * 12}, 65_536),
        ({"attention_chunk_size": None}, 196_608),
    ],
)
def test_llama_4_stores_its_full_attention_layers_and_checkpoints(size_of, fields, expected):
    text_config = config("llama4_text", 48, 8, 128, **fields)
    assert size_of({"model_type": "llama4", "text_config": text_config}) == (expected, "")
    assert size_of("meta-llama/Llama-4-Scout-17B-16E-Instruct") == (65_536, "")


@pytest.mark.parametrize(
    ("model_type", "fields", "full_layers"),
    [
        ("gemma2", {}, 12),
        ("cohere2", {}, 6),
        ("gemma3_text", {"sliding_window_pattern": 8}, 3),
        ("exaone4", {"sliding_window_pattern": "LLLG"}, 6),
        ("jamba", {"attn_layer_period": 8}, 3),
        ("zamba2", {"layers_block_type": ["mamba", "mamba", "hybrid"] * 8}, 8),
    ],
)
def test_other_patterns_of_layers_are_recognized(size_of, model_type, fields, full_layers):
    size_bytes, _ = size_of(config(model_type, 24, 3, 128, **fields))
    assert size_bytes == full_layers * 2048
