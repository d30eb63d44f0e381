"""Batches through the transformers engine: prompts of different length, padded on the left, with hits of different
length.
"""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from kvmesh.base.errors import AgentUnavailableError
from kvmesh.engines.transformers.batch import (
    PromptPart,
    Row,
    chunks_needed,
    common_columns,
    plan_separate_prefills,
    rows_of,
    without_filling,
)
from kvmesh.engines.transformers.model import Generation, MeshModel
from tests.mesh.engines.support import CHUNK, MeshStandIn, llama, make_llama, padded, prompt

pytestmark = pytest.mark.model
NEW = 10


def engine_of(mesh: Any, model: Any = None, **options: Any) -> MeshModel:
    return MeshModel(model or llama(), mesh, revision="test", chunk_tokens=CHUNK, **options)


def ask(mesh: Any, *prompts: torch.Tensor, model: Any = None, **options: Any) -> Generation:
    """Generate for the prompts as one batch, and check the answers against a run that never saw the mesh."""
    tokens, mask = padded(*prompts)
    options = {"max_new_tokens": NEW, "do_sample": False, "attention_mask": mask, "pad_token_id": 0, **options}
    result = engine_of(mesh, model).generate(tokens, **options)
    assert torch.equal(result.sequences, (model or llama()).generate(tokens, **options))
    return result


# --- rows and columns ------------------------------------------------------------------------------------------------
def test_batch_is_split_into_rows_with_left_padding_stripped() -> None:
    rows = rows_of(*padded(prompt(7), prompt(3, seed=2)))
    assert [row.padding for row in rows] == [0, 4]
    assert torch.equal(rows[1].tokens, prompt(3, seed=2)[0])
    assert [row.padding for row in rows_of(prompt(7), None)] == [0]


@pytest.mark.parametrize(
    ("paddings", "held", "columns"),
    [
        ([0], [32], 32),
        ([0, 0], [32, 16], 16),
        ([0, 20], [32, 0], 20),  # the short prompt is computed whole, and so is the end of the long one
        ([0, 20], [32, 16], 32),
        ([4, 0], [64, 0], 0),
        ([4, 9], [0, 0], 0),  # filled with padding only
    ],
)
def test_batch_prefill_skips_only_positions_cached_for_every_row(
    paddings: list[int], held: list[int], columns: int
) -> None:
    rows = [Row(padding, torch.zeros(0)) for padding in paddings]
    assert common_columns(rows, held) == columns


def test_chunks_needed_by_a_row_exclude_padding_and_round_up() -> None:
    row = Row(10, torch.zeros(0))
    assert [chunks_needed(row, columns, 16) for columns in (5, 10, 11, 26, 27)] == [0, 0, 1, 1, 2]


def test_separate_prefills_compute_shared_prefix_once() -> None:
    rows = [Row(0, torch.zeros(70)), Row(4, torch.zeros(66)), Row(60, torch.zeros(10))]
    chains = [[b"a", b"b", b"c", b"d"], [b"a", b"b", b"x", b"y"], []]
    assert plan_separate_prefills(rows, chains, set(), 60, 16) == [PromptPart(0, 0, 60), PromptPart(1, 32, 56)]
    assert plan_separate_prefills(rows, chains, {b"a", b"b", b"c"}, 60, 16) == [
        PromptPart(0, 48, 60),
        PromptPart(1, 32, 56),
    ]
    assert plan_separate_prefills(rows, chains, {*chains[0], *chains[1]}, 60, 16) == []


def test_trailing_padding_is_stripped_from_answer() -> None:
    assert without_filling(torch.tensor([5, 6, 2, 0, 0]), 0).tolist() == [5, 6, 2, 0]
    assert without_filling(torch.tensor([5, 6, 2, 2, 2]), 2).tolist() == [5, 6, 2]  # the end token is the pad token
    assert without_filling(torch.tensor([5, 0, 6]), 0).tolist() == [5, 0, 6]
    assert without_filling(torch.tensor([5, 6]), None).tolist() == [5, 6]
    assert without_filling(torch.tensor([0, 0]), 0).tolist() == [0]


