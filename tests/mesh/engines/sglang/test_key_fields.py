"""Engines that differ in the value of one field of SGLang's keys never get the same keys."""

from types import SimpleNamespace

import pytest
import torch

from kvmesh.engines.sglang import identity
from tests.mesh.engines.sglang.support import save_model, server_args, storage_config
from tests.support.key_fields import assert_all_differ, each_value, files_named_alike

ARGUMENTS = {
    "dtype": ("float16", "float32"),
    "quantization": ("fp8", "awq"),
    "kv_cache_dtype": ("fp8_e4m3", "fp8_e5m2"),
    "rl_quant_profile": ("one", "two"),
    "json_model_override_args": ('{"rope_theta": 1}', '{"rope_theta": 2}'),
    "modelopt_quant": ("int4_awq", "nvfp4"),
    "enable_precise_embedding_interpolation": (True,),
    "model_impl": ("transformers", "mindspore"),
    "enable_dsa_fused_indexer": (False, True),
}
V4_ARGUMENTS = {
    "dsv4_attn_backend": ("flashmla", "trtllm"),
    "enable_deepseek_v4_fp4_indexer": (False, True),
    "enable_encoder_swa_bounded_replay": (False, True),
    "enable_decoder_swa_bounded_replay": (False, True),
}
RANKS = [
    {f"{kind}_rank": rank, f"{kind}_size": size}
    for kind in ("tp", "pp", "attn_cp")
    for rank, size in ((0, 2), (1, 2), (0, 4), (1, 4))
]
POOL_FIELDS = {
    "layout": ("layer_first", "page_head"),
    "dtype": (torch.float16, torch.uint8),
    "layer_num": (4, 5),
    "head_num": (1, 4),
    "head_dim": (16, 32),
    "start_layer": (1, 2),
    "end_layer": (6, 9),
    "temporal_dtype": (torch.float32, torch.bfloat16),
    "device_pool": (SimpleNamespace(dtype=torch.float8_e4m3fn), SimpleNamespace(dtype=torch.float8_e5m2)),
}
PAGE_FIELDS = {
    "kind": ("MLATokenToKVPoolHost", "MambaPoolHost"),
    "page_tokens": (1, 64),
    "page_bytes": (512, 1024),
}


def key_of(model, *, version="0.5.23", name="kv", tenant="", key_tokens=0, ranks=(), pool=(), pages=()):
    pool_fields = {"layout": "page_first", "dtype": torch.bfloat16, "layer_num": 3, "head_num": 2, "head_dim": 8}
    page_fields = {"kind": "MHATokenToKVPoolHost", "page_tokens": 4, "page_bytes": 768}
    host_pages = SimpleNamespace(pool=SimpleNamespace(**pool_fields | dict(pool)), **page_fields | dict(pages))

    config = storage_config({}, **dict(ranks))
    return identity.space_of(config, version, host_pages, name, model, tenant=tenant, key_tokens=key_tokens).digest


@pytest.fixture
def folder(tmp_path):
    return save_model(tmp_path / "model")


def other_models(tmp_path):
    return [str(save_model(tmp_path / f"weights {number}", weights=bytes([number]))) for number in range(2)]


@pytest.mark.parametrize("revision", [None, "v1"], ids=["hashed weights", "named weights"])
def test_each_value_of_each_server_argument_gives_other_keys(tmp_path, folder, revision):
    others = other_models(tmp_path)
    configured = [str(save_model(tmp_path / f"rope {theta}", rope_theta=theta)) for theta in (1, 2)]
    from_files = {
        "model_path": configured + others * (revision is None),
        "quantization_param_path": files_named_alike(tmp_path, "scales.json"),
        "lora_paths": [[f"{name}={path}"] for name in ("sql", "chat") for path in others],
    }
    cases = [{}, *each_value(ARGUMENTS | from_files)]

    models = ((case, identity.model_of(server_args(folder, **case), revision=revision)) for case in cases)
    assert_all_differ((case, key_of(model)) for case, model in models)


def test_each_name_and_revision_gives_other_keys(folder):
    cases = [{}, *each_value({"name": ("one", "two"), "revision": ("v1", "v2")})]
    assert_all_differ((case, key_of(identity.model_of(server_args(folder), **case))) for case in cases)


def test_each_draft_model_gives_other_keys_for_its_layers(tmp_path, folder):
    drafts = [
        {"speculative_algorithm": algorithm, "speculative_draft_model_path": path}
        for algorithm in ("EAGLE", "EAGLE3")
        for path in (None, *other_models(tmp_path))
    ]
    models = ((case, identity.model_of(server_args(folder, **case))) for case in [{}, *drafts])
    assert_all_differ((case, key_of(model, name="draft")) for case, model in models)


def test_draft_inside_the_model_keeps_its_released_name(folder):
    """Chunks on disk are found by it."""
    assert identity.model_of(server_args(folder, speculative_algorithm="EAGLE")).draft == "EAGLE its own"


def test_each_value_of_each_layout_field_gives_other_keys(folder):
    model = identity.model_of(server_args(folder))
    cases = each_value(
        {
            "version": ("0.5.24", "0.6.23", "1.5.23"),
            "name": ("indexer", "mamba"),
            "tenant": ("acme", "other"),
            "key_tokens": (16, 32),
            "ranks": RANKS,
            "pool": each_value(POOL_FIELDS),
            "pages": each_value(PAGE_FIELDS),
        }
    )
    assert_all_differ((case, key_of(model, **case)) for case in [{}, *cases])


def test_each_format_of_deepseek_v4_gives_other_keys(folder):
    def key(arguments=(), **ranks):
        model = identity.model_of(server_args(folder, **dict(arguments)))
        return key_of(model, ranks=ranks, pages={"kind": "DeepSeekV4PagedHostPool"})

    cases = [{}, *each_value({"arguments": each_value(V4_ARGUMENTS), "model_name": ("m_dtype_fp8", "m_dtype_fp4")})]
    assert_all_differ((case, key(**case)) for case in cases)
