"""Engines of several workers, and engines that must not share, under vLLM 0.36's own scheduler and planner, with every
byte compared: ``make test-newest-vllm``."""

from dataclasses import replace

import pytest

planning = pytest.importorskip("vllm.v1.core.kv_cache_planning", reason="it needs vLLM 0.36: make test-newest-vllm")
if not hasattr(planning, "plan_kv_cache"):
    pytest.skip("it needs vLLM 0.36: make test-newest-vllm", allow_module_level=True)

if True:  # after the check
    from tests.mesh.engines.vllm.families import FAMILIES, Family, full, gqa, mla, window
    from tests.mesh.engines.vllm.real_world import CHUNK, _hashes
    from tests.mesh.engines.vllm.test_families import PLAIN, shelf, start, text, traffic

__all__ = ["shelf", "start"]

PROMPT = text(8 * CHUNK + 9)
WITH_DCP = {
    name: FAMILIES[name]
    for name in ("Llama 3, Qwen3, Hy3", "DeepSeek V3, Kimi K2", "DeepSeek V3.2, GLM-5", "Kimi Linear, Kimi K3")
} | {"beside a replicated window": Family([full(mla(24)), window(replace(mla(24), dcp_sharded=False), 24)])}
every_family = pytest.mark.parametrize("family", WITH_DCP.values(), ids=WITH_DCP)


# --- decode context parallelism --------------------------------------------------------------------------------------
@every_family
@pytest.mark.parametrize(("dcp", "interleave"), [(2, 1), (2, 16), (4, 4)])
def test_engines_with_decode_context_parallelism_share(start, family, dcp, interleave):
    a, b = (start(family, dcp=dcp, interleave=interleave, budget=128) for _ in range(2))
    assert a.answer(PROMPT) == 0
    assert b.answer(PROMPT) == 8 * CHUNK


@pytest.mark.parametrize("other", [{}, {"dcp": 4}, {"dcp": 2, "interleave": 16}], ids=str)
def test_engines_with_different_dcp_token_layouts_do_not_share(start, other):
    family = FAMILIES["DeepSeek V3, Kimi K2"]
    start(family, dcp=2, chunk_tokens=64).answer(PROMPT)
    assert start(family, chunk_tokens=64, **other).answer(PROMPT) == 0


def test_a_tail_has_the_blocks_of_all_ranks(start):
    a, b = (start(PLAIN, dcp=2, chunk_tokens=128, tails=True) for _ in range(2))
    a.answer(text(128 + 2 * 32 + 20))
    assert b.answer(text(128 + 2 * 32 + 20)) == 128 + 2 * 32


@every_family
@pytest.mark.parametrize("ahead", [0, 1], ids=["no draft", "EAGLE"])
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_no_rank_gets_a_wrong_byte_with_preemptions_and_partial_loads(start, shelf, family, ahead, asynchronous):
    engines = traffic(start, shelf, family, ahead, dcp=2, interleave=4, ahead=ahead, asynchronous=asynchronous)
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
def test_a_stage_without_some_kind_of_layers_shares(start, family, partition):
    a, b = (start(family, partition=partition) for _ in range(2))
    a.answer(PROMPT)
    assert b.answer(PROMPT) == 8 * CHUNK


def test_a_middle_stage_does_not_load_the_layers_of_another_partition(start):
    """Each stage of the fourth engine has as many layers as that of an earlier one."""
    family = Family([full(gqa(2, 8))] * 8)
    for partition in ((2, 2, 4), (4, 3, 1), (3, 3, 2)):
        start(family, partition=partition).answer(PROMPT)
    assert start(family, partition=(4, 2, 2)).answer(PROMPT) == 0
    assert start(family, partition=(4, 2, 2)).answer(PROMPT) == 8 * CHUNK


# --- other bytes for the same tokens ---------------------------------------------------------------------------------
def test_layouts_that_order_the_layers_differently_do_not_mix(start):
    gemma_4 = ([window(gqa(4, 8), 40)] * 5 + [full(gqa(1, 16))]) * 4
    loaded = [start(Family(gemma_4, layout)).answer(PROMPT) for layout in ("LBNHC", "BLHNC", "BLHNC")]
    assert loaded == [0, 0, 8 * CHUNK]


@pytest.mark.parametrize("delta", [7, -3.0])
@pytest.mark.parametrize("plain_follows", [False, True])
def test_shifted_positions_reach_no_other_request(start, delta, plain_follows):
    a, b = start(PLAIN), start(PLAIN)
    sequence = a.sequences[a.ask(PROMPT, 4, {"mrope_position_delta": delta}).request_id]
    sequence.hashes = _hashes(sequence.tokens, abs(int(delta)))  # RoPE gives other bytes
    a.run()
    if plain_follows:
        a.answer(PROMPT)
    assert b.answer(PROMPT) == 8 * CHUNK * plain_follows


def test_a_request_with_shifted_positions_loads_nothing(start):
    start(PLAIN).answer(PROMPT)
    b = start(PLAIN)
    for delta, loaded in ((7, 0), (0, 8 * CHUNK)):
        b.ask(PROMPT, 4, {"mrope_position_delta": delta})
        b.run()
        assert b.loaded_tokens == loaded