# --- reuse -----------------------------------------------------------------------------------------------------------
def test_batch_reuses_chunks_of_single_prompts() -> None:
    """The chunks of a padded row are those of the same prompt alone."""
    mesh = MeshStandIn()
    prompts = [prompt(6 * CHUNK + 3, 1), prompt(4 * CHUNK + 5, 2), prompt(5 * CHUNK + 1, 3)]
    for row in prompts:
        assert ask(mesh, row).tokens_published >= 4 * CHUNK
    result = ask(mesh, *prompts)
    # Row 1 has five uncached tokens, so every row prefills five.
    assert result.tokens_reused_by_row == (6 * CHUNK - 2, 4 * CHUNK, 5 * CHUNK - 4)
    assert result.tokens_reused == sum(result.tokens_reused_by_row)
    assert result.tokens_computed == 3 * 5
    assert result.prompt_tokens == sum(row.shape[1] for row in prompts)
    assert result.bypass_reason is result.mesh_error is None


def test_single_prompt_reuses_chunks_of_a_batch() -> None:
    mesh = MeshStandIn()
    prompts = [prompt(6 * CHUNK + 3, 1), prompt(3 * CHUNK + 5, 2), prompt(CHUNK - 2, 3)]
    first = ask(mesh, *prompts)
    assert first.tokens_reused == 0
    assert ask(mesh, prompts[0]).tokens_reused == 6 * CHUNK
    assert ask(mesh, prompts[1]).tokens_reused == 3 * CHUNK
    follow_up = torch.cat([first.sequences[1:2, 3 * CHUNK - 2 :], prompt(9, seed=5)], dim=1)  # without the padding
    assert torch.equal(follow_up[:, : 3 * CHUNK + 5], prompts[1])
    assert ask(mesh, follow_up).tokens_reused == 3 * CHUNK


def test_kv_cache_of_padded_row_matches_unpadded_prompt() -> None:
    alone, batch = MeshStandIn(), MeshStandIn()
    short = prompt(3 * CHUNK, seed=2)
    ask(alone, short, max_new_tokens=1)
    ask(batch, prompt(5 * CHUNK + 7), short, max_new_tokens=1)
    chain = engine_of(alone).space.chain(short[0])
    assert len(chain) == 3
    for key in chain:
        torch.testing.assert_close(batch.chunks[key], alone.chunks[key], rtol=1e-4, atol=1e-4)
    assert not any(chunk.isnan().any() for chunk in batch.chunks.values())


def test_duplicate_rows_and_shared_prefixes_are_fetched_and_stored_once() -> None:
    mesh = MeshStandIn()
    shared = prompt(3 * CHUNK)
    ends = [torch.cat([shared, prompt(CHUNK + 4, seed)], dim=1) for seed in (2, 3)]
    batch = (ends[0], ends[0], ends[1])
    first = ask(mesh, *batch, max_new_tokens=1)
    assert first.tokens_published == (3 + 2) * CHUNK
    assert len(mesh.chunks) == 5
    second = ask(mesh, *batch)
    assert second.tokens_reused_by_row == (4 * CHUNK,) * 3
    assert sum(hit.count for hit in mesh.hits) == 5


def test_batch_fetches_only_chunks_it_can_reuse() -> None:
    mesh = MeshStandIn()
    ask(mesh, prompt(6 * CHUNK))
    known = torch.cat([prompt(6 * CHUNK), prompt(5, 9)], dim=1)
    mesh.asked.clear()
    result = ask(mesh, known, prompt(6 * CHUNK + 5, seed=7))
    assert result.tokens_reused == 0
    assert not mesh.asked
    # A short uncached row forces the long row to recompute only a few tokens.
    result = ask(mesh, known, prompt(CHUNK - 1, seed=8))
    assert result.tokens_reused_by_row == (5 * CHUNK + 6, 0)


def test_batch_reuses_available_prefix_after_stale_lookup() -> None:
    mesh = MeshStandIn()
    prompts = [prompt(4 * CHUNK + 2, 1), prompt(4 * CHUNK + 2, 2)]
    for row in prompts:
        ask(mesh, row)
    gone = engine_of(mesh).space.chain(prompts[1][0])[2]
    del mesh.chunks[gone]
    mesh.promised = 2
    assert ask(mesh, *prompts).tokens_reused_by_row == (2 * CHUNK, 2 * CHUNK)


