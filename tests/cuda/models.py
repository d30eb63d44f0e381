"""The configurations of hollow models (`software_gpu.hollow`): real heads and windows, but few layers and experts."""

import json

COMMON = {
    "num_hidden_layers": 4,
    "vocab_size": 1024,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
    "dtype": "bfloat16",
    "max_position_embeddings": 16384,
}
FEW_EXPERTS = {"n_routed_experts": 16, "moe_intermediate_size": 128}
DEEPSEEK_V3 = FEW_EXPERTS | {"n_group": 1, "topk_group": 1, "intermediate_size": 256}
KIMI_LINEAR = {
    "kv_lora_rank": 512,
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
    "mla_use_nope": True,
    "linear_attn_config": {
        "kda_layers": [1, 2, 3],
        "full_attn_layers": [4],
        "head_dim": 128,
        "num_heads": 32,
        "short_conv_kernel_size": 4,
    },
}
QWEN4 = {
    "num_experts": 16,
    "output_gate_type": "silu",
    "indexer_n_heads": 4,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 128,
    "indexer_budget": 2048,
    "indexer_compress_ratio": 4,
    "partial_rotary_factor": 0.25,
}
QWEN3_5_27B = {"intermediate_size": 256, "linear_num_value_heads": 48, "mamba_ssm_dtype": "float32"}
GEMMA3_27B = {"num_attention_heads": 32, "num_key_value_heads": 16, "head_dim": 128, "sliding_window": 1024}
MODELS = {
    "llama": ("LlamaForCausalLM", {"num_key_value_heads": 8, "intermediate_size": 256}),
    "deepseek_v3": ("DeepseekV3ForCausalLM", DEEPSEEK_V3),
    "deepseek_v32": ("DeepseekV32ForCausalLM", DEEPSEEK_V3),
    "glm_moe_dsa": ("GlmMoeDsaForCausalLM", DEEPSEEK_V3),
    "deepseek_v4": ("DeepseekV4ForCausalLM", FEW_EXPERTS | {"expert_dtype": "fp8"}),
    "qwen3_5_text": ("Qwen3_5ForCausalLM", QWEN3_5_27B),
    "kimi_linear": ("KimiLinearForCausalLM", KIMI_LINEAR),
    "gpt_oss": ("GptOssForCausalLM", {"num_local_experts": 4}),
    "gemma3_text": ("Gemma3ForCausalLM", GEMMA3_27B | {"layer_types": ["sliding_attention", "full_attention"] * 2}),
    "gemma4_text": ("Gemma4ForCausalLM", {"num_hidden_layers": 6, "vocab_size_per_layer_input": 1024}),
    "qwen4_exp_text": ("Qwen4ExpForCausalLM", QWEN4),
}
"""By model type: the class, and what differs from the defaults of its configuration."""


def save_config(model_type, folder):
    architecture, fields = MODELS[model_type]
    config = {"model_type": model_type, "architectures": [architecture]} | COMMON | fields

    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    return folder
