"""Any change that affects a transformers model's KV cache changes its namespace.

If the model cannot be identified reliably, its KV cache is not shared."""

from __future__ import annotations

import functools
import logging
import types
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM
from transformers.cache_utils import DynamicLayer
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS
from transformers.models.llama import modeling_llama

from kvmesh.engines.transformers.identity import _sums, fingerprint, settings_fingerprint, weights_digest
from kvmesh.engines.transformers.model import Generation, MeshModel
from tests.mesh.engines.support import CHUNK, MeshStandIn, build, make_llama, prompt

pytestmark = pytest.mark.model
NEW = 8
OPTIONS = {"max_new_tokens": NEW, "do_sample": False}


def engine_of(mesh: Any, model: Any, **options: Any) -> MeshModel:
    return MeshModel(model, mesh, chunk_tokens=CHUNK, **options)


def ask(engine: MeshModel, seed: int = 1) -> Generation:
    """Generate, and compare the output with that of the current model without kvmesh."""
    tokens = prompt(4 * CHUNK + 3, seed)
    result = engine.generate(tokens, **OPTIONS)
    assert torch.equal(result.sequences, engine.model.generate(tokens, **OPTIONS))
    return result


# --- weights ---------------------------------------------------------------------------------------------------------
WAYS: dict[str, Callable[[Any, torch.Tensor], Any]] = {
    "copy_": lambda old, new: old.copy_(new),
    "data.copy_": lambda old, new: old.data.copy_(new),
    "data =": lambda old, new: setattr(old, "data", new.clone()),
    "numpy": lambda old, new: old.detach().numpy().__setitem__(slice(None), new.numpy()),
}


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_any_kind_of_weight_write_changes_namespace(way: str) -> None:
    mesh, model, other = MeshStandIn(), make_llama(seed=1), make_llama(seed=2)
    engine = engine_of(mesh, model)
    before = engine.space
    ask(engine)
    assert ask(engine).tokens_reused == 4 * CHUNK
    with torch.no_grad():
        for old, new in zip(model.parameters(), other.parameters(), strict=True):
            WAYS[way](old, new.detach())
    assert ask(engine).tokens_reused == 0
    assert engine.space != before
    assert engine.space == engine_of(mesh, other).space, "the name is that of the new weights"
    assert ask(engine_of(mesh, other)).tokens_reused == 4 * CHUNK


def test_single_changed_weight_byte_changes_digest() -> None:
    model = make_llama()
    before, name = weights_digest(model), fingerprint(model)
    model.generate(prompt(20), **OPTIONS)
    assert weights_digest(model) == before
    model.model.embed_tokens.weight.detach().view(torch.uint8).numpy()[99, 7] ^= 1
    assert weights_digest(model) != before
    assert fingerprint(model) != name