def test_single_padded_prompt_reuses_cache() -> None:
    mesh = MeshStandIn()
    single = prompt(3 * CHUNK + 2)
    ask(mesh, single)
    tokens, mask = (part[1:] for part in padded(prompt(5 * CHUNK), single))
    result = engine_of(mesh).generate(tokens, attention_mask=mask, max_new_tokens=NEW, do_sample=False)
    assert result.tokens_reused == 3 * CHUNK
    assert torch.equal(result.answers, ask(mesh, single).answers)


@pytest.mark.long
def test_rows_that_end_early_publish_output_without_padding() -> None:
    prompts = [prompt(2 * CHUNK, 1), prompt(2 * CHUNK, 2)]
    new = 3 * CHUNK
    answers = llama().generate(torch.cat(prompts), max_new_tokens=new, do_sample=False)[:, 2 * CHUNK :]
    end = next(token for token in answers[0, 2:].tolist() if token not in answers[1].tolist())
    mesh = MeshStandIn()
    for _ in range(2):
        result = ask(mesh, *prompts, max_new_tokens=new, eos_token_id=end, pad_token_id=0)
    length = int((result.answers[0] == end).nonzero()[0]) + 1
    assert length < new - CHUNK, "the first row ends early"
    row = result.sequences[0, : 2 * CHUNK + length + 1]
    assert len(mesh.chunks) == len(row) // CHUNK + (5 * CHUNK - 1) // CHUNK


def work_of(engine: MeshModel, *prompts: torch.Tensor) -> tuple[int, Generation]:
    """How many tokens the prefill of a batch takes, padding included: those whose embeddings are looked up."""
    tokens, mask = padded(*prompts)
    functions = torch.nn.functional
    with mock.patch.object(functions, "embedding", wraps=functions.embedding) as embedded:
        result = engine.generate(tokens, attention_mask=mask, max_new_tokens=1, do_sample=False)
    return sum(call.args[0].numel() for call in embedded.call_args_list), result


def test_uncached_prompt_is_prefilled_separately_so_other_rows_reuse_cache() -> None:
    model, mesh = make_llama(), MeshStandIn()
    known = [torch.cat([prompt(6 * CHUNK, seed), prompt(4, 9)], dim=1) for seed in (1, 2, 3)]
    for row in known:
        ask(mesh, row, model=model)
    new = prompt(6 * CHUNK + 4, seed=7)
    work, result = work_of(engine_of(mesh, model), *known, new)
    assert result.tokens_reused_by_row == (6 * CHUNK,) * 3 + (0,)
    assert work == 6 * CHUNK + 4 * 4, "the new prompt alone, then the last four tokens of all"
    assert ask(mesh, *known, new, model=model).tokens_reused_by_row == (6 * CHUNK,) * 4


def test_uncached_shared_prefix_is_prefilled_once() -> None:
    model = make_llama()
    shared = prompt(6 * CHUNK)
    batch = [torch.cat([shared, prompt(tokens, seed=tokens)], dim=1) for tokens in (5, 9, 3)]
    work, result = work_of(engine_of(MeshStandIn(), model), *batch)
    assert work == 6 * CHUNK + 3 * 9
    assert result.tokens_reused == 0
    assert ask(MeshStandIn(), *batch, model=model).tokens_published >= 6 * CHUNK


def test_fully_uncached_batch_prefills_each_token_once() -> None:
    model = make_llama()
    work, _ = work_of(engine_of(MeshStandIn(), model), *(prompt(50, seed) for seed in (1, 2, 3)))
    assert work == 150


@pytest.mark.long
@pytest.mark.parametrize("kind", ["qwen2", "qwen3", "olmo2", "granite", "gpt2", "opt", "gpt_neox"])
def test_padded_batch_works_with_rotary_and_learned_positions(kind: str) -> None:
    """With either kind of position embedding, the first real token of a padded row must have position 0."""
    torch.manual_seed(0)
    sizes = {
        "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 16,
        "vocab_size": 512, "intermediate_size": 64, "ffn_dim": 64, "word_embed_proj_dim": 32,
    }  # fmt: skip
    auto: Any = AutoModelForCausalLM
    model = auto.from_config(AutoConfig.for_model(kind, **sizes, pad_token_id=0, eos_token_id=1)).eval()
    mesh = MeshStandIn()
    prompts = [prompt(4 * CHUNK + 5, 1), prompt(2 * CHUNK + 7, 2)]
    ask(mesh, prompts[1], model=model)
    ask(mesh, *prompts, model=model)
    assert ask(mesh, *prompts, model=model).tokens_reused_by_row == (4 * CHUNK - 2, 2 * CHUNK)


