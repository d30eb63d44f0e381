"""Engines that differ in the value of one field of vLLM's keys never get the same keys."""

from types import SimpleNamespace as Fields

import pytest
import torch

from kvmesh.engines.vllm import identity
from kvmesh.engines.vllm.kinds import kinds_of
from kvmesh.engines.vllm.sharding import space_of
from tests.mesh.engines.vllm.configs import VERSION, attention, cache_config_of, config_of, state, window
from tests.support.key_fields import assert_all_differ, each_value, files_named_alike


def model_folder(tmp_path, name, weights):
    folder = tmp_path / name
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(weights)
    return folder


def hf_config(**fields):
    return Fields(to_dict=lambda: fields)


def media(**fields):
    return Fields(**{"mm_processor_kwargs": None, "media_io_kwargs": {}} | fields)


@pytest.mark.parametrize("revision", [None, "v1"], ids=["hashed weights", "named weights"])
def test_each_value_of_each_setting_gives_another_revision(tmp_path, revision):
    folder = model_folder(tmp_path, "model", b"0")
    others = [str(model_folder(tmp_path, name, name.encode())) for name in ("one", "two")]
    scales = files_named_alike(tmp_path, "scales.json")

    media_fields = {
        "mm_processor_kwargs": ({"max_pixels": 1}, {"max_pixels": 2}),
        "media_io_kwargs": ({"video": {"num_frames": 1}}, {"video": {"num_frames": 2}}),
        "video_pruning_rate": (0.5, 0.7),
        "mm_encoder_attn_dtype": ("fp8", "float16"),
    }
    multimodal = [
        media(),
        *(media(**case) for case in each_value(media_fields)),
        *(media(video_pruning_rate=0.5, video_pruning_method=method) for method in ("evs", "vidcom2")),
        *(media(mm_encoder_attn_dtype="fp8", mm_encoder_fp8_scale_path=path) for path in scales),
    ]
    drafts = [
        Fields(method=method, draft_model_config=Fields(model=path, revision=None, hf_config=hf_config(theta=theta)))
        for method in ("eagle", "eagle3")
        for theta in (1, 2)
        for path in others[: 1 if revision else 2]
    ]

    fields = {
        "model_config__model": [] if revision else others,
        "model_config__dtype": (torch.float16, torch.bfloat16),
        "model_config__quantization": ("fp8", "awq"),
        "model_config__hf_config": (hf_config(rope_theta=1), hf_config(rope_theta=2)),
        "model_config__quantization_config": ({"linear": "fp8"}, {"linear": "mxfp8"}),
        "model_config__model_class_overrides": ({"Llama": "a:A"}, {"Llama": "b:B"}),
        "model_config__multimodal_config": multimodal,
        "cache_config__kv_cache_dtype_skip_layers": (["0"], ["2"]),
        "attention_config": [
            Fields(**case) for case in each_value({"use_non_causal": (True,), "indexer_kv_dtype": ("fp8", "mxfp4")})
        ],
        "lora_config": [
            Fields(**case)
            for case in each_value({"target_modules": (["o"], ["q"]), "enable_tower_connector_lora": (True,)})
        ],
        "speculative_config": drafts,
    }
    on_transformers = [
        {"model_config__using_transformers_backend": lambda: True, "model_config__architecture": name}
        for name in ("TransformersForCausalLM", "TransformersMoEForCausalLM")
    ]

    def revision_of(case):
        config = config_of(folder, **{name: value for name, value in case.items() if "__" in name})
        vars(config).update({name: value for name, value in case.items() if "__" not in name})
        return identity.model_revision(config, revision)

    assert_all_differ((case, revision_of(case)) for case in [{}, *each_value(fields), *on_transformers])


def test_each_value_of_each_layout_field_gives_other_keys(tmp_path):
    def key_of(spec=None, version=VERSION, backend="ANY", pages=(), settings=()):
        config = config_of(tmp_path, **dict(settings))
        [kind] = kinds_of(cache_config_of(spec or attention(dcp_sharded=True)))
        cache = Fields(**{"device": torch.device("cpu"), "layers": 2, "heads": 4, "head_bytes": 512} | dict(pages))
        return space_of(identity.worker_cache_spec(config, kind, cache, version, backend, number=0), "m", "r", "", 768)

    ranks = [
        {"parallel_config__rank": rank, f"parallel_config__{kind}_parallel_size": size}
        for kind in ("tensor", "pipeline")
        for rank, size in ((0, 2), (1, 2), (0, 4), (1, 4))
    ]
    contexts = [
        {
            "parallel_config__tensor_parallel_size": 4,
            "parallel_config__decode_context_parallel_size": size,
            "parallel_config__cp_kv_cache_interleave_size": interleave,
        }
        for size in (2, 4)
        for interleave in (1, 16)
    ]
    attention_fields = {"block_size": (32, 64), "dtype": (torch.float16, torch.bfloat16), "head_size": (16, 32)}
    states = [
        state(shapes=[shape], dtypes=[dtype]) for shape in ((2, 4), (4, 2)) for dtype in (torch.float32, torch.float16)
    ]

    fields = {
        "spec": [*(attention(**case) for case in each_value(attention_fields)), window(512), window(1024), *states],
        "version": ("0.36.0", "1.35.0"),
        "backend": ("FLASH_ATTN", "TRITON_ATTN"),
        "pages": each_value({"layers": (3, 4), "heads": (1, 2), "head_bytes": (256, 1024)}),
        "settings": [*ranks, *contexts, *each_value({"cache_config__cache_dtype": ("fp8_e4m3", "fp8_e5m2")})],
    }
    assert_all_differ((case, key_of(**case).digest) for case in [{}, *each_value(fields)])
