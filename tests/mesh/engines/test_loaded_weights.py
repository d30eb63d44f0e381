"""An engine's revision follows the files that its loader reads. If these are unknown, it has no revision to share."""

from types import SimpleNamespace as Fields

import pytest

from kvmesh.engines.sglang.identity import model_of
from kvmesh.engines.vllm.identity import model_revision
from tests.mesh.engines.sglang.support import save_model, server_args
from tests.mesh.engines.vllm.configs import config_of


@pytest.fixture
def base(tmp_path):
    return save_model(tmp_path / "base")


def written(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return path


def vllm(folder, load_format="auto", weights="", **changes):
    changes |= {"load_config__load_format": load_format, "model_config__model_weights": str(weights)}
    return model_revision(config_of(folder, **changes))


def sglang(folder, load_format="auto", weights="", **changes):
    return model_of(server_args(weights or folder, load_format=load_format, **changes)).revision


def test_gguf_fine_tunes_with_the_base_models_tokenizer_differ_and_copies_do_not(base, tmp_path):
    law = written(tmp_path / "law.gguf", "law")
    medicine = written(tmp_path / "medicine.gguf", "medicine")
    copy = written(tmp_path / "copy/model.gguf", "law")

    for folder in (base, tmp_path):  # with --tokenizer, and without
        assert len({vllm(base), vllm(folder, "gguf", law), vllm(folder, "gguf", medicine)}) == 3
        assert vllm(folder, "gguf", law) == vllm(folder, "gguf", copy)


@pytest.mark.parametrize("engine", [vllm, sglang])
@pytest.mark.parametrize("part", ["tune-00002-of-00002.gguf", "mmproj-f16.gguf"])
def test_every_part_of_a_gguf_model_counts(base, tmp_path, engine, part):
    first = written(tmp_path / "tune-00001-of-00002.gguf", "metadata")
    written(tmp_path / part, "law")
    before = engine(base, "gguf", first)

    written(tmp_path / "other-00002-of-00002.gguf", "another model")
    assert engine(base, "gguf", first) == before

    written(tmp_path / part, "medicine")
    assert engine(base, "gguf", first) != before


LOADED_FILES = {
    "pt": "model.pt",
    "npcache": "pytorch_model.bin",
    "mistral": "consolidated.safetensors",
    "sharded_state": "model-rank-0-part-0.safetensors",
}


@pytest.mark.parametrize(
    ("engine", "load_format"), [(vllm, "auto"), *((engine, name) for engine in (vllm, sglang) for name in LOADED_FILES)]
)
def test_file_that_the_load_format_prefers_counts_beside_an_indexed_checkpoint(base, engine, load_format):
    written(base / "model.safetensors.index.json", '{"weight_map": {"a": "model.safetensors"}}')
    loaded = written(base / LOADED_FILES.get(load_format, "consolidated.safetensors"), "law")
    before = engine(base, load_format)

    written(loaded, "medicine")

    assert engine(base, load_format) != before


@pytest.mark.parametrize(
    "revision",
    [
        lambda base: vllm(base, "gguf", "someone/tune-GGUF:Q4_K_M"),
        lambda base: vllm(base, "gguf"),
        lambda base: vllm(base, "runai_streamer", "s3://bucket/tune"),
        lambda base: vllm(base, "auto", base),
        lambda base: vllm(base, "sharded_state", load_config__model_loader_extra_config={"pattern": "tune-{rank}"}),
        lambda base: sglang(base, "sharded_state", model_loader_extra_config='{"pattern": "tune-{rank}"}'),
        lambda base: sglang(base, "ipc_cache"),
        lambda base: sglang(base, "a later release's"),
        lambda base: sglang(
            base,
            speculative_algorithm="EAGLE",
            speculative_draft_model_path=str(base),
            speculative_draft_load_format="dummy",
        ),
    ],
)
def test_weights_from_an_unknown_place_are_not_taken_for_the_base_models(base, revision):
    with pytest.raises(FileNotFoundError):
        revision(base)


def test_draft_models_weights_are_read_where_its_own_loader_reads_them(base, tmp_path):
    def revision(text, load_format="gguf"):
        draft = config_of(base, model_config__model_weights=str(written(tmp_path / f"{text}.gguf", text)))
        config = config_of(base)
        config.speculative_config = Fields(
            method="eagle", draft_model_config=draft.model_config, draft_load_config=Fields(load_format=load_format)
        )
        return model_revision(config)

    assert revision("law") != revision("medicine")
    with pytest.raises(FileNotFoundError, match="load_format is dummy"):
        revision("law", "dummy")


@pytest.mark.parametrize("engine", [vllm, sglang])
def test_weights_in_a_subfolder_that_a_model_loads_count_and_others_do_not(base, engine):
    encoder = written(base / "whisper-large-v3/model.safetensors", "an encoder")
    before = engine(base)
    written(base / "checkpoint-100/model.safetensors", "an earlier checkpoint")
    assert engine(base) == before

    written(encoder, "a fine-tuned encoder")

    assert engine(base) != before


def test_weights_of_ultravoxs_language_model_count(base, tmp_path):
    tower = save_model(tmp_path / "tower")
    config = Fields(to_dict=lambda: {"model_type": "ultravox", "text_model_id": str(tower)})
    before = vllm(base, model_config__hf_config=config)

    written(tower / "model.safetensors", "a fine-tune")

    assert vllm(base, model_config__hf_config=config) != before
