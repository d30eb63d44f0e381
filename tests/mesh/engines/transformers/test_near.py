"""Splicing with `MeshModel.generate(near=…)`: approximate reuse of KV cache from other positions of other prompts.

Spliced KV cache is never served as exact KV cache."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

import kvmesh
from kvmesh.engines.transformers.geometry import inspect_model
from kvmesh.engines.transformers.model import MeshModel
from kvmesh.engines.transformers.prefill import prefill_buffer
from kvmesh.engines.transformers.splice import verdicts
from kvmesh.engines.transformers.splice.check import Comparison, Prompts, Question, check
from kvmesh.engines.transformers.splice.few_tokens import few_tokens
from kvmesh.engines.transformers.splice.near import PIECE_SEAM_TOKENS
from kvmesh.engines.transformers.splice.splicer import KnownText, Run, Splicer, shared_runs
from kvmesh.engines.transformers.splice.verdicts import Verdict, save_verdict, verdict_file
from tests.mesh.cli.fakes import Cli
from tests.mesh.engines.support import MeshStandIn, build, llama, make_llama, prompt, save_tiny_model
from tests.support.agents import LocalAgents

pytestmark = pytest.mark.model
CHUNK = 32
LOGITS = {"max_new_tokens": 4, "do_sample": False, "return_dict_in_generate": True, "output_logits": True}
PASSED = Verdict(passed=True, equal=1.0, kl=0.0, positions=9, answers=1, lost=0)


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "kvmesh"


def engine_of(mesh: Any, model: Any = None, revision: str = "test", *, passed: bool = True, **more: Any) -> MeshModel:
    def tokenizer(text: str, **_: Any) -> dict[str, list[int]]:
        return {"input_ids": prompt(40, seed=99)[0].tolist()}

    engine = MeshModel(model or llama(), mesh, revision=revision, chunk_tokens=CHUNK, tokenizer=tokenizer, **more)
    if passed:
        save_verdict(engine.space, PASSED)
    return engine


def text(tokens: int, seed: int) -> list[int]:
    found: list[int] = prompt(tokens, seed=seed)[0].tolist()
    return found


def computed(tokens: list[int]) -> torch.Tensor:
    """The exact KV cache of a prompt."""
    geometry = inspect_model(llama())
    state = torch.empty((geometry.layers, 2, geometry.kv_heads, len(tokens), geometry.head_dim))
    prefill_buffer(llama(), state, torch.tensor(tokens), 0)
    return state


# --- shared runs of tokens -------------------------------------------------------------------------------------------
def test_shared_token_runs_are_found_at_any_position() -> None:
    a, b, c = text(40, 1), text(50, 2), text(30, 3)
    known = [KnownText(tokens, torch.empty(0)) for tokens in ([*a, *b], c)]
    assert shared_runs([*b, *c, 7, *a], known) == [Run(0, 0, 40, 50), Run(50, 1, 0, 30), Run(81, 0, 0, 40)]
    assert shared_runs([*b, *c], known, begin=10) == [Run(10, 0, 50, 40), Run(50, 1, 0, 30)]
    assert shared_runs([*a[:23], 1, *a[10:30]], known) == [], "phrases are computed"
    assert shared_runs([], known) == shared_runs(a, []) == []


# --- the spliced KV cache --------------------------------------------------------------------------------------------
@pytest.mark.parametrize("length", [1, 28, 90])
def test_splice_with_no_cached_texts_equals_full_prefill(length: int) -> None:
    tokens = text(length, 1)
    state, count = Splicer(llama(), inspect_model(llama())).splice(tokens, [])
    assert count == length
    torch.testing.assert_close(state, computed(tokens), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("bias", [False, True])
@pytest.mark.parametrize("shape", [(1, 28, 16), (28, 16), (16,), (0, 16)])
@pytest.mark.parametrize("strided", [False, True])
def test_onednn_linear_for_few_tokens_matches_default(shape: tuple[int, ...], bias: bool, strided: bool) -> None:
    layer, rows = torch.nn.Linear(16, 24, bias=bias), torch.randn(shape)
    if strided:
        layer.weight, rows = torch.nn.Parameter(torch.randn(32, 24).T[:, 16:]), torch.randn(*shape, 2)[..., 1]
    with torch.no_grad(), few_tokens(28, rows.dtype, rows.device):
        found = layer(rows)
    assert found.is_contiguous()
    torch.testing.assert_close(found, layer(rows))


def test_splice_after_exact_prefix_stays_exact() -> None:
    tokens = text(90, 1)
    state, count = Splicer(llama(), inspect_model(llama())).splice(tokens, [], computed(tokens)[..., :64, :])
    assert count == 26
    torch.testing.assert_close(state, computed(tokens), rtol=1e-4, atol=1e-4)


def test_repositioned_text_has_exact_kv_in_first_layer_only() -> None:
    """The first layer's keys depend only on the token and its position."""
    a, b = text(40, 1), text(50, 2)
    known = KnownText([*a, *b], computed([*a, *b]))
    state, count = Splicer(llama(), inspect_model(llama())).splice([*b, *a], [known])
    right = computed([*b, *a])
    torch.testing.assert_close(state[0], right[0], rtol=1e-4, atol=1e-4)
    assert count == 2 * known.seam + 1, "none of them is at the beginning in both prompts; and the last token"
    assert not torch.allclose(state[1], right[1], atol=1e-3), "the second one saw another text before it"


