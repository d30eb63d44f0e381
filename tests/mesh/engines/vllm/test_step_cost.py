"""The connector's overhead per vLLM scheduler step: planning saves, lookups, and the plan's way to the workers."""

import os
import pickle
import types

import pytest

from kvmesh.client import connection
from kvmesh.engines import link
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import HeadSlice, SaveJob, StepPlan
from kvmesh.engines.vllm.scheduler import request_lookups
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import PrefixLookup
from kvmesh.engines.vllm.scheduler.saving.saves import SavePlanner
from tests.mesh.engines.vllm.fixtures import fake_mesh, start, text
from tests.mesh.engines.vllm.pool import MODELS
from tests.mesh.engines.vllm.simulated_vllm import CHUNK
from tests.support.content import space_of

__all__ = ["fake_mesh", "start"]


def test_save_planning_during_decode_runs_only_near_chunk_boundaries(start, monkeypatch):
    engine, planned = start(), []
    plan = engine.planner._plan_request
    monkeypatch.setattr(engine.planner, "_plan_request", lambda *more: planned.append(1) or plan(*more))
    engine.ask(text(CHUNK + 1), 10 * CHUNK)
    engine.wait_lookups()
    engine.run()
    assert 10 <= len(planned) <= 3 * 10


@pytest.mark.long
@pytest.mark.parametrize("how", [{}, {"asynchronous": True}, {"ahead": 1}, {"tails": True}], ids=str)
@pytest.mark.parametrize("kinds", MODELS.values(), ids=MODELS)
def test_skipping_save_planning_steps_does_not_change_which_chunks_are_saved(start, fake_mesh, monkeypatch, kinds, how):
    def saved():
        fake_mesh.chunks.clear()
        engine = start(kinds=kinds, budget=16, blocks=400, **how)
        engine.answer(text(21), 1)
        for tokens in (21, 29):
            engine.ask(text(tokens), 4 * CHUNK + 3)
        engine.wait_lookups()
        engine.run()
        return set(fake_mesh.chunks)

    skipping = saved()
    monkeypatch.setattr(SavePlanner, "next_save_at", lambda *_, **__: 0)
    assert skipping == saved() != set()


@pytest.mark.parametrize("waiting", [0, 1])
def test_prompt_tail_is_saved_right_after_prefill_only_if_requests_are_queued(start, waiting):
    a, b = start(tails=True, blocks=12), start(tails=True)
    request = a.ask(text(2 * CHUNK + 5), 20)
    for _ in range(waiting):
        a.ask(text(40, 2), 1)  # this request stays queued
    a.wait_lookups()
    while request.num_output_tokens < 2:
        a.step()
    a.budget = 0
    while a.planner.has_active_saves:
        a.step()
    assert b.answer(text(2 * CHUNK + 5)).loaded_tokens == 2 * CHUNK + 4 * waiting


@pytest.mark.parametrize(
    ("step_s", "age_s", "running", "wait_s"),
    [
        (0.02, 0.0, 1, 0.01),
        (0.02, 0.0, 5, 0.002),
        (0.02, 0.0, 256, 0.001),
        (0.02, 0.1, 1, 0.001),
        (0.5, 0.1, 1, 0.01),
        (9.0, 0.0, 1, 0.02),
    ],
)
def test_scheduler_waits_longer_for_a_new_lookup_if_few_requests_run(monkeypatch, step_s, age_s, running, wait_s):
    now, waits = [100.0], []
    monkeypatch.setattr(request_lookups, "time", types.SimpleNamespace(monotonic=lambda: now[0], thread_time=float))

    def wait(seconds):
        waits.append(seconds)
        now[0] += seconds

    waiter = request_lookups.LookupWait(lambda: now[0])
    now[0] += step_s
    lookup = PrefixLookup([], (), dict, PrefillRate(), None, now[0] - age_s)
    monkeypatch.setattr(lookup.done, "wait", wait)
    for _ in range(3):
        waiter.wait_for(lookup, running)
    assert waits == pytest.approx([wait_s, 0, 0], abs=1e-9), "the bound is for all requests of a step together"


def test_prompt_without_a_hit_takes_one_lookup(start, fake_mesh):
    engine = start(tails=True)

    engine.ask(text(3 * CHUNK + 5), 1)
    engine.wait_lookups()

    assert fake_mesh.lookups == 1


def test_workers_unpickle_each_namespace_once():
    space = space_of(4096)
    heads = HeadSlice(space, space.chain(range(3 * space.chunk_tokens)), (0, 2048), (0, 1)).piece(1, 3)
    plan = StepPlan(saves=[SaveJob(1, 0, {0: heads}, [[1, 2]], 1.0, None, label="a label")])

    first, second = (pickle.loads(pickle.dumps(plan)) for _ in range(2))

    assert first == second == plan
    assert first.saves[0].slices[0].space is second.saves[0].slices[0].space


def test_engine_does_not_busy_wait_for_its_agent(agents, monkeypatch):
    agents.start("a")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(link, "ENGINE_CONNECT_TIMEOUT_S", 60.0)
    space = space_of(4096)
    chain = space.chain(range(space.chunk_tokens))

    with link.connect_to(agents.mesh("a").socket)() as mesh:
        spins = []
        monkeypatch.setattr(connection._spin_wait, "wait", lambda *_: spins.append(1))
        with mesh._pool.borrow():  # so that a second connection is opened
            mesh._pool.put_back(mesh._pool.take())
        spins.clear()  # handshakes do not matter

        with mesh.get(space, chain):
            mesh.lookup(space, chain)

    assert not spins
