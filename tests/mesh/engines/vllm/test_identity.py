"""What a vLLM engine's namespaces depend on.

Two engines share chunks if and only if they compute the same KV cache."""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any

import pytest
import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm import identity, media
from kvmesh.engines.vllm.scheduler.adapters import LoadedAdapters
from kvmesh.engines.vllm.scheduler.spaces import CacheSpaces
from kvmesh.engines.weights import adapter_fingerprint, weight_files
from tests.mesh.engines.vllm.configs import (
    CACHE,
    config_of,
)
from tests.support.waiting import wait_until


@pytest.fixture
def weights(tmp_path: Path) -> Callable[[str, bytes], Path]:
    def make(name: str, content: bytes) -> Path:
        folder = tmp_path / name
        folder.mkdir()
        (folder / "model.safetensors").write_bytes(content)
        return folder

    return make


# --- the revision ----------------------------------------------------------------------------------------------------
def test_identical_weights_in_different_folders_have_the_same_revision(weights: Callable[[str, bytes], Path]) -> None:
    here, there = weights("here", b"123"), weights("there", b"123")
    assert identity.model_revision(config_of(here)) == identity.model_revision(config_of(there))


def test_weights_dtype_and_model_settings_change_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder = weights("one", b"123")
    rope = Fields(to_dict=lambda: {"rope_theta": 500_000.0})
    drafts = Fields(method="eagle3", model="draft")
    changed = [
        config_of(weights("two", b"124")),
        config_of(folder, model_config__dtype=torch.bfloat16),
        config_of(folder, model_config__quantization="fp8"),
        config_of(folder, model_config__hf_config=rope),
    ]
    long = Fields(to_dict=lambda: {"rope_parameters": {"rope_type": "longrope"}})
    changed += [
        config_of(folder, model_config__hf_config=long, model_config__max_model_len=size) for size in (4096, 8192)
    ]
    with_drafts = config_of(folder)
    with_drafts.speculative_config = drafts
    revisions = {identity.model_revision(config) for config in [config_of(folder), *changed, with_drafts]}
    assert len(revisions) == 8
    # N-gram speculation has no draft layers, so the KV cache is the same.
    with_drafts.speculative_config = Fields(method="ngram", model=None)
    assert identity.model_revision(with_drafts) in revisions


def test_per_layer_settings_change_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder, scales = weights("one", b"123"), [weights(name, b"") / "scales.json" for name in ("a", "b")]
    for number, file in enumerate(scales):
        file.write_text(f'{{"layer": {number}}}')
    plain = config_of(folder)
    plain.lora_config = Fields(target_modules=None, enable_tower_connector_lora=False)
    plain.attention_config = Fields(use_non_causal=False, indexer_kv_dtype="auto")
    changed = [config_of(folder, cache_config__kv_cache_dtype_skip_layers=[layer]) for layer in ("0", "2")]
    for fields in ({"target_modules": ["o_proj"]}, {"enable_tower_connector_lora": True}):
        changed.append(config_of(folder))
        changed[-1].lora_config = Fields(**fields)
    for fields in ({"use_non_causal": True}, {"indexer_kv_dtype": "fp8"}):
        changed.append(config_of(folder))
        changed[-1].attention_config = Fields(**fields)
    for file in scales:
        encoder = Fields(mm_encoder_attn_dtype="fp8", mm_encoder_fp8_scale_path=str(file))
        changed.append(config_of(folder, model_config__multimodal_config=encoder))
    revisions = [identity.model_revision(config) for config in (config_of(folder), plain, *changed)]
    assert revisions[0] == revisions[1]
    assert len(set(revisions)) == 9


def test_revision_setting_replaces_only_the_weights_fingerprint(weights: Callable[[str, bytes], Path]) -> None:
    folder, other = weights("one", b"1"), weights("two", b"2")
    assert identity.model_revision(config_of(folder), "v1") == identity.model_revision(config_of(other), "v1")
    rope = Fields(to_dict=lambda: {"rope_theta": 500_000.0})
    changed = [config_of(folder, model_config__hf_config=rope), config_of(folder, model_config__dtype=torch.float16)]
    assert len({identity.model_revision(config, "v1") for config in [config_of(folder), *changed]}) == 3
    assert identity.model_revision(config_of(folder), "v2") != identity.model_revision(config_of(folder), "v1")
    # An explicit revision allows dummy weights.
    identity.model_revision(config_of(folder, load_config__load_format="dummy"), "v1")


def test_draft_model_is_identified_by_its_content(weights: Callable[[str, bytes], Path]) -> None:
    folder = weights("model", b"0")

    def revision(draft: Path) -> str:
        config = config_of(folder)
        hf_config = Fields(to_dict=lambda: {"_name_or_path": str(draft)})
        draft_config = Fields(model=str(draft), revision=None, hf_config=hf_config)
        config.speculative_config = Fields(method="eagle3", model=str(draft), draft_model_config=draft_config)
        return identity.model_revision(config)

    original, same, other = weights("one", b"1"), weights("same", b"1"), weights("other", b"2")
    assert revision(original) == revision(same) != revision(other)


