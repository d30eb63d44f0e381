"""LoRA adapters for the tests' real model."""

import json
from pathlib import Path

import torch
from safetensors.torch import save_file


def make_adapter(folder: Path, seed: int = 3) -> Path:
    """A random adapter for the queries and values of SmolLM2-135M."""
    generator = torch.Generator().manual_seed(seed)
    weights = {}
    for layer in range(30):
        for name, size in (("q_proj", 576), ("v_proj", 192)):
            place = f"base_model.model.model.layers.{layer}.self_attn.{name}.lora_"
            weights[f"{place}A.weight"] = torch.randn(8, 576, generator=generator) * 0.2
            weights[f"{place}B.weight"] = torch.randn(size, 8, generator=generator) * 0.2
    save_file(weights, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 16, "target_modules": ["q_proj", "v_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    return folder