def test_repositioning_keys_does_not_apply_yarn_scaling_twice() -> None:
    yarn = {"rope_type": "yarn", "rope_theta": 1e6, "factor": 4.0, "original_max_position_embeddings": 512}
    model = build("qwen3", rope_parameters=yarn, max_position_embeddings=2048)
    a, b, compute = list(range(3, 33)), list(range(33, 60)), Comparison(model, None).compute
    state, count = Splicer(model, inspect_model(model)).splice([*b, *a], [KnownText(a, compute(a), seam=0)])
    assert count == len(b) + 1
    torch.testing.assert_close(state[0], compute([*b, *a])[0], rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("kind", ["llama", "qwen2", "qwen3", "mistral"])
def test_gap_between_spliced_texts_matches_model_prefill(kind: str, attention: str, autocast: bool) -> None:
    model = build(kind, sliding_window=None)
    model.set_attn_implementation(attention)
    splicer, tokens = Splicer(model, inspect_model(model)), [3 + index * index % 59 for index in range(100)]
    right = Comparison(model, None).compute(tokens)
    end = KnownText(tokens[60:], right[..., 60:, :], first=60, seam=0)
    with torch.autocast("cpu", enabled=autocast):
        state, count = splicer.splice(tokens, [end], right[..., :30, :])
    assert count == 30 + 1, "the last token is always computed"
    assert (state - right).norm() <= (0.02 if autocast else 1e-5) * right.norm()


@pytest.mark.parametrize(
    ("kind", "changes", "reason"),
    [
        ("mistral", {"sliding_window": 16}, "a sliding window"),
        ("gpt2", {"n_embd": 32, "n_layer": 2, "n_head": 2}, "not use RoPE"),
        ("cohere", {}, "does not rotate K"),
    ],
)
def test_splicer_rejects_model_whose_keys_cannot_be_repositioned(
    kind: str, changes: dict[str, Any], reason: str
) -> None:
    model = build(kind, **changes)
    with pytest.raises(kvmesh.UnsupportedModelError, match=reason):
        Splicer(model, inspect_model(model))


# --- the engine ------------------------------------------------------------------------------------------------------
def test_warmed_documents_are_reused_in_any_order() -> None:
    mesh = MeshStandIn()
    front, a, b, question = text(20, 1), text(60, 2), text(70, 3), text(9, 4)
    assert engine_of(mesh).warm([a, b], front=front) > 0
    engine = engine_of(mesh)
    assert engine.warm([a, b], front=front) == 0, "the mesh has them"
    ids = torch.tensor([[*front, *b, *a, *question]])
    result = engine.generate(ids, near=[a, b], max_new_tokens=4, do_sample=False)
    assert result.sequences.shape[1] == ids.shape[1] + 4
    assert result.tokens_spliced == len(a) - PIECE_SEAM_TOKENS, "its end, too; the first document is exact"
    assert result.tokens_computed == PIECE_SEAM_TOKENS + len(question)
    assert result.tokens_computed + result.tokens_reused == ids.shape[1]


@pytest.mark.parametrize("front", [0, 16, 21, 80])
@pytest.mark.parametrize("earlier", [False, True], ids=["", "an earlier prompt has the front"])
@pytest.mark.parametrize("kept", [70, 40], ids=["whole", "its end has changed"])
def test_common_prefix_and_first_document_are_reused_exactly_not_spliced(front: int, earlier: bool, kept: int) -> None:
    engine, before, document = engine_of(MeshStandIn()), text(front, 1), text(70, 2)
    engine.warm([document], front=before)
    if earlier:
        engine.generate(torch.tensor([[*before, *text(40, 5)]]), max_new_tokens=1)
    ids = torch.tensor([[*before, *document[:kept], *text(9, 3)]])
    result = engine.generate(ids, near=[document], **LOGITS)
    assert (result.tokens_reused, result.tokens_spliced) == (front + kept, 0)
    torch.testing.assert_close(result.output.logits, llama().generate(ids, **LOGITS).logits, rtol=1e-3, atol=1e-3)


def test_cached_tokens_that_continue_an_identical_prefix_are_not_recomputed() -> None:
    tokens = text(90, 1)
    known = KnownText(tokens[:80], computed(tokens[:80]))
    assert Splicer(llama(), inspect_model(llama())).splice(tokens, [known], known.state[..., :32, :])[1] == 10


def composed(engine: MeshModel) -> tuple[torch.Tensor, list[list[int]]]:
    """Warm some documents. Returns a prompt that contains them with other tokens in between, and the documents."""
    front, documents = text(20, 1), [text(60, seed) for seed in (2, 3, 4)]
    engine.warm(documents, front=front)
    return torch.tensor([[*front, *documents[2], *documents[0], *documents[1], *text(9, 5)]]), documents


def test_spliced_prompt_needs_one_forward_pass_for_first_token(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = engine_of(MeshStandIn(), make_llama())
    ids, documents = composed(engine)
    engine.generate(ids, near=documents, max_new_tokens=1)  # the first call checks that keys can be repositioned
    passes, embed = [], torch.embedding
    monkeypatch.setattr(torch, "embedding", lambda *given: (passes.append(given[1].shape[1]), embed(*given))[1])
    engine.generate(ids, near=documents, max_new_tokens=3)
    assert passes == [2 * PIECE_SEAM_TOKENS + 9, 1, 1]


@pytest.mark.long
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("borrows", [False, True], ids=["own state", "a sibling's"])
def test_accuracy_check_uses_same_kv_cache_as_generate(attention: str, borrows: bool) -> None:
    def tokenizer(words: str, **_: Any) -> dict[str, list[int]]:
        return {"input_ids": [3 + byte for byte in words.encode()]}

    tokenizer.decode = str
    mesh, model, other = MeshStandIn(), make_llama(), make_llama(seed=5) if borrows else None
    model.set_attn_implementation(attention)
    texts = {name: bytes(97 + token % 26 for token in text(60, seed)).decode() for seed, name in enumerate("abc")}
    measured = check(model, tokenizer, texts, [Question("why?")], other)

    engine, prompts = MeshModel(model, mesh, tokenizer=tokenizer), Prompts(measured, texts)
    warmer = MeshModel(other, mesh, tokenizer=tokenizer) if borrows else engine
    documents, sibling = list(prompts.documents.values()), warmer.space if borrows else None
    warmer.warm(documents, front=prompts.front)
    save_verdict(engine.space, PASSED, sibling)
    reference = measured.reference(prompts.prompt(list(texts), "why?"))
    ids = torch.tensor([reference.prompt])
    same_reply = {"prefix_allowed_tokens_fn": lambda _, so_far: [reference.reply[len(so_far) - ids.shape[1]]]}
    asked = LOGITS | same_reply | {"max_new_tokens": len(reference.reply)}
    logits = torch.cat(engine.generate(ids, near=documents, sibling=sibling, **asked).output.logits).log_softmax(-1)
    assert measured.kl > 0.01
    assert float((reference.logits.exp() * (reference.logits - logits)).sum()) == pytest.approx(measured.kl, rel=0.01)
    if not borrows:
        assert check(model, tokenizer, {"a": texts["a"]}, []).kl > 0.01, "a single document is spliced, too"


def test_splicing_does_not_affect_output_of_concurrent_generate_calls() -> None:
    engine = engine_of(MeshStandIn(), make_llama())
    ids, documents = composed(engine)
    alone, exact = engine.generate(ids, near=documents, **LOGITS), llama().generate(ids[:, :CHUNK], **LOGITS)
    others = []

    class Streamer:
        """Gets the prompt before the first pass, and each token after its pass."""

        def put(self, _: Any) -> None:
            with ThreadPoolExecutor(1) as thread:
                others.append(thread.submit(engine.generate, ids[:, :CHUNK], **LOGITS).result())

        def end(self) -> None:
            pass

    beside = engine.generate(ids, near=documents, streamer=Streamer(), **LOGITS)
    assert len(others) == 1 + LOGITS["max_new_tokens"]
    for other in others:
        assert other.bypass_reason is None
        torch.testing.assert_close(other.output.logits, exact.logits)
    torch.testing.assert_close(beside.output.logits, alone.output.logits)


@pytest.mark.parametrize("where", ["embedding", "multinomial"], ids=["in the first pass", "after it"])
def test_failed_splice_leaves_no_forward_hooks_or_torch_function_modes(
    where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = engine_of(MeshStandIn(), make_llama())
    ids, documents = composed(engine)
    engine.generate(ids, near=documents, max_new_tokens=1)
    monkeypatch.setattr(torch, where, lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        engine.generate(ids, near=documents, max_new_tokens=1, do_sample=True)
    assert not engine.model._forward_pre_hooks
    assert not engine.model._forward_hooks
    assert not torch.overrides._get_current_function_mode_stack()


def test_warm_refuses_training_mode_and_autocast() -> None:
    mesh = MeshStandIn()
    engine = engine_of(mesh)
    engine.model.train()
    try:
        with pytest.raises(kvmesh.UnsupportedModelError, match="training mode"):
            engine.warm([text(60, 1)])
    finally:
        engine.model.eval()
    with torch.autocast("cpu"), pytest.raises(kvmesh.UnsupportedModelError, match="autocast"):
        engine.warm([text(60, 1)])
    assert engine.warm([text(60, 1)]) > 0


def test_near_documents_absent_from_the_prompt_are_not_loaded() -> None:
    mesh = MeshStandIn()
    engine, texts = engine_of(mesh), [text(60, seed) for seed in range(1, 9)]
    engine.warm(texts, front=[5])
    mesh.asked.clear()
    result = engine.generate(torch.tensor([[5, *texts[4], *texts[1], 7]]), near=texts, max_new_tokens=1)
    assert len(mesh.asked) == 3, "an earlier prompt that begins alike, and each document once"
    assert result.tokens_reused == 1 + 2 * 60 - PIECE_SEAM_TOKENS


@pytest.mark.slow  # two agents
def test_spliced_call_reports_what_was_fetched_from_peers(agents: LocalAgents) -> None:
    front, documents = text(20, 9), [text(60, 1), text(70, 2)]
    a, b = agents.start("a"), agents.start("b", join=("a",))
    agents.wait_alive(b, "a")
    engine_of(agents.mesh("a")).warm(documents, front=front)
    held = agents.do(lambda: [key for key, _ in a.journal.holdings.items()])
    agents.wait(b, lambda: all(b.node.discovery.map.has("a", key) for key in held))
    engine = engine_of(agents.mesh("b"), deadline_s=20)
    tokens = torch.tensor([[*front, *documents[1], *documents[0], 7]])
    first, second = (engine.generate(tokens, near=documents, max_new_tokens=1) for _ in range(2))
    assert first.tokens_fetched >= first.tokens_reused > 140
    assert first.bytes_moved == first.tokens_fetched * engine.space.chunk_bytes // CHUNK
    assert (second.tokens_reused, second.tokens_fetched, second.bytes_moved) == (first.tokens_reused, 0, 0)


def test_spliced_call_reports_load_errors_once() -> None:
    mesh, documents = MeshStandIn(), [text(60, 1), text(70, 2)]
    engine = engine_of(mesh)
    engine.warm(documents, front=[5])
    mesh.fail_at = 1
    result = engine.generate(torch.tensor([[5, *documents[1], *documents[0], 7]]), near=documents, max_new_tokens=1)
    assert 0 < result.tokens_reused < 60
    assert result.mesh_error is not None
    assert result.mesh_error.count(";") == 0


def test_warm_raises_before_prefill_if_agent_is_unavailable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an agent, the prefill would be wasted."""
    with engine_of(tmp_path / "none.sock") as engine:
        monkeypatch.setattr("kvmesh.engines.transformers.splice.reuse.forward_pass", pytest.fail)
        with pytest.raises(kvmesh.KVMeshError, match="kvmesh agent"):
            engine.warm([text(60, 1)])


def test_warm_stops_when_agent_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def put(*_: Any) -> None:
        raise kvmesh.AgentUnavailableError("the agent went away")

    mesh = MeshStandIn()
    monkeypatch.setattr(mesh, "put", put)
    with pytest.raises(kvmesh.KVMeshError, match="went away"):
        engine_of(mesh).warm([text(60, 1), text(60, 2)])
    assert len(mesh.asked) == 1


def test_splicing_works_after_dtype_conversion() -> None:
    engine = MeshModel(make_llama(seed=3), MeshStandIn(), chunk_tokens=CHUNK)
    tokens = text(96, 1)
    for dtype in (torch.float32, torch.bfloat16):
        engine.model.to(dtype)
        save_verdict(engine.space, PASSED)
        engine.generate(torch.tensor([tokens]), max_new_tokens=1)
        assert engine.generate(torch.tensor([[7, *tokens]]), near=[tokens], max_new_tokens=1).tokens_spliced > 0


def test_saved_accuracy_check_result_applies_under_custom_model_name() -> None:
    save_verdict(MeshModel(make_llama(seed=3), MeshStandIn()).space, PASSED)
    engine = MeshModel(make_llama(seed=3), MeshStandIn(), name="ours")
    assert engine.generate(torch.tensor([text(60, 1)]), near=[text(60, 1)], max_new_tokens=1).sequences.shape[1] == 61


def test_kv_cache_derived_from_splicing_is_never_served_to_exact_requests() -> None:
    mesh = MeshStandIn()
    a, b = text(70, 2), text(70, 3)
    engine = engine_of(mesh)
    engine.generate(torch.tensor([[*a, *b]]), max_new_tokens=2, do_sample=False)
    other = torch.tensor([[*b, *a, 5]])
    spliced = engine.generate(other, near=[[*a, *b]], max_new_tokens=2, do_sample=False)
    assert spliced.tokens_spliced > 0
    assert spliced.tokens_published > 0
    longer = torch.tensor([[*spliced.sequences[0].tolist(), *text(9, 7)]])
    again = engine.generate(longer, near=[spliced.sequences[0]], max_new_tokens=2, do_sample=False)
    assert again.tokens_spliced == 128, "the next turn goes on from there"
    exact = engine_of(mesh).generate(other, max_new_tokens=8, do_sample=False)
    assert exact.tokens_reused == 0
    assert torch.equal(exact.sequences, llama().generate(other, max_new_tokens=8, do_sample=False))


def test_generate_with_near_rejects_model_without_passed_accuracy_check(state: Path) -> None:
    engine = engine_of(MeshStandIn(), passed=False)
    ids = torch.tensor([text(60, 1)])
    with pytest.raises(kvmesh.UncheckedModelError, match="was not checked with this model: run `kvmesh check"):
        engine.generate(ids, near=[text(60, 1)], max_new_tokens=2)
    save_verdict(engine.space, Verdict(passed=False, equal=0.5, kl=2.0, positions=9, answers=1, lost=1))
    with pytest.raises(kvmesh.UncheckedModelError, match="has failed the check"):
        engine.generate(ids, near=[text(60, 1)], max_new_tokens=2)
    assert verdict_file().parent == state
    verdict_file().write_text("{")
    with pytest.raises(kvmesh.UncheckedModelError, match="was not checked"):
        engine.generate(ids, near=[text(60, 1)], max_new_tokens=2)


@pytest.mark.long
def test_unchecked_model_error_suggests_command_for_this_model(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = save_tiny_model(tmp_path / "model", "what do these documents say about the mill and the wheel")
    (tmp_path / "DOCUMENT…").write_text("the mill and the wheel " * 30)
    monkeypatch.chdir(tmp_path)
    engine = MeshModel(AutoModelForCausalLM.from_pretrained(folder, dtype="bfloat16"), MeshStandIn())
    ids = prompt(60) % 9
    with pytest.raises(kvmesh.UncheckedModelError) as refused:
        engine.generate(ids, near=[ids[0]], max_new_tokens=2)
    command = str(refused.value).split("`")[1].split()
    (tmp_path / "Q.jsonl").write_text('{"question": "what", "answer": "mill"}')
    monkeypatch.setattr("kvmesh.engines.transformers.splice.check.has_fact", lambda _, fact: bool(fact))
    ran = Cli(capsys, monkeypatch)(*command[1:], "--equal", "0", "--lost", "1")
    assert ran.code == 0, ran.err
    assert Cli(capsys, monkeypatch)(*command[1:-2], "--equal", "0").code == 1, "no answers; the pass stays"
    engine.generate(ids, near=[ids[0]], max_new_tokens=2)


@pytest.mark.parametrize("flags", [("--dtype", "bits"), ("--device", "nowhere"), ("--device", "cuda")])
def test_check_command_rejects_flags_that_host_does_not_support(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, flags: tuple[str, str]
) -> None:
    if flags[1] == "cuda" and torch.cuda.is_available():
        pytest.skip("this host has a GPU")
    llama().save_pretrained(tmp_path / "model")
    (tmp_path / "text").write_text("the mill")
    ran = Cli(capsys, monkeypatch)("check", tmp_path / "model", tmp_path / "text", *flags)
    assert ran.code == 2
    assert " ".join(flags) in ran.err
    assert "bug" not in ran.err


def test_a_model_without_its_tokenizer_cannot_be_checked(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    llama().save_pretrained(tmp_path / "model")
    (tmp_path / "text").write_text("the mill")
    for folder, says in (("model", "the tokenizer of"), ("none", "the model")):
        ran = Cli(capsys, monkeypatch)("check", tmp_path / folder, tmp_path / "text")
        assert ran.code == 2
        assert f"{says} '{tmp_path / folder}' cannot be loaded" in ran.err


def test_accuracy_check_passed_without_questions_is_accepted_with_a_warning(caplog):
    verdicts._warn_of_no_answers.cache_clear()
    save_verdict((engine := engine_of(MeshStandIn())).space, Verdict(True, 1.0, 0.0, 1, 0, 0))
    engine.generate(torch.tensor([text(96, 1)]), near=[text(96, 1)], max_new_tokens=1)
    assert "check it again with --questions" in caplog.text


def test_cross_model_reuse_needs_its_own_accuracy_check() -> None:
    mesh, tokens = MeshStandIn(), text(96, 1)
    other = MeshModel(make_llama(seed=5), mesh, revision="other", chunk_tokens=CHUNK)
    other.generate(torch.tensor([tokens]), max_new_tokens=1)
    engine, ids = engine_of(mesh), torch.tensor([[7, *tokens]])
    with pytest.raises(kvmesh.UncheckedModelError, match="--sibling MODEL"):
        engine.generate(ids, near=[tokens], sibling=other.space, max_new_tokens=1)
    save_verdict(engine.space, PASSED, other.space)
    assert engine.generate(ids, near=[tokens], sibling=other.space, max_new_tokens=1).tokens_spliced == 96 - 16 - 1
    smaller = MeshModel(make_llama(num_hidden_layers=1), mesh, revision="small", chunk_tokens=CHUNK).space
    save_verdict(engine.space, PASSED, smaller)
    with pytest.raises(kvmesh.CallerError, match="differ in shape"):
        engine.generate(ids, near=[tokens], sibling=smaller, max_new_tokens=1)


@pytest.mark.parametrize("front", [text(20, 8), []], ids=["a front", "no front"])
@pytest.mark.parametrize("warmer", ["another process", "a sibling"])
@pytest.mark.parametrize("earlier", [False, True], ids=["documents", "and an earlier prompt that is gone"])
def test_documents_that_another_engine_has_warmed_are_found(front: list[int], warmer: str, earlier: bool) -> None:
    mesh, documents = MeshStandIn(), [text(70, 1), text(90, 2)]
    engine = engine_of(mesh)
    other = engine_of(mesh) if warmer == "another process" else engine_of(mesh, make_llama(seed=5), "other")
    assert other.warm(documents, front=front)
    sibling = other.space if warmer == "a sibling" else None
    save_verdict(engine.space, PASSED, sibling)
    ids = [*front, *documents[1], *documents[0], *text(9, 3)]
    texts = [*documents, *[ids[:-5]] * earlier]
    result = engine.generate(torch.tensor([ids]), near=texts, sibling=sibling, max_new_tokens=1)
    assert result.tokens_spliced == 70 - PIECE_SEAM_TOKENS + (90 - PIECE_SEAM_TOKENS if sibling else 0)
    assert result.tokens_reused - result.tokens_spliced == (0 if sibling else len(front) + 90), "exact is only our own"


def test_documents_warmed_after_another_prefix_are_recomputed() -> None:
    mesh, document = MeshStandIn(), text(70, 1)
    assert engine_of(mesh).warm([document], front=text(20, 8))
    ids = torch.tensor([[*text(20, 9), *document, 7]])
    assert engine_of(mesh).generate(ids, near=[document], max_new_tokens=1).tokens_spliced == 0


def test_generate_with_near_rejects_batched_input() -> None:
    with pytest.raises(kvmesh.CallerError, match="one prompt at a time"):
        engine_of(MeshStandIn()).generate(prompt(60).repeat(2, 1), near=[text(60, 1)], max_new_tokens=2)