def test_image_preprocessing_changes_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder, same, other = weights("one", b"1"), weights("same", b"1"), weights("other", b"1")
    for path, size in ((folder, 224), (same, 224), (other, 448)):
        (path / "preprocessor_config.json").write_text(json.dumps({"size": size}))

    def revision(folder: Path, **pixels: int) -> str:
        media = Fields(mm_processor_kwargs=pixels or None, media_io_kwargs={})
        return identity.model_revision(config_of(folder, model_config__multimodal_config=media))

    assert revision(folder) == revision(same)
    assert len({revision(folder), revision(other), revision(folder, max_pixels=9)}) == 3


def test_video_pruning_and_encoder_dtype_change_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder = weights("one", b"1")

    def revision(**more: Any) -> str:
        media = Fields(mm_processor_kwargs=None, media_io_kwargs={}, **more)
        return identity.model_revision(config_of(folder, model_config__multimodal_config=media))

    assert revision() == revision(video_pruning_rate=None, video_pruning_method="evs", mm_encoder_attn_dtype=None)
    kinds = [{"video_pruning_rate": 0.5}, {"video_pruning_rate": 0.7}, {"mm_encoder_attn_dtype": "fp8"}]
    kinds += [{"video_pruning_rate": 0.5, "video_pruning_method": "vidcom2"}]
    assert len({revision(), *(revision(**kind) for kind in kinds)}) == 5


