"""The connector's scheduler and worker sides under a simulated vLLM scheduler.

No request may read incorrect KV data, and no block may leak. Most tests guard against a bug that another connector
has had."""

from __future__ import annotations

import dataclasses
import itertools
import logging
import time
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import settings

from kvmesh.engines import hints
from kvmesh.engines.vllm.scheduler import request_lookups
from kvmesh.engines.vllm.scheduler.startup import endpoint_of
from kvmesh.keys.namespace import salted
from kvmesh.protocol.engine_report import EngineReport
from tests.mesh.engines.vllm import fixtures
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.mesh.engines.vllm.fixtures import Start, text
from tests.mesh.engines.vllm.pool import BLOCK, HYBRID, MODELS, ONE_WINDOW, PLAIN, WINDOWS, Kind
from tests.mesh.engines.vllm.simulated_vllm import CHUNK, InjectedError, Request, SimulatedVllm
from tests.support.waiting import wait_until

fake_mesh, start = fixtures.fake_mesh, fixtures.start


def test_second_engine_loads_the_prefix_that_the_first_engine_computed(start: Start) -> None:
    a, b = start(), start()
    first = a.answer(text(50))
    second = b.answer(text(50))
    assert (first.loaded_tokens, second.loaded_tokens) == (0, 48)
    assert first.all_token_ids == second.all_token_ids


def test_request_hint_sets_the_retention_of_its_chunks(start: Start, fake_mesh: FakeMesh) -> None:
    a = start()
    request = a.ask(text(50), kv_transfer_params={"kvmesh": {"keep_s": 600, "label": "ticket"}}, answer_tokens=20)
    a.run()
    wait_until(lambda: fake_mesh.kept, 10, "the agent is told")
    ((chain, keep_s, label),) = fake_mesh.kept
    assert (keep_s, label) == (600, "ticket")
    assert set(chain) == set(fake_mesh.puts), "the prompt and the answer"
    assert len(chain) == (request.num_tokens - 1) // CHUNK


@pytest.mark.parametrize("wrong", [{"keep_s": -1}, {"keep_s": "long"}, {"keeps": 1}, "600", {"label": "x" * 200}])
def test_invalid_hint_is_logged_and_ignored(
    start: Start, fake_mesh: FakeMesh, wrong: object, caplog: pytest.LogCaptureFixture
) -> None:
    hints._warn.cache_clear()
    logging.getLogger("vllm").propagate = True
    a = start()
    request = a.ask(text(50), kv_transfer_params={"kvmesh": wrong})
    a.run()
    assert request.state == "over"
    assert "kvmesh ignores" in caplog.text
    a.answer(text(50, seed=1))
    wait_until(lambda: len(fake_mesh.requests) == 2, 10, "the next request is reported, which follows any hint")
    assert bool(fake_mesh.kept) == ("label" in wrong), "a purge by label must still find the chunks"


def test_last_token_is_recomputed_even_if_the_whole_prompt_is_cached(start: Start) -> None:
    a, b = start(), start()
    a.answer(text(48), answer_tokens=20)
    assert b.answer(text(48)).loaded_tokens == 48 - CHUNK


def test_a_load_begins_where_the_engines_own_cache_ends(start: Start) -> None:
    """The engine's own hit ends at a block, inside a chunk. The load must not write to the shared blocks before it."""
    a, b = start(), start()
    a.answer(text(60))
    b.answer([*text(60)[: BLOCK * 3], *text(9, seed=2)])
    running = b.ask([*text(60)[: BLOCK * 3], *text(9, seed=3)], answer_tokens=30)
    b.step()
    assert b.answer(text(60)).loaded_tokens == 56 - BLOCK * 3
    assert running.state == "over"


def test_chunked_prefill_saves_each_chunk_exactly_once(start: Start, fake_mesh: FakeMesh) -> None:
    a = start(budget=7)
    request = a.ask(text(64))
    for _ in range(5):
        a.step()
    assert request.num_computed_tokens < 64
    a.run()
    assert len(fake_mesh.puts) == len(set(fake_mesh.puts)) == (64 + 3) // CHUNK
    assert start().answer(text(64)).loaded_tokens == 64 - CHUNK


