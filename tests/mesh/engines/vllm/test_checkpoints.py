"""Sliding-window KV cache and recurrent states are saved only at checkpoints (selected chunk boundaries).

These tests use real agents. `SimulatedVllm` verifies every byte."""

import contextlib
import functools

import pytest

from kvmesh.engines.vllm.sharding import space_of
from tests.mesh.engines.vllm.fixtures import text
from tests.mesh.engines.vllm.pair import PAGE, Pair, hand_over, patient, sources
from tests.mesh.engines.vllm.pool import HYBRID, WINDOWS
from tests.mesh.engines.vllm.simulated_vllm import CHUNK, SimulatedVllm
from tests.support.waiting import wait_until

__all__ = ["patient"]

INTERVAL = 10 * CHUNK
PROMPT = text(25 * CHUNK + 2)
"""A prompt with checkpoints after 10, 20, 21 and 25 chunks."""


@pytest.fixture(params=[WINDOWS, HYBRID], ids=["windows", "windows and states"])
def begin(request, agents):
    with contextlib.ExitStack() as pairs:
        how = {"kinds": request.param, "blocks": 400, "budget": CHUNK, "checkpoint_tokens": INTERVAL}
        yield lambda **more: pairs.enter_context(contextlib.closing(Pair(agents, **how | more)))


def chains(engine, tokens):
    spaces = [(space_of(cache, "m", "r", "", CHUNK), cache.window) for cache in engine.specs.values()]
    return [(space, space.chain(tokens), window) for space, window in spaces]


def held_ends(pair, name, tokens):
    """The prefix lengths, in chunks, at which a node has a complete checkpoint of the last kind of layers."""
    _, keys, _ = chains(pair.a, tokens)[-1]
    store = pair.agents.entered[name].store
    return pair.agents.do(lambda: [end for end, key in enumerate(keys, 1) if store.get(key)])


@pytest.mark.long
def test_sliding_windows_and_recurrent_states_are_saved_only_at_checkpoints(begin):
    pair = begin()
    request = pair.a.answer(PROMPT, 3 * CHUNK)

    assert held_ends(pair, "a", request.all_token_ids) == [10, 20, 21, 25, 28]


@pytest.mark.long
def test_a_shared_prefix_hits_in_full_from_its_third_use_on(begin):
    pair, prefix = begin(), PROMPT[: 17 * CHUNK]
    pair.answer(pair.a, PROMPT)

    second = pair.answer(pair.b, prefix + text(60, 2))
    assert (sources(second)["peer"], second["misses"][0]["reason"]) == (10 * CHUNK, "absent")

    assert pair.a.pool.reset()
    third = pair.answer(pair.a, prefix + text(60, 3))
    assert sources(third)["computed"] == 60


def test_prefetch_fetches_only_the_last_checkpoint(begin):
    pair = begin()
    pair.answer(pair.a, PROMPT)
    longer = chains(pair.b, PROMPT + text(40, 2))

    pair.agents.do(functools.partial(pair.agents.entered["b"].fetcher.prefetch_set, longer, 10, None))

    wait_until(lambda: held_ends(pair, "b", PROMPT) == [25], 10, "b has the last checkpoint")
    wait_until(lambda: not pair.agents.mesh("b").stats()["fetch"]["flights"], 10, "the prefetch has ended")
    assert pair.b.answer(PROMPT).loaded_tokens == 25 * CHUNK
    assert not pair.b.planner.take_counts()["fetched_bytes"]


@pytest.mark.long
def test_handover_works_when_prefill_engine_hits_its_own_prefix_cache(begin):
    pair = begin()
    assert hand_over(pair, [PROMPT]) == [25 * CHUNK]
    assert pair.b.pool.reset()

    assert hand_over(pair, [PROMPT]) == [25 * CHUNK]


def test_sliding_window_lost_by_agent_is_resaved_from_engine_cache(begin):
    pair = begin(kinds=WINDOWS)
    pair.answer(pair.a, PROMPT)
    pair.agents.do(lambda: [pair.agents.entered["a"].store.delete([key]) for key in chains(pair.a, PROMPT)[1][1]])
    assert not held_ends(pair, "a", PROMPT)

    pair.answer(pair.a, PROMPT)

    assert held_ends(pair, "a", PROMPT) == [25]


@pytest.mark.long
def test_checkpoints_of_a_reused_prompt_are_written_to_disk(begin, tmp_path):
    (tmp_path / "disk").mkdir()
    pair = begin(a={"memory": 64 * PAGE, "disks": (f"{tmp_path / 'disk'}:4MiB",)})
    for prompt in (PROMPT, PROMPT, PROMPT, *(text(200, seed) for seed in range(2, 6))):
        pair.answer(pair.a, prompt)
        assert pair.a.pool.reset()
        wait_until(lambda: not pair.agents.mesh("a").stats()["disk"]["unwritten_chunks"], 10, "it is on disk")

    assert sources(pair.answer(pair.a, PROMPT)) == {"disk": 25 * CHUNK, "computed": 2}


def test_drain_moves_checkpoints_to_peer(begin):
    pair = begin()
    pair.answer(pair.a, PROMPT)

    pair.agents.mesh("a").drain(timeout_s=20)

    assert held_ends(pair, "b", PROMPT) == [10, 20, 21, 25]


@pytest.mark.long
def test_checkpoint_of_retained_prompt_survives_memory_pressure(begin):
    pair = begin(a={"memory": 100 * PAGE})
    pair.answer(pair.a, PROMPT, kv_transfer_params={"kvmesh": {"keep_s": 600}})
    for seed in range(2, 8):
        pair.answer(pair.a, text(200, seed))

    assert pair.b.answer(PROMPT[:-CHUNK] + text(20, 9)).loaded_tokens == 21 * CHUNK


@pytest.mark.long
def test_windows_saved_at_every_chunk_by_older_releases_are_loaded(begin, agents):
    pair = begin()
    kinds = sorted(set(pair.a.pool.kinds.values()), key=lambda kind: (kind.reach is not None, kind.is_state))
    with contextlib.closing(SimulatedVllm(agents.mesh("a"), kinds=kinds, blocks=400, budget=CHUNK)) as dense:
        dense.answer(PROMPT)

    assert pair.a.answer(PROMPT[: 17 * CHUNK + 1]).loaded_tokens == 17 * CHUNK


@pytest.mark.long
@pytest.mark.parametrize("output_tokens", [0, 1, CHUNK + 1, 3 * CHUNK])
def test_paused_engine_becomes_idle_and_saves_the_response_after_it_resumes(begin, output_tokens):
    pair = begin()
    engine = pair.a
    request = engine.ask(PROMPT, 4 * CHUNK)
    while request.num_computed_tokens < INTERVAL or request.num_output_tokens < output_tokens:
        engine.step()

    engine.budget = 0  # as after POST /pause?mode=keep
    wait_until(lambda: engine.step() or not engine.planner.has_active_saves, 10, "the engine is idle")

    engine.budget = CHUNK
    engine.run()
    assert held_ends(pair, "a", request.all_token_ids) == [10, 20, 21, 25, 29]
