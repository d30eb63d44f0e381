"""An SGLang engine's namespaces depend on everything that affects the bytes of a KV cache page, and on nothing else."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.notices import Notices
from kvmesh.engines.sglang import identity
from kvmesh.engines.sglang.memory import HostPages
from kvmesh.engines.sglang.spaces import PoolSpaces
from kvmesh.keys.namespace import Namespace
from tests.mesh.engines.sglang.support import host_pool, save_model, server_args, storage_config, weights_read


def model_of(folder: Path, **changes: Any) -> identity.ServedModel:
    return identity.model_of(server_args(folder, **changes))


def test_model_identity_is_independent_of_path(tmp_path: Path) -> None:
    folder, other = (save_model(tmp_path / name) for name in "ab")
    assert model_of(folder) == model_of(other) == model_of(folder, dtype="bfloat16")
    assert model_of(folder) == model_of(folder, model_impl="auto") == model_of(folder, model_impl="sglang")
    assert model_of(folder).name == "llama 3x64"


@pytest.fixture
def scales(tmp_path: Path) -> str:
    (tmp_path / "scales.json").write_text("{}")
    return str(tmp_path / "scales.json")


CHANGES: dict[str, Callable[[Path, str], identity.ServedModel]] = {
    "a weight": lambda folder, _: model_of(save_model(folder / "b", weights=b"weighty")),
    "the configuration": lambda folder, _: model_of(save_model(folder / "b", rope_theta=1e6)),
    "an override of it": lambda folder, _: model_of(folder / "a", json_model_override_args='{"rope_theta": 1e6}'),
    "the dtype": lambda folder, _: model_of(folder / "a", dtype="float16"),
    "the quantisation": lambda folder, _: model_of(folder / "a", quantization="fp8"),
    "the implementation": lambda folder, _: model_of(folder / "a", model_impl="transformers"),
    "another quantiser": lambda folder, _: model_of(folder / "a", modelopt_quant="int4_awq"),
    "how images are placed": lambda folder, _: model_of(folder / "a", enable_precise_embedding_interpolation=True),
    "the indexer's writer": lambda folder, _: model_of(folder / "a", enable_dsa_fused_indexer=False),
    "the cache's dtype": lambda folder, _: model_of(folder / "a", kv_cache_dtype="fp8_e4m3"),
    "the cache's scales": lambda folder, scales: model_of(folder / "a", quantization_param_path=scales),
    "an adapter": lambda folder, _: model_of(folder / "a", lora_paths=[str(save_model(folder / "lora"))]),
}


@pytest.mark.parametrize("change", CHANGES)
def test_changes_that_affect_kv_cache_contents_alter_model_revision(tmp_path: Path, scales: str, change: str) -> None:
    before = model_of(save_model(tmp_path / "a"))
    assert CHANGES[change](tmp_path, scales).revision != before.revision


def test_lora_adapter_is_fingerprinted_in_every_lora_paths_form(tmp_path: Path) -> None:
    model, adapter = save_model(tmp_path / "model"), save_model(tmp_path / "one")
    copy, other = save_model(tmp_path / "copy"), save_model(tmp_path / "other", weights=b"others")
    forms: list[Any] = [
        [f"sql={adapter}"],
        [f"sql={copy}"],
        {"sql": str(copy)},
        [{"lora_name": "sql", "lora_path": str(copy)}],
        [SimpleNamespace(lora_name="sql", lora_path=str(copy))],
    ]
    assert len({model_of(model, lora_paths=form).revision for form in forms}) == 1
    assert model_of(model, lora_paths=[f"sql={other}"]).revision != model_of(model, lora_paths=forms[0]).revision
    swapped = [[f"sql={sql}", f"chat={chat}"] for sql, chat in ((copy, other), (other, copy))]
    assert len({model_of(model, lora_paths=form).revision for form in swapped}) == 2, "pages have the names alone"
    assert model_of(model, lora_paths=[str(copy)]) == model_of(model, lora_paths=[f"{copy}={copy}"])
    step = save_model(tmp_path / "step=3")
    assert model_of(model, lora_paths=[f"sql={step}"]).revision == model_of(model, lora_paths=forms[0]).revision


def test_single_file_model_is_fingerprinted(tmp_path: Path) -> None:
    (tmp_path / "model.gguf").write_bytes(b"weights")
    assert model_of(tmp_path / "model.gguf").revision


def test_explicit_revision_replaces_only_the_weights_fingerprint(tmp_path: Path) -> None:
    folder, other = save_model(tmp_path / "model"), save_model(tmp_path / "other")
    (folder / "model.safetensors").unlink()

    def named(folder: Path, **settings: Any) -> str:
        model = identity.model_of(server_args(folder, load_format="dummy", **settings), revision="step 7")
        assert model.name == "llama 3x64"
        return model.revision

    assert named(folder).startswith("step 7-")
    assert named(folder) == named(other)
    settings = (
        {"kv_cache_dtype": "fp8_e5m2"},
        {"quantization": "fp8"},
        {"json_model_override_args": '{"rope_theta": 9}'},
    )
    assert len({named(folder), *(named(folder, **changes) for changes in settings)}) == 4
    assert identity.model_of(server_args(tmp_path / "gone"), name="mine", revision="1").name == "mine"


def test_unreadable_weights_cannot_be_fingerprinted(tmp_path: Path) -> None:
    folder = save_model(tmp_path / "model")
    with pytest.raises(OSError, match="load_format is dummy"):
        model_of(folder, load_format="dummy")
    for source in ("modelopt_checkpoint_restore_path", "kt_weight_path", "forward_hooks"):
        with pytest.raises(OSError, match=f"--{source.replace('_', '-')}"):
            model_of(folder, **{source: "elsewhere"})
    (folder / "model.safetensors").unlink()
    with pytest.raises(OSError, match="no weight files"):
        model_of(folder)


def test_longrope_model_is_rejected_even_with_explicit_revision(tmp_path: Path) -> None:
    folder = save_model(tmp_path / "model", rope_scaling={"type": "longrope"})
    with pytest.raises(UnsupportedModelError, match="longrope"):
        model_of(folder)
    with pytest.raises(UnsupportedModelError, match="longrope"):
        identity.model_of(server_args(folder), revision="1")


def space(model: identity.ServedModel, pool: str = "kv", drafts: int = 0, **config: Any) -> Namespace:
    pages = HostPages(host_pool("page_first"))
    pages.pool.target_layer_num -= drafts
    return identity.space_of(storage_config({}, **config), "0.5.23", pages, pool, model, tenant="")


def test_draft_model_changes_only_namespaces_with_its_layers(tmp_path: Path) -> None:
    folder, draft = save_model(tmp_path / "model"), save_model(tmp_path / "draft", weights=b"draft")
    plain = model_of(folder)
    own = model_of(folder, speculative_algorithm="EAGLE")
    other = model_of(folder, speculative_algorithm="EAGLE", speculative_draft_model_path=str(draft))
    assert len({space(model) for model in (plain, own, other)}) == 1
    assert len({space(model, "draft") for model in (plain, own, other)}) == 3
    assert len({space(model, drafts=1) for model in (plain, own, other)}) == 3, "packed into the pool of the model"


def test_layout_includes_sglang_release(tmp_path: Path) -> None:
    model = model_of(save_model(tmp_path / "model"))
    pages = HostPages(host_pool("page_first"))
    make = [
        identity.space_of(storage_config({}), version, pages, "kv", model, tenant="")
        for version in ("0.5.23", "0.5.23.post1", "0.5.24")
    ]
    assert make[0] == make[1] != make[2]
    assert make[0].layout == "sglang 0.5.23 kv MHATokenToKVPoolHost page_first layers 0-3"
    assert make[0].chunk_bytes == pages.page_bytes


def test_engine_with_unidentified_weights_gets_private_namespace(caplog: pytest.LogCaptureFixture) -> None:
    def unreadable() -> identity.ServedModel:
        raise OSError("they are on the moon")

    engines = [PoolSpaces(unreadable, Notices(logging.getLogger("sglang.kvmesh"))) for _ in range(2)]
    weights_read()
    first, again, other = (engine.of("kv", space) for engine in (engines[0], engines[0], engines[1]))
    assert first is again is not None
    assert first != other
    assert caplog.text.count("cannot identify the weights (they are on the moon)") == 2
    assert caplog.text.count('set "revision"') == 2


def test_unsupported_model_gets_no_namespace_and_logs_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    def refused() -> identity.ServedModel:
        raise UnsupportedModelError("it looks ahead")

    spaces = PoolSpaces(refused, Notices(logging.getLogger("sglang.kvmesh")))
    weights_read()
    assert spaces.of("kv", space) is None
    assert "does not share this engine's KV cache: it looks ahead" in caplog.text