def test_speculative_draft_tokens_are_not_saved(start: Start, fake_mesh: FakeMesh) -> None:
    """A step is planned with draft tokens that may be rejected, and its output arrives later."""
    a = start(asynchronous=True)
    request = a.ask(text(CHUNK + 3), answer_tokens=40)
    while request.num_tokens < 2 * CHUNK - 2:
        a.step()
    stored = len(fake_mesh.puts)
    request.num_computed_tokens += 6  # scheduled with drafts: no output yet
    request.num_in_flight_tokens += 6
    plan = a.planner.build_connector_meta({request.request_id: 6}, lambda _: request.rows)
    assert not plan.saves
    request.num_computed_tokens -= 6
    request.num_in_flight_tokens -= 6
    a.run()
    assert len(fake_mesh.puts) > stored


@pytest.mark.parametrize("shares", [True, False])
def test_failed_load_is_recomputed_without_endless_retries(start: Start, fake_mesh: FakeMesh, *, shares: bool) -> None:
    a, b = start(), start(shares=shares)
    right = a.answer(text(100)).all_token_ids
    fake_mesh.fault_rate = 1.0
    request = b.answer(text(100))
    assert request.all_token_ids == right
    assert request.offers <= 2


@pytest.mark.parametrize(("writer", "reader"), [(1, 2), (2, 1), (4, 2), (2, 4), (2, 2)])
def test_engines_with_different_tp_sizes_share_kv_cache(start: Start, writer: int, reader: int) -> None:
    """Each worker loads its own heads from whichever shards hold them. The engine verifies every worker's cache."""
    a, b = start(tp=writer), start(tp=reader)
    a.answer(text(50))
    assert b.answer(text(50)).loaded_tokens == 48