def test_chunks_are_not_published_when_the_weights_changed_while_they_were_computed() -> None:
    mesh, model = MeshStandIn(), make_llama()
    engine = engine_of(mesh, model)

    def train(_tokens: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
        model.model.norm.weight.data.mul_(1.1)
        return scores

    result = engine.generate(prompt(4 * CHUNK), logits_processor=[train], **OPTIONS)
    assert result.tokens_published == 0
    assert not mesh.chunks
    assert ask(engine).tokens_published == 4 * CHUNK


@pytest.mark.parametrize("when", ["load", "compute"])
def test_concurrent_weight_change_prevents_stale_reuse(when: str, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = engine_of(MeshStandIn(), make_llama())
    ask(engine)
    notice = engine._identity.update_if_weights_changed

    def train() -> bool:
        monkeypatch.undo()
        engine.model.model.layers[0].self_attn.k_proj.weight.data.mul_(1.5)
        assert notice(), "as in the call of another thread"
        return notice()

    if when == "load":
        monkeypatch.setattr(engine._identity, "update_if_weights_changed", train)
        assert ask(engine).tokens_reused == 0
    else:
        processors = [lambda _, scores: (train(), scores)[1]]
        engine.generate(prompt(4 * CHUNK + 3, 2), logits_processor=processors, max_new_tokens=1)
        assert ask(engine, 2).tokens_reused == 0


def test_accelerator_checksum_detects_changed_and_swapped_elements() -> None:
    for length in (7, 5000, 4096 * 3 + 2):
        weight = torch.randn(length, generator=torch.Generator().manual_seed(1)).to(torch.bfloat16)
        seen = {tuple(_sums(weight).tolist())}
        for place in (0, 1, length // 2, length - 1):
            changed = weight.clone()
            changed[place] += 1
            seen.add(tuple(_sums(changed).tolist()))
        for first, second in ((0, 1), (0, length - 1), (length // 2, length - 1)):
            changed = weight.clone()
            changed[[first, second]] = weight[[second, first]]
            seen.add(tuple(_sums(changed).tolist()))
        assert len(seen) == 8
        assert tuple(_sums(weight.clone()).tolist()) in seen


# --- explicit revisions, and replaced functions ----------------------------------------------------------------------
def test_explicit_revision_covers_weights_but_not_settings() -> None:
    mesh = MeshStandIn()
    names = {seed: engine_of(mesh, make_llama(seed=seed), revision="v1").space for seed in (1, 2)}
    assert names[1] == names[2]
    for change in ("a number of a module", "the frequencies of RoPE", "the configuration"):
        changed = make_llama()
        CHANGES[change](changed, 0)
        assert engine_of(mesh, changed, revision="v1").space != names[1], change


def train(model: Any) -> None:
    model(prompt(8, 0), labels=prompt(8, 0)).loss.backward()
    torch.optim.AdamW(model.parameters(), lr=0.1).step()


UPDATES: dict[str, Callable[[Any], Any]] = {
    "a training step": train,
    "load_state_dict": lambda model: model.load_state_dict(make_llama(seed=2).state_dict()),
    "new parameters": lambda model: model.load_state_dict(make_llama(seed=2).state_dict(), assign=True),
}


@pytest.mark.long
@pytest.mark.parametrize("revision", [None, "v1"])
@pytest.mark.parametrize("update", UPDATES)
def test_updated_model_neither_loads_nor_saves_under_its_old_name(update: str, revision: str | None) -> None:
    mesh = MeshStandIn()
    updated, peer = (engine_of(mesh, make_llama(seed=1), revision=revision) for _ in range(2))
    ask(peer)
    assert ask(updated).tokens_reused == 4 * CHUNK

    UPDATES[update](updated.model)
    assert ask(updated).tokens_reused == 0
    ask(updated, seed=2)
    assert ask(peer, seed=2).tokens_reused == 0


def another(function: Any) -> Any:
    return lambda *args, **kwargs: function(*args, **kwargs)


class Rotating:
    """A callable object that stands for a function of a third-party package."""

    def __init__(self, function: Any) -> None:
        self.function = function

    def __call__(self, *args: Any) -> Any:
        return self.function(*args)


REPLACED = {
    "attention": lambda patch: patch.setitem(
        ALL_ATTENTION_FUNCTIONS._global_mapping, "sdpa", another(ALL_ATTENTION_FUNCTIONS["sdpa"])
    ),
    "rotary embedding": lambda patch: patch.setattr(
        modeling_llama, "apply_rotary_pos_emb", another(modeling_llama.apply_rotary_pos_emb)
    ),
    "a function of PyTorch": lambda patch: patch.setattr(
        torch.nn.functional, "scaled_dot_product_attention", another(torch.nn.functional.scaled_dot_product_attention)
    ),
    "a method of the cache": lambda patch: patch.setattr(DynamicLayer, "update", another(DynamicLayer.update)),
    "behind a decorator": lambda patch: patch.setattr(
        torch.nn.functional, "softmax", torch.no_grad()(another(torch.nn.functional.softmax))
    ),
    "with an object": lambda patch: patch.setattr(modeling_llama, "rotate_half", Rotating(modeling_llama.rotate_half)),
    "with a partial function": lambda patch: patch.setattr(
        modeling_llama, "rotate_half", functools.partial(another(modeling_llama.rotate_half))
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("what", REPLACED)
def test_monkeypatched_function_disables_sharing(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mesh, model = MeshStandIn(), make_llama()
    engine, named = engine_of(mesh, model), engine_of(mesh, model, revision="v1")
    assert ask(engine).bypass_reason is None
    REPLACED[what](monkeypatch)
    assert "was replaced by code from outside transformers" in str(ask(engine).bypass_reason)
    assert "create a MeshModel with a new revision" in str(ask(named).bypass_reason)
    assert ask(engine_of(mesh, model, revision="v2")).bypass_reason is None, "the revision stands for the code"
    monkeypatch.undo()
    assert ask(engine).tokens_reused == 4 * CHUNK


# --- settings and conversions ----------------------------------------------------------------------------------------
@pytest.mark.long
def test_namespace_follows_dtype_conversion() -> None:
    mesh = MeshStandIn()
    for dtype in (torch.bfloat16, torch.float64, torch.float32):
        model = make_llama()
        engine = engine_of(mesh, model)
        ask(engine)
        model.to(dtype)
        assert ask(engine).tokens_reused == (4 * CHUNK if dtype == torch.float32 else 0)
        assert engine.space.dtype == str(dtype).removeprefix("torch.")
        assert ask(engine).tokens_reused > 0


def test_model_converted_to_16_bits_differs_from_model_loaded_in_16_bits(tmp_path: Any) -> None:
    """The conversion rounds the frequencies of RoPE as well, which moves the later tokens."""
    make_llama().save_pretrained(tmp_path)
    auto: Any = AutoModelForCausalLM
    loaded, converted = auto.from_pretrained(tmp_path, dtype=torch.bfloat16), auto.from_pretrained(tmp_path).bfloat16()
    assert all(map(torch.equal, loaded.state_dict().values(), converted.state_dict().values()))
    assert fingerprint(loaded) != fingerprint(converted)
    assert fingerprint(loaded) == fingerprint(auto.from_pretrained(tmp_path, dtype=torch.bfloat16))
    assert fingerprint(converted.float()) != fingerprint(loaded.float())


CHANGES: dict[str, Callable[[Any, int], Any]] = {
    "a number of a module": lambda model, value: setattr(model.model.layers[0].self_attn, "scaling", 0.5 + value),
    "the frequencies of RoPE": lambda model, value: model.model.rotary_emb.inv_freq.div_(4 + value),
    "a layer taken out": lambda model, value: model.model.layers.__setitem__(value, torch.nn.Identity()),
    "an activation": lambda model, value: setattr(
        model.model.layers[0].mlp, "act_fn", (torch.nn.ReLU, torch.nn.Tanh)[value]()
    ),
    "the configuration": lambda model, value: setattr(model.config, "rms_norm_eps", 1e-3 * (1 + value)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_each_value_of_a_setting_gives_another_namespace(change: str) -> None:
    models = [make_llama() for _ in range(3)]
    for value in range(2):
        CHANGES[change](models[value], value)

    assert len(set(map(fingerprint, models))) == 3
    if change != "an activation":  # that is code, for which a revision stands
        assert len(set(map(settings_fingerprint, models))) == 3


@pytest.mark.parametrize(("kind", "shares"), [("gemma2", False), ("llama", True)])
def test_attention_without_logit_softcapping_has_another_namespace(kind: str, shares: bool) -> None:
    """Gemma 2 has capped logits, and sdpa does not cap them."""
    model, names = build(kind), []
    for attention in ("eager", "sdpa"):
        model.config._attn_implementation = attention  # newer releases refuse sdpa for Gemma 2
        names.append(fingerprint(model))
    assert (names[0] == names[1]) == shares


def test_changing_attention_scaling_after_wrapping_model_invalidates_cache() -> None:
    mesh, model = MeshStandIn(), make_llama()
    engine = engine_of(mesh, model)
    ask(engine)
    model.model.layers[0].self_attn.scaling = 0.5
    assert ask(engine).tokens_reused == 0
    assert ask(engine).tokens_reused == 4 * CHUNK


def test_model_that_becomes_unsupported_still_generates() -> None:
    mesh, model = MeshStandIn(), make_llama()
    engine = engine_of(mesh, model)
    ask(engine)
    model.config.is_causal = False
    for _ in range(2):
        assert "not causal" in str(ask(engine).bypass_reason)
    del model.config.is_causal
    assert ask(engine).tokens_reused == 4 * CHUNK


# --- hooks and code --------------------------------------------------------------------------------------------------
def steer(_module: Any, _inputs: Any, output: Any) -> Any:
    return (output[0] * 3, *output[1:]) if isinstance(output, tuple) else output * 3


@contextmanager
def replaced(owner: Any, value: Any) -> Iterator[None]:
    before = vars(owner).get("forward")
    owner.forward = value
    try:
        yield
    finally:
        if before is None:
            del owner.forward
        else:
            owner.forward = before


@contextmanager
def hooked(handle: Any) -> Iterator[None]:
    try:
        yield
    finally:
        handle.remove()


def steered_norm(self: Any, hidden: torch.Tensor) -> torch.Tensor:
    return hidden * self.weight


CODE: dict[str, tuple[Callable[[Any], Any], str]] = {
    "hook": (lambda model: hooked(model.model.layers[0].register_forward_hook(steer)), "hook on model.layers.0"),
    "hook before": (
        lambda model: hooked(model.model.layers[1].register_forward_pre_hook(lambda _module, inputs: inputs)),
        "hook on model.layers.1",
    ),
    "global hook": (
        lambda model: hooked(torch.nn.modules.module.register_module_forward_hook(lambda *_: None)),
        "global forward hook",
    ),
    "method of an object": (
        lambda model: replaced(model.model.norm, types.MethodType(steered_norm, model.model.norm)),
        "model.norm (LlamaRMSNorm) runs code",
    ),
    "method of a class": (lambda model: replaced(type(model.model.norm), steered_norm), "(LlamaRMSNorm) runs code"),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", CODE)
def test_third_party_code_in_model_disables_sharing(kind: str) -> None:
    mesh, model = MeshStandIn(), make_llama()
    change, reason = CODE[kind]
    engine = engine_of(mesh, model)
    ask(engine)
    published = len(mesh.chunks)
    with change(model):
        assert reason in str(ask(engine).bypass_reason)
        assert ask(engine, seed=2).tokens_published == 0
        assert ask(engine_of(mesh, model), seed=2).tokens_published == 0
    assert len(mesh.chunks) == published
    assert ask(engine).tokens_reused == 4 * CHUNK
    assert ask(engine, seed=2).tokens_reused == 0


def test_output_capturing_hooks_do_not_disable_sharing() -> None:
    mesh, model = MeshStandIn(), make_llama()
    engine = engine_of(mesh, model)
    ask(engine)
    model(prompt(4), output_hidden_states=True)
    assert ask(engine).tokens_reused == 4 * CHUNK


def test_explicit_revision_allows_third_party_code_until_model_changes() -> None:
    mesh, model = MeshStandIn(), make_llama()
    model.model.norm.forward = types.MethodType(steered_norm, model.model.norm)
    engine = engine_of(mesh, model, revision="steered")
    ask(engine)
    assert ask(engine).tokens_reused == 4 * CHUNK
    model.model.layers[0].input_layernorm.forward = types.MethodType(
        steered_norm, model.model.layers[0].input_layernorm
    )
    assert "changed after its revision" in str(ask(engine).bypass_reason)


def test_third_party_attention_function_disables_sharing() -> None:
    mesh, model = MeshStandIn(), make_llama()
    engine = engine_of(mesh, model)
    tokens = prompt(4 * CHUNK)
    model.config._attn_implementation_internal = "mine"
    assert "'mine'" in str(engine._identity.unsupported_reason())
    model.config._attn_implementation_internal = "eager"
    assert engine.generate(tokens, **OPTIONS).bypass_reason is None


def test_mesh_bypass_reason_is_logged_only_once(caplog: pytest.LogCaptureFixture) -> None:
    engine = engine_of(MeshStandIn(), make_llama())
    with caplog.at_level(logging.INFO, "kvmesh"):
        for _ in range(3):
            engine.generate(prompt(20), num_beams=2, **OPTIONS)
            engine.generate(prompt(20), use_mesh=False, **OPTIONS)
    assert [record.getMessage() for record in caplog.records] == [
        "this call and others like it bypass the mesh: num_beams=2 may change how the KV cache is filled"
    ]


@pytest.mark.parametrize(("owner", "known"), [("kernels-community", True), ("somebody", False)])
def test_hub_kernels_allow_sharing_only_if_published_by_kernels_community(owner: str, known: bool) -> None:
    """transformers 5.25 and later install Hub kernels at load time: as a module's forward(), or as a function it
    calls."""
    model = make_llama()
    norm, attention = model.model.norm, model.model.layers[0].self_attn
    norm.forward = types.MethodType(steered_norm, norm)
    norm.__dict__["_kernel_repo"] = f"`{owner}/norm` (version: 1), layer `RMSNorm`"
    functions = attention.__dict__.setdefault("_kernel_funcs", {})
    functions["another"] = types.SimpleNamespace(_kernel_repo=f"`{owner}/rotary`")
    engine = engine_of(MeshStandIn(), model)
    assert (ask(engine).bypass_reason is None) == known
    del norm.__dict__["_kernel_repo"], norm.forward
    assert (ask(engine).bypass_reason is None) == known
