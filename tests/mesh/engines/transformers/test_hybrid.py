"""Hybrid models (with sliding-window or recurrent layers) in the transformers engine.

A random model may keep its greedy tokens even when such a layer has lost all its state, so the log probabilities
are compared as well.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import pytest
import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.transformers.compat import restore_states
from kvmesh.engines.transformers.geometry import inspect_model
from kvmesh.engines.transformers.known_code import unknown_part
from kvmesh.engines.transformers.model import Generation, MeshModel
from kvmesh.engines.transformers.states import StateLoader
from tests.mesh.engines.support import CHUNK, MeshStandIn, build, padded, prompt
from tests.support.agents import LocalAgents

pytestmark = pytest.mark.model
WINDOW, NEW = 24, 4
WINDOWS = ["gemma3_text", "gpt_oss", "mistral", "llama4_text"]
LINEAR: dict[str, Any] = {
    "layer_types": ["linear_attention", "full_attention", "linear_attention"],
    "num_hidden_layers": 3,
    "linear_num_value_heads": 2,
    "linear_num_key_heads": 2,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
}
MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 16, "mamba_d_state": 8, "mamba_expand": 2}
EXPERTS = {"num_experts": 2, "num_experts_per_tok": 1, "moe_intermediate_size": 16}
STATES: dict[str, Any] = {
    "qwen3_next": LINEAR | EXPERTS | {"shared_expert_intermediate_size": 16},
    "qwen3_5_text": LINEAR,
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "granitemoehybrid": MAMBA | {"layer_types": ["mamba", "attention"], "num_local_experts": 0},
}


@cache
def model_of(kind: str) -> Any:
    """A random model with large weights, so that lost KV cache changes its output."""
    if kind in STATES:
        model = build(kind, vocab_size=512, **STATES[kind])
    else:
        experts = {"num_local_experts": 2, "num_experts_per_tok": 1} if kind in ("gpt_oss", "llama4_text") else {}
        layers = {"layer_types": ["sliding_attention", "full_attention"]} if kind in ("gemma3_text", "gpt_oss") else {}
        width = "attention_chunk_size" if kind == "llama4_text" else "sliding_window"
        model = build(kind, vocab_size=512, **{width: WINDOW}, **experts, **layers)
        if kind == "gemma3_text":
            model.generation_config.cache_implementation = "hybrid"  # as in Google's published configs
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.ndim == 2:
                parameter.mul_(4)
    return model


def engine(mesh: Any, kind: str) -> MeshModel:
    return MeshModel(model_of(kind), mesh, revision="test", chunk_tokens=CHUNK)


def ask(engine: MeshModel, *prompts: torch.Tensor) -> tuple[Generation, bool]:
    """Generate for the prompts as one batch. Also returns whether tokens and log probabilities match a plain run."""
    tokens, mask = padded(*prompts)
    options = {"max_new_tokens": NEW, "do_sample": False, "attention_mask": mask, "output_logits": True}
    options |= {"return_dict_in_generate": True, "eos_token_id": None, "pad_token_id": 0}
    result = engine.generate(tokens, **options)
    assert (result.bypass_reason, result.mesh_error) == (None, None)
    alone = engine.model.generate(tokens, **options)
    ours, right = (torch.stack(output.logits).log_softmax(-1) for output in (result.output, alone))
    return result, torch.equal(result.sequences, alone.sequences) and bool((ours - right).abs().max() < 1e-4)


@pytest.mark.parametrize("kind", [*WINDOWS, *STATES])
def test_hybrid_models_are_not_flagged_as_containing_third_party_code(kind: str) -> None:
    assert unknown_part(model_of(kind), named=False) is None


@pytest.mark.long
@pytest.mark.parametrize("kind", WINDOWS)
def test_sliding_window_cache_is_shared_with_equal_output(kind: str) -> None:
    shared, first = engine(MeshStandIn(), kind), prompt(94)
    result, equal = ask(shared, first)
    assert (result.tokens_reused, equal) == (0, True)
    again, equal = ask(shared, first)
    assert (again.tokens_reused, equal) == (80, True)
    turn, equal = ask(shared, torch.cat([again.sequences, prompt(9, seed=2)], dim=1))
    assert (turn.tokens_reused, equal) == (96, True), "the answer is shared as well"
    for common, reused in ((20, 16), (50, 48)):  # inside of a window, and beyond it
        begins, equal = ask(shared, torch.cat([first[:, :common], prompt(40, seed=common)], dim=1))
        assert (begins.tokens_reused, equal) == (reused, True)
    batch, equal = ask(shared, first, first[:, :70], prompt(30, seed=4))
    assert (batch.tokens_reused > 0, equal) == (True, True)


def test_zeroed_sliding_window_cache_changes_output() -> None:
    mesh = MeshStandIn()
    shared = engine(mesh, "gemma3_text")
    ask(shared, prompt(94))
    for chunk in mesh.chunks.values():
        chunk[0] = 0  # the layer with a window
    result, equal = ask(shared, prompt(94))
    assert (result.tokens_reused, equal) == (80, False)


@pytest.mark.long
@pytest.mark.parametrize("kind", STATES)
def test_recurrent_states_are_shared_with_equal_output(agents: LocalAgents, kind: str) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    shared, first = engine(mesh, kind), prompt(94)
    result, equal = ask(shared, first)
    assert (result.tokens_reused, equal) == (0, True)
    assert sum(mesh.stats()["gets"]["missed_chunks"].values()) == 5, "all that was computed counts as missed"
    again, equal = ask(shared, first)
    assert (again.tokens_reused, equal) == (80, True)
    turn, equal = ask(shared, torch.cat([again.sequences, prompt(9, seed=2)], dim=1))
    assert (turn.tokens_reused, equal) == (80, True), "an answer ends with no chunk, so it has no state"
    for seed, reused in ((3, 0), (4, 48)):
        begins, equal = ask(shared, torch.cat([first[:, :50], prompt(40, seed=seed)], dim=1))
        assert (begins.tokens_reused, equal) == (reused, True), "the second one that begins so left its state"


def test_recurrent_state_is_not_used_without_its_kv_chunks(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    agents.start("a")
    shared = engine(agents.mesh("a"), "qwen3_next")
    ask(shared, prompt(94))
    monkeypatch.setattr(StateLoader, "_get", lambda *_: None)
    result, equal = ask(shared, prompt(94))
    assert (result.tokens_reused, equal) == (0, True)


def test_zeroed_recurrent_state_changes_output(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    agents.start("a")
    shared = engine(agents.mesh("a"), "qwen3_next")
    ask(shared, prompt(94))

    def lose(cache: Any, states: dict[str, torch.Tensor], tokens: int) -> None:
        restore_states(cache, {name: torch.zeros_like(state) for name, state in states.items()}, tokens)

    monkeypatch.setattr("kvmesh.engines.transformers.states.restore_states", lose)
    result, equal = ask(shared, prompt(94))
    assert (result.tokens_reused, equal) == (80, False)


def test_hybrid_model_bypasses_mesh_for_batches_and_padding() -> None:
    shared = engine(MeshStandIn(), "qwen3_next")
    tokens, mask = padded(prompt(40), prompt(20))
    for rows in (slice(0, 2), slice(1, 2)):
        result = shared.generate(tokens[rows], attention_mask=mask[rows], max_new_tokens=2, pad_token_id=0)
        assert "single prompts without padding" in str(result.bypass_reason)


def test_model_that_cannot_resume_from_recurrent_state_is_refused() -> None:
    sizes = {"num_hidden_layers": 2, "attn_layer_period": 2, "attn_layer_offset": 1, "mamba_d_state": 8}
    with pytest.raises(UnsupportedModelError, match="cannot resume"):
        inspect_model(build("jamba", **sizes, num_experts=2, num_experts_per_tok=1, use_mamba_kernels=False))
