"""Tails (the full vLLM blocks after a prompt's last full chunk), tested in the simulated engine.

`test_families` covers them under vLLM's real scheduler."""

import json
import random

import pytest

from kvmesh.base.limits import TAIL_TTL_S
from kvmesh.keys.descriptions import describe, mismatch_notes
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.mesh.engines.vllm.pool import BLOCK
from tests.mesh.engines.vllm.simulated_vllm import CHUNK, SimulatedVllm
from tests.support.waiting import wait_until

PROMPT = random.Random(0).choices(range(1000), k=3 * CHUNK + BLOCK + 1)


@pytest.fixture
def fake_mesh():
    return FakeMesh()


@pytest.fixture
def start(fake_mesh, caplog):
    engines = []

    def begin(**how):
        engines.append(SimulatedVllm(fake_mesh, **{"tails": True, **how}))
        return engines[-1]

    yield begin
    for engine in engines:
        engine.close()
    assert "internal error" not in caplog.text


def tails(fake_mesh):
    return [key for key, ttl_s in fake_mesh.ttls.items() if ttl_s]


@pytest.mark.parametrize(
    ("writer", "reader"),
    [({}, {}), ({"tp": 2}, {}), ({}, {"tp": 4}), ({"tp": 2, "stages": 2}, {"stages": 2}), ({"ahead": 1}, {"ahead": 1})],
    ids=str,
)
def test_next_turn_loads_the_tail_blocks_after_the_last_full_chunk(start, writer, reader):
    start(**writer).answer(PROMPT, 1)
    assert start(**reader).answer([*PROMPT, 1, 2, 3]).loaded_tokens == 3 * CHUNK + BLOCK


def test_tail_excludes_partial_blocks_and_is_stored_with_a_ttl(start, fake_mesh):
    start().answer(PROMPT[: 3 * CHUNK + BLOCK - 1], 1)
    assert not tails(fake_mesh)
    start().answer(PROMPT, 1)
    assert [fake_mesh.ttls[key] for key in tails(fake_mesh)] == [TAIL_TTL_S]


def test_tail_does_not_match_a_prompt_with_a_different_prefix(start):
    start().answer(PROMPT, 1)
    start().answer(other := [7, *PROMPT[1 : 3 * CHUNK], 1], 1)
    assert start().answer([*other[:-1], *PROMPT[3 * CHUNK :]]).loaded_tokens == 3 * CHUNK


@pytest.mark.parametrize("is_same_engine", [True, False], ids=["its own hit", "a hit in the mesh"])
def test_tail_of_a_shared_prefix_is_saved_after_a_cache_hit_on_that_prefix(start, is_same_engine):
    def prompt(number):
        return [*PROMPT[:-1], *[number] * (BLOCK + 1)]

    a = start()
    a.answer(prompt(1), 1)
    (a if is_same_engine else start()).answer(prompt(2), 1)
    assert start().answer(prompt(3)).loaded_tokens == 3 * CHUNK + BLOCK


def test_prompts_diverging_after_a_shared_prefix_save_only_one_speculative_tail(start, fake_mesh):
    a = start()
    for number in range(4):
        a.answer([*PROMPT[: 3 * CHUNK], *[number] * (CHUNK + 1)], 1)
    assert len(tails(fake_mesh)) == 1


def test_failed_tail_load_still_uses_the_loaded_full_chunks(start, fake_mesh):
    start().answer(PROMPT, 1)
    fake_mesh.faults = ["", "gone"]
    start().answer(PROMPT)
    assert [len(keys) for keys in fake_mesh.gets] == [3, 1]
    wait_until(lambda: len(fake_mesh.requests) == 2, 10, "both are reported")
    assert sorted(report["loaded_tokens"] for report in fake_mesh.requests) == [0, 3 * CHUNK]


def test_no_tail_is_loaded_after_a_partial_load(start, fake_mesh):
    start().answer(PROMPT, 1)
    fake_mesh.faults = ["short"]
    start().answer(PROMPT)
    assert [len(keys) for keys in fake_mesh.gets] == [3]


def test_purge_by_label_covers_the_tail(start, fake_mesh):
    a = start()
    a.ask(PROMPT, 1, kv_transfer_params={"kvmesh": {"label": "x", "keep_s": 2 * TAIL_TTL_S}})
    a.run()
    (tail,) = tails(fake_mesh)
    wait_until(lambda: ((tail,), 2 * TAIL_TTL_S, "x") in fake_mesh.kept, 10, "the agent is told")
    assert fake_mesh.ttls[tail] == 2 * TAIL_TTL_S


def test_tail_namespace_is_not_reported_as_a_settings_mismatch(start, fake_mesh):
    start().answer(PROMPT, 1)
    whole, tail = fake_mesh.spaces.values()
    assert mismatch_notes(whole, [json.dumps(describe(tail)).encode()]) == []
    assert mismatch_notes(tail, [json.dumps(describe(whole)).encode()]) == []