def test_media_hash_does_not_depend_on_weight_file_order(
    weights: Callable[[str, bytes], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = weights("one", b"1")
    (folder / "other.safetensors").write_bytes(b"2")
    before = media._content.__wrapped__(str(folder))
    monkeypatch.setattr(media, "weight_files", lambda path: weight_files(path)[::-1])
    assert media._content.__wrapped__(str(folder)) == before


def test_media_hash_uses_weights_downloaded_after_the_first_hash(tmp_path: Path) -> None:
    early, late = tmp_path / "early", tmp_path / "late"
    for folder in (early, late):
        folder.mkdir()
    assert media.model_content(str(early)) == "early"
    for folder in (early, late):
        (folder / "model.safetensors").write_bytes(b"1")
    assert media.model_content(str(early)) == media.model_content(str(late))


def test_weights_not_loaded_from_model_files_need_an_explicit_revision(tmp_path: Path) -> None:
    for load_format in ("dummy", "tensorizer", "somebody's own"):
        with pytest.raises(FileNotFoundError, match="do not come from the model's files"):
            identity.model_revision(config_of(tmp_path, load_config__load_format=load_format))
        assert identity.model_revision(config_of(tmp_path, load_config__load_format=load_format), "v1")
    with pytest.raises(FileNotFoundError, match="no weight files"):
        identity.model_revision(config_of(tmp_path))


# --- tenants and adapters --------------------------------------------------------------------------------------------
def spaces_of(revision: str | Callable[[], str], tenant: str = "") -> CacheSpaces:
    return CacheSpaces({CACHE.id: CACHE}, model="m", revision=revision, tenant=tenant, chunk_tokens=32)


def test_each_combination_of_tenant_and_cache_salt_gets_its_own_namespace() -> None:
    digests = {
        spaces_of("r", tenant).of(salt, None)()[CACHE.id].digest
        for tenant, salt in [
            ("", None), ("", "a"), ("", "b"), ("t", None), ("t", "a"), ("ta", None),
            ("", "t"), ("", "t\na"),  # a client that guesses the name of a tenant
        ]
    }  # fmt: skip
    assert len(digests) == 8


def test_lora_adapter_is_identified_by_its_content(weights: Callable[[str, bytes], Path]) -> None:
    spaces = spaces_of("r")

    def revision(number: int, folder: Path) -> str:
        adapter = Fields(lora_int_id=number, lora_name=folder.name, lora_path=str(folder), load_inplace=False)
        return spaces.of(None, adapter)()[CACHE.id].revision

    original, same, other, scaled = (
        weights("one", b"1"),
        weights("same", b"1"),
        weights("other", b"2"),
        weights("s", b"1"),
    )
    for folder, alpha in ((original, 16), (same, 16), (other, 16), (scaled, 32)):
        config = {"r": 8, "lora_alpha": alpha, "base_model_name_or_path": str(folder)}
        (folder / "adapter_config.json").write_text(json.dumps(config))
    assert revision(1, original) == revision(2, same)
    assert len({revision(1, original), revision(3, other), revision(4, scaled)}) == 3
    assert spaces.of(None, None)()[CACHE.id].revision == "r"


def test_served_models_include_base_model_and_requested_lora_adapters(weights: Callable[[str, bytes], Path]) -> None:
    adapters = LoadedAdapters(Notices(logging.getLogger("engine")))
    spaces = CacheSpaces({CACHE.id: CACHE}, model="m", revision="r", tenant="t", chunk_tokens=32, adapters=adapters)
    assert spaces.served(["chat"]) == {"chat": spaces.of(None, None)()[CACHE.id]}
    folder = weights("one", b"1")
    (folder / "adapter_config.json").write_text("{}")
    here, gone = (
        Fields(lora_int_id=number, lora_name=name, lora_path=path)
        for number, name, path in ((1, "poet", str(folder)), (2, "gone", "/nowhere"))
    )
    adapters.note_present({(1, adapter_fingerprint(folder))})
    spaces.of("salt", here)
    spaces.of("salt", gone)
    served = spaces.served(["chat", "other name"])
    assert list(served) == ["chat", "other name", "poet"]
    assert served["poet"] == spaces.of(None, here)()[CACHE.id] != served["chat"] == served["other name"]


def test_aliases_leave_room_for_adapters_in_a_load_report():
    aliases = [f"alias {number}" for number in range(100)]
    assert list(spaces_of("r").served(aliases)) == aliases[:32]


SNAPSHOT = "/hub/models--org--m-8B/snapshots/12fd25f7"


@pytest.mark.parametrize(
    ("configured", "command", "served"),
    [
        (SNAPSHOT, "vllm serve org/m-8B --port 8000", ["org/m-8B"]),
        (SNAPSHOT, "api_server.py --model=org/m-8B", ["org/m-8B"]),
        ("/hub/models--gpt2/snapshots/12fd25f7", "vllm serve gpt2", ["gpt2"]),
        (SNAPSHOT, f"vllm serve {SNAPSHOT} --tokenizer org/m-8B", [SNAPSHOT]),
        (SNAPSHOT, "vllm serve --config server.yaml", [SNAPSHOT]),
        ("a", "vllm serve org/m-8B --served-model-name a b_c -tp 2", ["a", "b_c"]),
        ("a", "vllm serve org/m-8B --served-model-name x --served_model_name a b", ["a", "b"]),
        ("a", "vllm serve --served-model-name=a org/m-8B", ["a"]),
        ("a", "trainer.py --served-model-name other names", ["a"]),
    ],
)
def test_served_names_that_vllms_configuration_loses_come_from_the_command_line(configured, command, served):
    config = Fields(model_config=Fields(model=SNAPSHOT, served_model_name=configured))
    assert identity.served_names(config, command.split()) == served


def test_served_model_names_are_reported_with_or_without_draft_model() -> None:
    config = Fields(model_config=Fields(model="/m", served_model_name=["a", "b"]))
    assert identity.served_names(config) == ["a", "b"]
    assert identity.served_names(Fields(model_config=Fields(model="/m", served_model_name=None))) == ["/m"]
    config.num_prefill_lookahead_tokens = 1
    assert identity.served_names(config) == ["a", "b"]


def test_no_namespace_exists_until_the_weights_are_fingerprinted(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "vllm.kvmesh")
    read = threading.Event()

    def revision() -> str:
        read.wait(10)
        return "found"

    spaces = spaces_of(revision)
    find = spaces.of(None, None)
    with pytest.raises(UnsupportedModelError, match="being read"):
        find()
    assert spaces.served(["chat"]) == {}
    assert "has read the weights" not in caplog.text
    read.set()
    wait_until(lambda: "has read the weights" in caplog.text, 10, "the weights are read")
    assert find()[CACHE.id].revision == "found"


def test_engine_whose_weight_files_are_missing_gets_private_namespace(caplog: pytest.LogCaptureFixture) -> None:
    def revision() -> str:
        raise FileNotFoundError("there are none")

    both = [spaces_of(revision), spaces_of(revision)]
    wait_until(lambda: caplog.text.count('set "revision"') == 2, 10, "it is said")
    assert both[0].of(None, None)()[CACHE.id] != both[1].of(None, None)()[CACHE.id]


def test_cache_reset_changes_the_revision() -> None:
    spaces = spaces_of("r")
    before = spaces.of(None, None)
    spaces.change_revision("reset 1")
    assert before()[CACHE.id].revision == "r"  # earlier requests keep the old namespaces
    assert spaces.of(None, None)()[CACHE.id].revision == "r reset 1"


# --- settings --------------------------------------------------------------------------------------------------------
def test_connector_settings_reject_unknown_names_and_wrong_types() -> None:
    assert identity.settings({"socket": "/x", "chunk_tokens": 64}) == {"socket": "/x", "chunk_tokens": 64}
    with pytest.raises(ValueError, match="valid: socket, model"):
        identity.settings({"sockets": "/x"})
    for wrong in ({"chunk_tokens": "64"}, {"chunk_tokens": True}, {"tails": 1}):
        with pytest.raises(ValueError, match="cannot be"):
            identity.settings(wrong)