# --- unsupported inputs and failures ---------------------------------------------------------------------------------
def holes(mask: torch.Tensor) -> torch.Tensor:
    changed = mask.clone()
    changed[0, 9] = 0
    return changed


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda mask: mask.flip(1), "padding_side='left'"),
        (holes, "inside a prompt"),
        (lambda mask: mask * 2, "values other than"),
        (lambda mask: mask[:, None, None, :].bool(), "differ in shape"),
        (lambda mask: mask * torch.tensor([[1], [0]]), "a prompt is empty"),
    ],
)
def test_masks_other_than_left_padding_bypass_the_mesh(change: Any, reason: str) -> None:
    mesh = MeshStandIn()
    tokens, mask = padded(prompt(3 * CHUNK), prompt(2 * CHUNK, 2))
    engine = engine_of(mesh)
    options = {"attention_mask": change(mask), "max_new_tokens": 1, "do_sample": False, "pad_token_id": 0}
    try:
        expected = llama().generate(tokens, **options)
    except Exception as error:  # noqa: BLE001 - the caller must get whatever transformers raises for this mask
        with pytest.raises(type(error)):
            engine.generate(tokens, **options)
    else:
        assert torch.equal(engine.generate(tokens, **options).sequences, expected)
    assert [reason in counted for counted in engine.bypasses] == [True]
    assert sum(engine.bypasses.values()) == 1
    assert not mesh.chunks


def test_model_without_position_ids_bypasses_mesh_for_padded_batches() -> None:
    auto: Any = AutoModelForCausalLM
    sizes = {"hidden_size": 32, "n_layer": 2, "n_head": 2, "vocab_size": 512}
    model = auto.from_config(AutoConfig.for_model("bloom", **sizes, pad_token_id=0)).eval()
    mesh = MeshStandIn()
    assert "position_ids" in str(ask(mesh, prompt(40), prompt(20), model=model).bypass_reason)
    assert ask(mesh, prompt(40), prompt(40, 2), model=model).bypass_reason is None


def test_batch_generation_succeeds_and_reports_error_when_agent_fails() -> None:
    mesh = MeshStandIn()
    prompts = [prompt(4 * CHUNK + 2, 1), prompt(3 * CHUNK + 2, 2)]
    ask(mesh, *prompts)
    mesh.fail_at = 2
    broken = ask(mesh, *prompts)
    assert "went away" in str(broken.mesh_error)
    assert broken.tokens_reused_by_row == (CHUNK, 0), "of the second row only the padding is there"
    mesh.error = AgentUnavailableError("gone")
    assert "gone" in str(ask(mesh, *prompts).mesh_error)


def test_lease_expiry_during_batch_load_discards_copied_chunks() -> None:
    mesh = MeshStandIn()
    shared = prompt(4 * CHUNK)
    batch = [torch.cat([shared, prompt(4, seed)], dim=1) for seed in (2, 3, 4)]
    ask(mesh, *batch)
    mesh.ran_out = True
    result = ask(mesh, *batch)  # the copied chunks are recomputed, in one prefill for all three rows
    assert "ran out" in str(result.mesh_error)
    assert result.tokens_reused == 0


def test_bypass_reason_counter_is_bounded() -> None:
    engine = engine_of(MeshStandIn(), make_llama(num_hidden_layers=1))
    for value in range(2, 80):
        engine.generate(prompt(3), max_new_tokens=1, prefill_chunk_size=value)
    assert len(engine.bypasses) <= 65
    assert sum(engine.bypasses.values()) == 78


def test_bypass_reason_names_uncached_prompt_that_prevents_reuse() -> None:
    mesh = MeshStandIn()
    known = prompt(2 * CHUNK)
    assert ask(mesh, known, prompt(2 * CHUNK, seed=2)).bypass_reason is None, "all are new"
    new = [prompt(6 * CHUNK, seed=seed) for seed in (3, 4, 5)]
    result = ask(mesh, known, *new)
    assert result.tokens_reused == 0
    assert "a prompt of the batch is uncached" in str(result.bypass_reason)
