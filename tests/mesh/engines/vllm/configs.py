"""Stubs of vLLM's configuration and cache specs, with the fields that the connector reads."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any

import torch

from kvmesh.engines.vllm.messages import WorkerCacheSpec


class FullAttentionSpec(Fields):
    """A stub of vLLM's spec of full attention. It has vLLM's class name, by which the connector identifies specs."""


class SlidingWindowSpec(Fields):
    """A stub of vLLM's spec of sliding-window attention."""


class MambaSpec(Fields):
    """A stub of vLLM's spec of recurrent layers."""


class RSWASpec(Fields):
    """A stub of a vLLM spec that the connector does not support."""


class Layer:
    __module__ = "vllm"

    def get_attn_backend(self):
        return Layer

    @staticmethod
    def get_name():
        return "ANY"


VERSION = "0.35.0"
CACHE = WorkerCacheSpec(0, (0, 1), (0, 1), 2, 4, 8, 1024, 16, "float32", "vllm test")


def config_of(folder: Path, **changes: Any) -> Any:
    """A stub of `VllmConfig`. `changes` overrides fields by section and name: ``parallel_config__rank=1``."""
    text = Fields(model_type="llama", num_hidden_layers=2, hidden_size=64)
    config = Fields(
        scheduler_config=Fields(
            max_num_seqs=256,
            max_num_batched_tokens=2048,
            long_prefill_token_threshold=512,
            long_prefill_token_threshold_adaptive=False,
        ),
        model_config=Fields(
            model=str(folder),
            revision=None,
            code_revision=None,
            trust_remote_code=False,
            using_transformers_backend=lambda: False,
            architecture="LlamaForCausalLM",
            registry=Fields(models={"LlamaForCausalLM": Fields(module_name="vllm.model_executor.models.llama")}),
            dtype=torch.float32,
            quantization=None,
            is_prefix_caching_supported=True,
            hf_text_config=text,
            hf_config=Fields(to_dict=lambda: {"rope_theta": 10_000.0, "_name_or_path": str(folder)}),
        ),
        load_config=Fields(load_format="auto", download_dir=None),
        parallel_config=Fields(
            rank=0, tensor_parallel_size=1, pipeline_parallel_size=1, data_parallel_size=1, world_size=1
        ),
        cache_config=Fields(cache_dtype="auto", enable_prefix_caching=True, kv_cache_layout="LBNHC"),
        speculative_config=None,
    )
    for name, value in changes.items():
        section, field = name.split("__")
        setattr(getattr(config, section), field, value)
    return config


def cache_config_of(*specs: Any, **more: Any) -> Any:
    return Fields(kv_cache_groups=[Fields(kv_cache_spec=spec) for spec in specs], **more)


def attention(**changes: Any) -> Any:
    fields = {"block_size": 16, "dtype": torch.float32, "head_size": 8, "num_kv_heads": 4, "page_size_bytes": 4096}
    return FullAttentionSpec(**(fields | changes))


def window(tokens: int, **changes: Any) -> Any:
    fields = attention(sliding_window=tokens, extra_retained_tokens=0, **changes)
    return SlidingWindowSpec(**vars(fields))


def state(**changes: Any) -> Any:
    fields = {"block_size": 48, "mamba_cache_mode": "align", "num_speculative_blocks": 0}
    return MambaSpec(**(fields | changes))