def test_pipeline_stages_store_their_own_layers_and_hit_only_with_the_same_split(
    start: Start, fake_mesh: FakeMesh
) -> None:
    a, b, whole = start(tp=2, stages=2), start(tp=2, stages=2), start(tp=2)
    a.answer(text(50))
    assert len(fake_mesh.puts) == 4 * ((50 + 3) // CHUNK)
    assert b.answer(text(50)).loaded_tokens == 48
    assert whole.answer(text(50)).loaded_tokens == 0


def test_internal_error_fails_only_the_load_or_save(
    start: Start, fake_mesh: FakeMesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """vLLM waits for a load once it has allocated its blocks, so the failure must be reported. Other loads proceed."""

    def fail(*_: Any) -> Any:
        raise InjectedError

    a, b = start(), start(shares=False)
    right = a.answer(text(50)).all_token_ids
    monkeypatch.setattr(b.lookups, "head_slices", fail)
    assert b.answer(text(50)).all_token_ids == right
    monkeypatch.undo()
    monkeypatch.setattr(b.planner._saves, "_extend_keys", fail)
    requests = [b.ask(text(50, seed=2)), b.ask(text(50))]
    b.run()
    assert [request.loaded_tokens for request in requests] == [0, 48]
    assert "internal error in kvmesh: a request's KV cache was not saved" in caplog.text


@pytest.mark.parametrize("kinds", MODELS.values(), ids=MODELS)
@pytest.mark.parametrize("good", [0, 2])
def test_saves_that_fail_to_start_do_not_stay_active(
    start: Start, monkeypatch: pytest.MonkeyPatch, good: int, kinds: tuple[Kind, ...]
) -> None:
    """A vLLM release whose block pool takes different arguments would cause this failure."""
    a = start(kinds=kinds, blocks=200, budget=16)
    watch, calls = a.pool.watch, itertools.count()

    def fail(*how: Any) -> None:
        if next(calls) >= good:
            raise InjectedError
        watch(*how)

    monkeypatch.setattr(a.pool, "watch", fail)
    a.answer(text(50))
    assert next(calls) > good
    assert not a.planner.has_active_saves


def test_load_requires_shards_of_all_workers(start: Start, fake_mesh: FakeMesh) -> None:
    a, b = start(tp=2), start(tp=2)
    a.answer(text(50))
    lost = next(key for key in fake_mesh.puts if fake_mesh.chunks[key] is not None)
    del fake_mesh.chunks[lost]
    assert b.answer(text(50)).loaded_tokens == 0


def test_kv_heads_replicated_across_workers_are_stored_once(start: Start, fake_mesh: FakeMesh) -> None:
    """With MLA, for example, every worker holds the whole KV cache."""
    a, b = start(tp=4, replicas=4), start(tp=2, replicas=2)
    a.answer(text(50))
    assert len(fake_mesh.puts) == len(set(fake_mesh.puts)) == (50 + 3) // CHUNK
    assert b.answer(text(50)).loaded_tokens == 48


def test_prompts_with_a_common_prefix_are_all_stored(start: Start) -> None:
    a, b = start(), start()
    prompts = [[*text(CHUNK), *text(5 * CHUNK + 3, seed)] for seed in range(2, 5)]
    for prompt in prompts:
        a.ask(prompt, answer_tokens=1)
    a.run()
    assert [b.answer(prompt).loaded_tokens for prompt in prompts] == [6 * CHUNK, 5 * CHUNK, 5 * CHUNK]


def test_reporter_thread_survives_an_error_in_a_report(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    engine = start()

    def fail() -> dict[str, Any]:
        raise ValueError("an adapter's configuration is being written")

    engine.planner._reporter._serving = engine.planner._reporter._serving._replace(models=fail)
    for _ in range(8):
        engine.planner._reporter.send(EngineReport(0))
    wait_until(lambda: caplog.text.count("internal error in kvmesh") == 8, 10, "all were taken")
    engine.planner._reporter._serves = dict
    engine.answer(text(50))


@pytest.mark.parametrize(
    ("changes", "serves_all"),
    [({}, True), ({"tp": 2}, True), ({"stages": 2}, False), ({"ahead": 1}, True), ({"kinds": HYBRID}, False)],
)
def test_engine_reports_serves_all_unless_it_is_pipeline_parallel_or_hybrid(
    start: Start, fake_mesh: FakeMesh, changes: dict[str, Any], serves_all: bool
) -> None:
    start(**changes).planner._reporter.send(EngineReport(0))
    wait_until(lambda: fake_mesh.loads, 10, "the agent is told")
    assert fake_mesh.serves_all is serves_all


def test_one_load_serves_requests_with_the_same_prefix(start: Start, fake_mesh: FakeMesh) -> None:
    a, b = start(), start()
    a.answer(text(50))
    requests = [b.ask([*text(50), extra]) for extra in range(5)]
    b.wait_lookups()
    b.run()
    assert len(fake_mesh.gets) == 1
    assert [request.loaded_tokens for request in requests] == [48, 0, 0, 0, 0]


def test_hung_agent_does_not_block_the_scheduler(
    start: Start, fake_mesh: FakeMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other requests continue, and the waiting request is eventually prefilled."""
    a, b = start(), start()
    right = a.answer(text(50)).all_token_ids
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 60.0)
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_SHARE", 0.0)
    fake_mesh.lookup_gate.clear()
    try:
        request = b.ask(text(50))
        assert b.planner.get_num_new_matched_tokens(request, 0) is None
        monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 0.02)
        while request.state == "waiting":
            b.step()
        assert request.loaded_tokens == 0
        assert b.planner.get_num_new_matched_tokens(b.ask(text(50)), 0) == 0, "the next one waits, too"
        while request.state != "over":
            b.step()
        assert request.all_token_ids == right
        assert b.planner.counts["late_lookups"] == 2
    finally:
        fake_mesh.lookup_gate.set()
    b.run()


def test_pending_loads_hold_at_most_half_of_the_block_pool(start: Start) -> None:
    """Loads that held the whole pool would starve the running requests."""
    a, b = start(blocks=300), start(blocks=40, shares=False)
    for seed in range(6):
        a.answer(text(70, seed))
    requests = [b.ask(text(70, seed)) for seed in range(6)]
    most = 0
    while b.requests:
        b.step()
        most = max(most, sum(len(request.blocks) for request in requests if request.state == "loading"))
    assert 0 < most <= 20
    assert all(request.loaded_tokens for request in requests)
    b.run()


def test_slow_saves_hold_no_blocks(start: Start, fake_mesh: FakeMesh) -> None:
    """A hung agent must not cost the engine blocks: a save is dropped if other prompts need its blocks."""
    a, b = start(blocks=64), start()
    fake_mesh.put_gate.clear()
    try:
        for seed in range(8):
            request = a.ask(text(60, seed))
            while request.state != "over":
                a.step()
            assert a.pool.free == 64
    finally:
        fake_mesh.put_gate.set()
    a.run()
    assert 0 < len(fake_mesh.puts) < 8 * 7
    assert a.planner.take_counts()["computed_chunks"] == 8 * 7
    for seed in range(8):
        b.answer(text(60, seed))  # checks every byte that it loads


def test_prefix_cache_can_be_reset_while_saves_are_pending(start: Start, fake_mesh: FakeMesh) -> None:
    a = start()
    fake_mesh.put_gate.clear()
    try:
        request = a.ask(text(60))
        while request.state != "over":
            a.step()
        assert a.planner.has_active_saves
        assert a.pool.reset()
        a.step()  # the workers learn of the cancelled saves with this step
    finally:
        fake_mesh.put_gate.set()
    a.run()
    assert a.answer(text(60)).loaded_tokens in (0, 8)  # a save in progress may have completed its first chunk


def test_chunk_key_includes_the_lookahead_token_with_a_draft_model(start: Start, fake_mesh: FakeMesh) -> None:
    """The draft layers read the token after a chunk, so their KV cache in the chunk depends on that token."""
    a, b = start(ahead=1), start(ahead=1)
    a.answer(text(CHUNK * 4 + 1), answer_tokens=1)
    assert len(fake_mesh.puts) == 4
    assert b.answer([*text(CHUNK * 3), 5, 6, 7]).loaded_tokens == CHUNK * 2
    assert start(ahead=1).answer(text(CHUNK * 4 + 1)).loaded_tokens == CHUNK * 4
    assert start().answer(text(CHUNK * 4 + 1)).loaded_tokens == 0


def test_blocks_are_not_saved_until_the_step_that_fills_them_finishes(start: Start) -> None:
    """A plan is sent before its step runs, so it must not save the blocks that this step computes."""
    a = start(asynchronous=True)
    request = a.ask(text(50))
    while request.state == "waiting":
        a.step()  # computed, and on a GPU perhaps not yet written
    assert not a.planner.has_active_saves
    a.run()


def test_shared_blocks_still_being_filled_by_another_request_are_not_saved(start: Start) -> None:
    """The second request finds the first one's blocks in vLLM's prefix cache before they are written."""
    a = start()
    first, second = a.ask(text(50)), a.ask(text(50))
    a.wait_lookups()
    while first.state == "waiting":
        a.step()
    assert second.state == "running"
    assert not a.planner.has_active_saves
    a.run()


def test_abort_during_a_load_leaves_the_engine_usable(start: Start) -> None:
    a, b = start(), start()
    a.answer(text(60))
    request = b.ask(text(60))
    while request.state == "waiting":
        b.step()
    b.abort(request)
    b.run()
    assert b.answer(text(60)).all_token_ids[:60] == text(60)


def test_chunks_from_before_a_cache_reset_are_not_used(start: Start, fake_mesh: FakeMesh) -> None:
    a = start(shares=False)
    a.answer(text(60))
    request = a.ask(text(60))
    a.planner.weights_changed()
    a.run()
    assert request.loaded_tokens == 0


@pytest.mark.parametrize("asynchronous", [False, True])
def test_sliding_window_and_recurrent_layers_load_only_their_last_chunks(
    start: Start, fake_mesh: FakeMesh, *, asynchronous: bool
) -> None:
    a, b = (start(kinds=HYBRID, blocks=200, budget=16, asynchronous=asynchronous) for _ in range(2))
    right = a.answer(text(50)).all_token_ids
    request = b.answer(text(50))
    assert (request.loaded_tokens, request.all_token_ids) == (48, right)
    # Six chunks of full attention, two that a window of eleven tokens needs, and one state.
    assert [len(keys) for keys in fake_mesh.gets] == [6, 2, 1]
    # A prompt with the same prefix resumes at the end of a step: recurrent states exist only there.
    assert b.answer([*text(40), 5]).loaded_tokens == 32


def test_evicted_sliding_window_chunk_shortens_the_prefix_hit(start: Start, fake_mesh: FakeMesh) -> None:
    a, b = (start(kinds=WINDOWS, blocks=200) for _ in range(2))
    a.answer(text(50))
    windows = [key for key, chunk in fake_mesh.chunks.items() if chunk.shape[1] == 4]
    del fake_mesh.chunks[windows[-1]]
    assert b.answer(text(50)).loaded_tokens == 40


@pytest.mark.parametrize("kinds", [PLAIN, ONE_WINDOW, WINDOWS])
def test_locally_cached_tokens_are_counted_separately(start: Start, kinds: tuple[Kind, ...]) -> None:
    a, b = (start(kinds=kinds, blocks=200) for _ in range(2))
    a.answer(text(50))
    request = b.ask(text(50))
    while request.state == "waiting":
        b.step()
    assert b.planner.local_tokens(request, 48) == 24, "FakeMesh reports half of a hit as local"
    b.run()


@pytest.mark.parametrize("kinds", [WINDOWS, HYBRID])
def test_received_prefix_of_failed_load_is_reused(start: Start, fake_mesh: FakeMesh, kinds: tuple[Kind, ...]) -> None:
    """With several KV cache groups, vLLM discards a partial load entirely. Before 0.36 it accepts a second one."""
    a, b = (start(kinds=kinds, blocks=200, budget=8) for _ in range(2))
    b.loads_after_failure = True
    right = a.answer(text(50)).all_token_ids
    fake_mesh.faults = ["short"]
    request = b.answer(text(50))
    assert request.all_token_ids == right
    assert [len(keys) for keys in fake_mesh.gets][:2] == [6, 3]
    assert request.loaded_tokens == 24
    assert b.planner.take_counts()["short_loads"] == 1


def test_request_whose_load_fails_after_a_reset_is_not_saved(start: Start, fake_mesh: FakeMesh) -> None:
    """The request's chunks would be saved in the namespace of the old weights."""
    a, b = (start(kinds=WINDOWS, blocks=200) for _ in range(2))
    a.answer(text(50))
    stored = len(fake_mesh.puts)
    fake_mesh.faults = ["short"]
    request = b.ask(text(50), answer_tokens=30)
    while request.state == "waiting":
        b.step()
    b.planner.weights_changed()
    b.run()
    assert b.planner.take_counts()["short_loads"] == 1
    assert len(fake_mesh.puts) == stored


@pytest.mark.long  # some hundred steps
@pytest.mark.parametrize("kinds", MODELS.values(), ids=MODELS)
@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("seed", range(settings.default.max_examples // 50))
def test_randomized_workload_with_failures_and_aborts_gives_correct_output(
    start, fake_mesh, rng, monkeypatch, seed, kinds, *, asynchronous
):
    """Three engines take turns, with random shared prefixes, budgets, parallel sizes, failures and aborts."""
    # The test ends before the cached list of tensor-parallel sizes expires, so no engine would load from another size.
    monkeypatch.setattr("kvmesh.engines.vllm.scheduler.lookup.lookups.ENGINE_SHARDINGS_S", 0.0)
    rng.seed(f"{rng.random()} {seed}")
    sizes = (1, 2, 4, 8) if kinds is not HYBRID else (rng.choice((1, 2, 8)),)  # states cannot be resharded
    engines = [
        start(
            tp=rng.choice(sizes),
            heads=8,
            blocks=rng.randrange(40, 90) * sum(len(kind.groups) for kind in kinds),
            kinds=kinds,
            shares=rng.random() < 0.7,
            budget=rng.choice((5, 16, 60, 1000)),
            checkpoint_tokens=rng.choice((CHUNK, None)),
            asynchronous=asynchronous,
        )
        for _ in range(3)
    ]
    for engine in engines[::2]:
        engine.loads_after_failure = True
    fake_mesh.fault_rate = rng.choice((0.0, 0.3)) / max(len(engine.workers) for engine in engines)
    asked: list[tuple[SimulatedVllm, Request]] = []
    for number in range(30):
        engine = rng.choice(engines)
        prompt = text(rng.randrange(1, 60), seed=rng.randrange(4)) + text(rng.randrange(12), seed=number)
        tenant = salted("", rng.choice(("", "regular", "regular", f"user {number}")))
        asked.append((engine, engine.ask(prompt or [1], rng.randrange(1, 24), tenant)))
        for _ in range(rng.randrange(6)):
            rng.choice(engines).step()
        if rng.random() < 0.2:
            engine.run()  # so that later requests find its chunks
        if rng.random() < 0.15:
            given_up = rng.choice(asked)
            given_up[0].abort(given_up[1])
    for engine in engines:
        engine.run()
    fake_mesh.fault_rate, prompt = 0.0, text(41, seed=99)
    engines[0].answer(prompt)
    assert engines[1].answer(prompt).loaded_tokens == 40, "they still share"


@pytest.mark.parametrize("is_lookup_late", [False, True])
def test_engine_reports_its_queue_to_the_agent(start, fake_mesh, is_lookup_late):
    engine = start()
    fake_mesh.lookup_gate.clear()
    engine.ask(text(50))
    if is_lookup_late:
        engine.step()
    fake_mesh.lookup_gate.set()
    engine.wait_lookups()
    engine.run()
    wait_until(lambda: any(fake_mesh.loads) and fake_mesh.loads[-1] == 0, 10, "the queue is reported, and empty again")
    assert max(fake_mesh.loads) == 50


def test_save_only_engine_includes_cached_tokens_in_reported_queue_tokens(start, monkeypatch):
    start().answer(text(50))
    engine, reports = start(), []
    engine.set_in_planner("_settings", dataclasses.replace(engine.planner._settings, loads=False))
    monkeypatch.setattr(engine.planner._reporter, "send", reports.append)
    engine.ask(text(50))
    engine.planner._reporter.report_load()
    assert reports[0].queue_tokens == 50


def test_engine_report_excludes_cached_tokens_and_reveals_a_stalled_scheduler(start, monkeypatch):
    a, b, reports = start(), start(), []
    a.answer(text(50))
    b.ask(text(50))
    b.wait_lookups()
    monkeypatch.setattr(b.planner._reporter, "send", reports.append)
    b.set_in_planner("_clock", lambda: time.monotonic() + 40)
    b.planner._reporter.report_load()
    assert (reports[0].queue_tokens, reports[0].open_requests, reports[0].free_blocks) == (2, 1, 128)
    assert min(reports[0].oldest_wait_s, b.planner._reporter._since_step_s()) >= 40


@pytest.mark.parametrize(
    ("mode", "ports", "expected"),
    [("", 1, (8000, 11)), ("hybrid", 1, (8000, 3)), ("external", 1, (8000, 0)), ("external", 8, (8003, 0))],
)
def test_data_parallel_rank_reports_its_endpoint(mode, ports, expected):
    fields = {"index": 11, "rank_local": 3, "hybrid_lb": mode == "hybrid", "external_lb": mode == "external"}
    parallel = SimpleNamespace(**{f"data_parallel_{name}": value for name, value in fields.items()})
    assert endpoint_of(parallel, "http://[::1]:8000", ports) == (f"http://[::1]:{expected[0]}", expected[1])


@pytest.mark.parametrize(("variable", "rank"), [("1", 11), ("0", 3)])
def test_endpoint_uses_the_global_data_parallel_rank_with_the_rust_frontend(monkeypatch, variable, rank):
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", variable)
    fields = {"index": 11, "rank_local": 3, "hybrid_lb": True, "external_lb": False}
    parallel = SimpleNamespace(**{f"data_parallel_{name}": value for name, value in fields.items()})

    assert endpoint_of(parallel, "http://[::1]:8000", 1) == ("http://[::1]:8000", rank)
