"""Multi-worker engines, and engines that must not share KV cache, under vLLM 0.36's real scheduler and planner.

Every loaded byte is verified. Run: ``make test-newest-vllm``."""

from dataclasses import replace

import pytest

planning = pytest.importorskip("vllm.v1.core.kv_cache_planning", reason="it needs vLLM 0.36: make test-newest-vllm")
if not hasattr(planning, "plan_kv_cache"):
    pytest.skip("it needs vLLM 0.36: make test-newest-vllm", allow_module_level=True)

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm.checked_model import CHUNK, _hashes
    from tests.mesh.engines.vllm.families import FAMILIES, Family, full, gqa, mla, window
    from tests.mesh.engines.vllm.family_fixtures import fake_mesh, start, text, traffic

__all__ = ["fake_mesh", "start"]

PLAIN = FAMILIES["Llama 3, Qwen3, Hy3"]
PROMPT = text(8 * CHUNK + 9)
WITH_DCP = {
    name: FAMILIES[name]
    for name in ("Llama 3, Qwen3, Hy3", "DeepSeek V3, Kimi K2", "DeepSeek V3.2, GLM-5", "Kimi Linear, Kimi K3")
} | {"beside a replicated window": Family([full(mla(24)), window(replace(mla(24), dcp_sharded=False), 24)])}
every_family = pytest.mark.parametrize("family", WITH_DCP.values(), ids=WITH_DCP)


# --- decode context parallelism --------------------------------------------------------------------------------------
@every_family
@pytest.mark.parametrize(("dcp", "interleave"), [(2, 1), (2, 16), (4, 4)])
def test_engines_with_decode_context_parallelism_share_kv_cache(start, family, dcp, interleave):
    a, b = (start(family, dcp=dcp, interleave=interleave, budget=128) for _ in range(2))
    assert a.answer(PROMPT) == 0
    assert b.answer(PROMPT) == 8 * CHUNK


@pytest.mark.parametrize("other", [{}, {"dcp": 4}, {"dcp": 2, "interleave": 16}], ids=str)
def test_engines_with_different_dcp_token_layouts_do_not_share(start, other):
    family = FAMILIES["DeepSeek V3, Kimi K2"]
    start(family, dcp=2, chunk_tokens=64).answer(PROMPT)
    assert start(family, chunk_tokens=64, **other).answer(PROMPT) == 0


def test_tail_under_decode_context_parallelism_includes_the_blocks_of_all_ranks(start):
    a, b = (start(PLAIN, dcp=2, chunk_tokens=128, tails=True) for _ in range(2))
    a.answer(text(128 + 2 * 32 + 20))
    assert b.answer(text(128 + 2 * 32 + 20)) == 128 + 2 * 32


@every_family
@pytest.mark.parametrize("ahead", [0, 1], ids=["no draft", "EAGLE"])
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_all_dcp_ranks_load_correct_kv_despite_preemptions_and_partial_loads(
    start, fake_mesh, family, ahead, asynchronous
):
    engines = traffic(start, fake_mesh, family, ahead, dcp=2, interleave=4, ahead=ahead, asynchronous=asynchronous)
    assert sum(engine.loaded_tokens for engine in engines) > 4 * CHUNK
    assert sum(engine.short_loads for engine in engines)


# --- pipeline parallelism --------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("family", "partition"),
    [
        (FAMILIES["Llama 4"], (2, 2)),
        (FAMILIES["Qwen3-Next, Qwen3.5, Nemotron 3"], (3, 1)),
        (FAMILIES["DeepSeek V3.2, GLM-5"], (3, 1)),
        (FAMILIES["DeepSeek V4"], (2, 8)),
    ],
    ids=["no full attention", "no states", "no indexer", "windows alone"],
)
def test_kv_cache_is_shared_even_if_a_pipeline_stage_lacks_a_layer_type(start, family, partition):
    a, b = (start(family, partition=partition) for _ in range(2))
    a.answer(PROMPT)
    assert b.answer(PROMPT) == 8 * CHUNK


def test_middle_pipeline_stage_does_not_load_kv_from_a_different_layer_partition(start):
    """Each stage of the fourth engine has as many layers as that of an earlier one."""
    family = Family([full(gqa(2, 8))] * 8)
    for partition in ((2, 2, 4), (4, 3, 1), (3, 3, 2)):
        start(family, partition=partition).answer(PROMPT)
    assert start(family, partition=(4, 2, 2)).answer(PROMPT) == 0
    assert start(family, partition=(4, 2, 2)).answer(PROMPT) == 8 * CHUNK


# --- different KV cache for the same tokens --------------------------------------------------------------------------
def test_kv_layouts_with_different_layer_order_do_not_share_chunks(start):
    gemma_4 = ([window(gqa(4, 8), 40)] * 5 + [full(gqa(1, 16))]) * 4
    loaded = [start(Family(gemma_4, layout)).answer(PROMPT) for layout in ("LBNHC", "BLHNC", "BLHNC")]
    assert loaded == [0, 0, 8 * CHUNK]


@pytest.mark.parametrize("delta", [7, -3.0])
@pytest.mark.parametrize("plain_follows", [False, True])
def test_kv_computed_with_mrope_position_delta_is_not_served_to_other_requests(start, delta, plain_follows):
    a, b = start(PLAIN), start(PLAIN)
    sequence = a.sequences[a.ask(PROMPT, 4, {"mrope_position_delta": delta}).request_id]
    sequence.hashes = _hashes(sequence.tokens, abs(int(delta)))  # RoPE gives other bytes
    a.run()
    if plain_follows:
        a.answer(PROMPT)
    assert b.answer(PROMPT) == 8 * CHUNK * plain_follows


def test_request_with_nonzero_mrope_position_delta_loads_nothing(start):
    start(PLAIN).answer(PROMPT)
    b = start(PLAIN)
    for delta, loaded in ((7, 0), (0, 8 * CHUNK)):
        b.ask(PROMPT, 4, {"mrope_position_delta": delta})
        b.run()
        assert b.loaded_tokens == loaded
