"""Preempted requests resume with correct output, and their chunks eventually reach the mesh."""

from __future__ import annotations

import dataclasses

import pytest

from tests.mesh.engines.vllm import fixtures
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.mesh.engines.vllm.fixtures import Start, text
from tests.mesh.engines.vllm.pool import HYBRID, PLAIN, WINDOWS, Kind
from tests.mesh.engines.vllm.simulated_vllm import CHUNK, SimulatedVllm
from tests.support.waiting import wait_until

fake_mesh, start = fixtures.fake_mesh, fixtures.start

CHUNKS = 7
"""The chunks that a request has saved when it is preempted."""


def test_preempted_requests_resume_with_correct_output(start: Start) -> None:
    """A resumed request has different blocks, and the connector's earlier offer to load is void."""
    right = [start(blocks=300).answer(text(30, seed), 40).all_token_ids for seed in range(6)]
    small = start(blocks=36, shares=False)
    requests = [small.ask(text(30, seed), 40) for seed in range(6)]
    small.run()
    assert sum(request.num_preemptions for request in requests) > 0
    assert [request.all_token_ids for request in requests] == right


def test_preempted_request_retries_saves_whose_blocks_were_overwritten(start: Start, fake_mesh: FakeMesh) -> None:
    a = start(blocks=36)
    fake_mesh.put_gate.clear()
    requests = [a.ask(text(30, seed), 40) for seed in range(6)]
    try:
        while not any(request.num_preemptions for request in requests):
            a.step()
        for _ in range(5):
            a.step()
    finally:
        fake_mesh.put_gate.set()
    a.run()
    # Even if the first attempts were cancelled, most chunks are saved in the end.
    assert len(fake_mesh.puts) == len(set(fake_mesh.puts)) > 6 * 4


def preempt_when_saved(engine: SimulatedVllm, fake_mesh: FakeMesh) -> list[bytes]:
    """Run a request until the mesh has `CHUNKS` of its chunks, and preempt it. Returns their full-attention keys."""
    request = engine.ask(text(50), answer_tokens=30)
    engine.wait_lookups()  # a save-only engine would not wait for the lookup, and would save later
    while request.num_tokens < CHUNKS * CHUNK + 4:
        engine.step()
    # No step is taken meanwhile: on a slow machine the request would get more chunks.
    wait_until(lambda: len(fake_mesh.chunks) == CHUNKS * len(engine.specs), 10, "all is saved")
    engine._preempt(request, {})
    return engine.planner._requests[request.request_id].keys[0, 0][:CHUNKS]


@pytest.mark.parametrize("kinds", [PLAIN, WINDOWS])
@pytest.mark.parametrize("shares", [False, True], ids=["computed again", "from the prefix cache"])
@pytest.mark.parametrize("left", [0, 3, CHUNKS - 1])
def test_chunks_lost_during_preemption_are_saved_again(
    start: Start, fake_mesh: FakeMesh, kinds: tuple[Kind, ...], left: int, *, shares: bool
) -> None:
    """Without the lost prefix, no engine could use the chunks that the request saves next."""
    a = start(kinds=kinds, blocks=200, shares=shares)
    keys = preempt_when_saved(a, fake_mesh)
    for key in keys[left:]:
        del fake_mesh.chunks[key]
    a.run()
    assert fake_mesh.chunks.keys() >= set(keys)


@pytest.mark.parametrize("kinds", [PLAIN, WINDOWS])
@pytest.mark.parametrize("left", [0, 2, 3])
def test_chunks_lost_during_load_are_saved_again(
    start: Start, fake_mesh: FakeMesh, kinds: tuple[Kind, ...], left: int
) -> None:
    """The load delivers 3 chunks. A sliding-window model looks them up and loads them again, when they may be gone."""
    a = start(kinds=kinds, blocks=200, shares=False)
    keys = preempt_when_saved(a, fake_mesh)
    fake_mesh.faults = ["short"]
    while not fake_mesh.gets:
        a.step()
    fake_mesh.lookup_gate.clear()
    try:
        while not a.planner.counts["short_loads"]:
            a.step()
        for key in keys[left:]:
            del fake_mesh.chunks[key]
    finally:
        fake_mesh.lookup_gate.set()
    a.run()
    assert fake_mesh.chunks.keys() >= set(keys)


@pytest.mark.parametrize("kinds", [PLAIN, WINDOWS])
def test_save_only_engine_saves_chunks_lost_during_preemption_again(
    start: Start, fake_mesh: FakeMesh, kinds: tuple[Kind, ...]
) -> None:
    """A save-only engine does not repeat its lookup after a preemption."""
    a = start(kinds=kinds, blocks=200, shares=False)
    a.set_in_planner("_settings", dataclasses.replace(a.planner._settings, loads=False))
    keys = preempt_when_saved(a, fake_mesh)
    del fake_mesh.chunks[keys[2]]
    a.run()
    assert fake_mesh.chunks.keys() >= set(keys)


@pytest.mark.parametrize("kinds", [PLAIN, WINDOWS])
def test_chunks_still_in_mesh_are_not_saved_again(start: Start, fake_mesh: FakeMesh, kinds: tuple[Kind, ...]) -> None:
    a = start(kinds=kinds, blocks=200, shares=False)
    a.set_in_planner("_clock", lambda: 0.0)  # no lookup gets stale, however slow the machine is
    a.planner._request_lookups._wait_for = lambda lookup: lookup.done.wait(10)  # no lookup times out
    preempt_when_saved(a, fake_mesh)
    a.run()
    assert a.planner.take_counts()["computed_chunks"] == len(fake_mesh.puts) == 79 // CHUNK * len(kinds)


def test_recurrent_state_is_not_saved_if_vllm_reports_it_after_freeing_its_block(
    start: Start, fake_mesh: FakeMesh
) -> None:
    """With drafts, vLLM 0.32 reports a state after its step's output. The next step may reuse the state's block."""
    a = start(kinds=HYBRID, blocks=200, budget=8)
    left, foreign = a._states_after, a.pool.take(1)
    a._states_after = lambda request, tokens: [(group, foreign[0], end) for group, _, end in left(request, tokens)]
    a.ask(text(40))
    while a.requests or a.planner.has_active_saves:
        a.step()
    states = {f"test {number}" for number, kind in enumerate(HYBRID) if kind.is_state}
    layouts = {space.layout for space in fake_mesh.spaces.values()}
    assert layouts
    assert not layouts & states
