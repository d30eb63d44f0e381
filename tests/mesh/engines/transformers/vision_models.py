"""Tiny random vision-language models."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForImageTextToText

from tests.mesh.engines.support import SMALL

IMAGE = 60
"""The id of the image placeholder token, whose embedding is replaced by the vision encoder's output."""
TEXT = SMALL | {"max_position_embeddings": 512}
VISION = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2, "patch_size": 8, "image_size": 32}
KINDS: dict[str, dict[str, Any]] = {
    "idefics3": {
        "text_config": {"model_type": "llama", **TEXT},
        "vision_config": VISION | {"num_hidden_layers": 2},
        "scale_factor": 2,
    },
    "qwen3_vl": {
        "text_config": TEXT | {"rope_parameters": {"rope_type": "default", "mrope_section": [4, 2, 2]}},
        "vision_config": {
            "hidden_size": 32, "intermediate_size": 64, "num_heads": 2, "depth": 2, "patch_size": 8,
            "out_hidden_size": 32, "deepstack_visual_indexes": [0, 1], "num_position_embeddings": 16,
            "temporal_patch_size": 1,
        },
        "vision_start_token_id": 61,
    },
}  # fmt: skip


@cache
def model_of(kind: str) -> Any:
    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, image_token_id=IMAGE, pad_token_id=0, **KINDS[kind])
    auto: Any = AutoModelForImageTextToText
    return auto.from_config(config).eval()
