"""Which models the transformers engine supports, which it rejects and why, and how models are fingerprinted."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import transformers

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.transformers.geometry import inspect_model
from kvmesh.engines.transformers.identity import default_name, fingerprint
from kvmesh.engines.transformers.model import MeshModel
from tests.mesh.engines.support import CHUNK, MeshStandIn, build, llama, llama_config, make_llama

pytestmark = pytest.mark.model


def test_llama_is_supported_with_its_cache_geometry() -> None:
    geometry = inspect_model(llama())
    assert (geometry.layers, geometry.kv_heads, geometry.head_dim) == (2, 2, 16)
    assert (geometry.dtype, geometry.device.type) == (torch.float32, "cpu")


@pytest.mark.parametrize("kind", ["qwen2", "qwen3", "olmo2", "granite"])
def test_models_with_plain_caches_are_supported(kind: str) -> None:
    assert inspect_model(build(kind)).layers == 2


@pytest.mark.parametrize(
    ("kind", "changes", "reason"),
    [
        ("llama", {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}}, "'dynamic'"),
        ("mamba", {"state_size": 4, "expand": 1, "conv_kernel": 2}, "cache"),
        ("minimax", {"num_local_experts": 2, "num_experts_per_tok": 1}, "does not accept a plain DynamicCache"),
    ],
)
def test_models_with_unsupported_caches_are_refused(kind: str, changes: dict[str, Any], reason: str) -> None:
    with pytest.raises(UnsupportedModelError, match=reason):
        inspect_model(build(kind, **changes))


def test_model_with_cross_layer_kv_sharing_is_rejected() -> None:
    model = make_llama()
    model.config.num_kv_shared_layers = 1
    with pytest.raises(UnsupportedModelError, match="cannot share its KV cache"):
        inspect_model(model)


def test_an_encoder_decoder_is_refused() -> None:
    config = transformers.T5Config(d_model=16, d_kv=8, d_ff=16, num_layers=1, num_heads=2, vocab_size=32)
    with pytest.raises(UnsupportedModelError, match="encoder"):
        inspect_model(transformers.T5ForConditionalGeneration(config))


def test_weights_on_the_meta_device_are_refused() -> None:
    with torch.device("meta"):
        model = transformers.LlamaForCausalLM(llama_config())  # type: ignore[no-untyped-call]
    with pytest.raises(UnsupportedModelError, match="meta device"):
        inspect_model(model)


def test_model_that_defaults_to_quantized_kv_cache_is_rejected() -> None:
    model = make_llama()
    model.generation_config.cache_implementation = "quantized"
    with pytest.raises(UnsupportedModelError, match="'quantized'"):
        inspect_model(model)


def test_non_causal_attention_is_refused() -> None:
    model = make_llama()
    model.config.is_causal = False
    with pytest.raises(UnsupportedModelError, match="not causal"):
        inspect_model(model)


def test_model_with_unmerged_peft_adapter_is_rejected() -> None:
    model = make_llama()
    model._hf_peft_config_loaded = True
    with pytest.raises(UnsupportedModelError, match="merge it first"):
        inspect_model(model)


def test_keys_and_values_of_different_size_are_refused() -> None:
    mla = build(
        "deepseek_v3",
        q_lora_rank=8,
        kv_lora_rank=12,
        qk_rope_head_dim=8,
        qk_nope_head_dim=8,
        v_head_dim=8,
        n_routed_experts=2,
        num_experts_per_tok=1,
        n_group=1,
        topk_group=1,
        first_k_dense_replace=2,
        num_key_value_heads=2,
        head_dim=8,
    )
    with pytest.raises(UnsupportedModelError, match="differ in shape"):
        inspect_model(mla)


# --- identity --------------------------------------------------------------------------------------------------------
def test_model_fingerprint_is_independent_of_load_path() -> None:
    first, second = make_llama(seed=1), make_llama(seed=1)
    second.config._name_or_path = "/somewhere/else"
    assert fingerprint(first) == fingerprint(second)
    assert default_name(first) == default_name(second) == "llama-0M"


def test_one_changed_weight_changes_the_fingerprint() -> None:
    model = make_llama()
    before = fingerprint(model)
    with torch.no_grad():
        model.model.layers[1].mlp.up_proj.weight[3, 5] += 1e-3
    assert fingerprint(model) != before


@pytest.mark.parametrize("changes", [{"rms_norm_eps": 1e-5}, {"rope_theta": 5e5}, {"hidden_act": "gelu"}])
def test_a_setting_that_changes_the_cache_changes_the_fingerprint(changes: dict[str, Any]) -> None:
    assert fingerprint(make_llama(**changes)) != fingerprint(make_llama())


def test_the_dtype_changes_the_fingerprint() -> None:
    assert fingerprint(make_llama(dtype=torch.bfloat16)) != fingerprint(make_llama())


def test_the_tenant_and_the_given_names_are_in_the_namespace() -> None:
    mesh: Any = MeshStandIn()
    engine = MeshModel(llama(), mesh, name="m", revision="r", tenant="t", chunk_tokens=CHUNK)
    space = engine.space
    assert (space.model, space.tenant, space.layout, space.dtype) == ("m", "t", "torch", "float32")
    assert space.revision.startswith("r-")
