"""Requests that are queued in the engine while the mesh's contents change, and per-request cache statistics.

The tests run the connector's real code under `SimulatedVllm`, with real agents where the agent matters."""

import itertools
import threading

import pytest

from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.scheduler import refresher, request_lookups
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.node.web.metrics import exposition_text
from kvmesh.protocol.engine_report import EngineReport
from tests.mesh.cli.fakes import Cli
from tests.mesh.engines.vllm.fixtures import fake_mesh, start, text
from tests.mesh.engines.vllm.pair import pair, patient, sources
from tests.mesh.engines.vllm.pool import HYBRID, MODELS, ONE_WINDOW, PLAIN
from tests.mesh.engines.vllm.simulated_vllm import CHUNK
from tests.support.waiting import wait_until

__all__ = ["fake_mesh", "pair", "patient", "start"]


def later(engine, seconds=1.0):
    """Advance the engine's clock by `seconds`."""
    before = engine.planner._clock
    engine.set_in_planner("_clock", lambda: before() + seconds)


def refreshed(engine):
    for tracker in engine.planner._requests.values():
        assert tracker.newer is None or tracker.newer.done.wait(10)


# --- lookups ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("tp", [1, 2])
@pytest.mark.parametrize("kinds", MODELS.values(), ids=MODELS)
def test_queued_request_loads_chunks_stored_after_its_first_lookup(start, kinds, tp):
    a, b = (start(kinds=kinds, blocks=200, budget=16, tp=tp) for _ in range(2))
    request = b.ask(text(50))
    b.wait_lookups()
    right = a.answer(text(50)).all_token_ids
    later(b)
    b.run()
    assert (request.loaded_tokens, request.all_token_ids) == (48, right)


def test_hung_repeated_lookup_does_not_delay_scheduling(start, fake_mesh, monkeypatch):
    a, b = start(), start()
    a.answer(text(50))
    request = b.ask(text(50))
    b.wait_lookups()
    later(b)
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_WAIT_S", 0.001)
    fake_mesh.lookup_gate.clear()
    try:
        assert b.planner.get_num_new_matched_tokens(request, 0) == 48
    finally:
        fake_mesh.lookup_gate.set()
    b.run()


@pytest.mark.parametrize("tp", [1, 4])
def test_repeated_lookups_are_rate_limited(start, fake_mesh, tp):
    engine = start(tp=tp)
    now = 1000.0
    engine.set_in_planner("_clock", lambda: now)
    requests = [engine.ask(text(20, seed)) for seed in range(100)]
    engine.wait_lookups()
    fake_mesh.lookups = 0
    for _ in range(40):
        now += 0.05
        for request in requests:
            engine.planner.get_num_new_matched_tokens(request, 0)
        engine.planner.build_connector_meta({}, list)
    assert 100 < fake_mesh.lookups <= refresher.REFRESH_BURST + 2 * refresher.REFRESH_CALLS_PER_S / tp


def test_the_head_of_the_queue_is_prefetched(start, fake_mesh):
    a, b = start(kinds=HYBRID, blocks=300, budget=16), start(kinds=HYBRID, budget=0)
    for seed in range(10):
        a.answer(text(50, seed))
        b.ask(text(50, seed))
    b.wait_lookups()
    b.step()
    refreshed(b)
    assert sorted(map(len, fake_mesh.prefetches)) == sorted([6, 2, 1] * refresher.QUEUE_HEAD_REQUESTS), (
        "what a load needs"
    )
    assert not fake_mesh.gets


# --- saves -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("is_asked_again", [True, False])
def test_prefix_lost_from_the_mesh_is_saved_again_from_vllms_prefix_cache(
    start, fake_mesh, monkeypatch, is_asked_again
):
    a, b = start(), start()
    a.answer(text(33), answer_tokens=1)
    a.ask([*text(32), *text(33, seed=2)], answer_tokens=1)
    a.wait_lookups()
    fake_mesh.chunks.clear()
    later(a)
    if not is_asked_again:
        monkeypatch.setattr(refresher.LookupRefresher, "refresh", lambda *_: None)
    a.run()
    assert b.answer([*text(32), *text(33, seed=2)]).loaded_tokens == 64


# --- with real agents ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("pair", [{}, {"tp": 2}, {"kinds": HYBRID, "blocks": 300, "budget": 16}], indirect=True)
def test_prompt_tokens_of_each_request_are_counted_once_by_cache_source(pair):
    first = pair.answer(pair.a, text(50))
    assert (first["kind"], sources(first), first["misses"][0]["reason"]) == ("request", {"computed": 50}, "absent")
    assert sources(pair.answer(pair.b, text(50))) == {"peer": 48, "computed": 2}
    own = pair.answer(pair.b, text(50))
    assert (sources(own), own["misses"]) == ({"engine": 48, "computed": 2}, [])
    assert pair.b.pool.reset()
    assert sources(pair.answer(pair.b, text(50))) == {"memory": 48, "computed": 2}
    stats = pair.agents.mesh("b").stats()
    assert stats["gets"]["prompt_tokens"] == {"engine": 48, "memory": 48, "disk": 0, "peer": 48, "computed": 6}
    assert not any(stats["gets"]["missed_chunks"].values())
    assert b'kvmesh_prompt_tokens_total{source="peer"} 48.0' in exposition_text(stats, {}, "")[0]


def test_prefetched_tokens_count_as_peer_hits_even_if_the_load_starts_mid_chunk(pair):
    pair.answer(pair.a, text(50))
    pair.answer(pair.b, text(CHUNK // 2 + 1))
    pair.b.budget = 0
    pair.b.ask(text(50), 1)
    pair.b.wait_lookups()
    pair.b.step()
    mesh = pair.agents.mesh("b")
    wait_until(lambda: mesh.stats()["store"]["chunks"] == 6, 10, "it is prefetched")
    pair.b.budget = 100
    pair.b.run()
    assert sources(pair.last_row(pair.b)) == {"engine": 4, "peer": 44, "computed": 2}


def test_a_preempted_request_is_counted_once(start, fake_mesh):
    engine = start(blocks=24)
    requests = [engine.ask(text(40, seed), 30) for seed in range(2)]
    engine.run()
    assert any(request.num_preemptions for request in requests)
    wait_until(lambda: len(fake_mesh.requests) > 1 and fake_mesh.loads[-1] == 0, 10, "all is reported")
    assert [report["prompt_tokens"] for report in fake_mesh.requests] == [40, 40]


@pytest.mark.parametrize("loads_after_failure", [False, True], ids=["vLLM 0.36", "older"])
@pytest.mark.parametrize("kinds", MODELS.values(), ids=MODELS)
def test_partial_load_reports_only_loaded_tokens(start, fake_mesh, kinds, loads_after_failure):
    a, b = (start(kinds=kinds, blocks=200, budget=8) for _ in range(2))
    b.loads_after_failure = loads_after_failure
    a.answer(text(50))
    fake_mesh.faults = ["short"]
    b.answer(text(50))
    wait_until(lambda: len(fake_mesh.requests) == 2, 10, "both are reported")
    report = max(fake_mesh.requests, key=lambda report: report["loaded_tokens"])
    keeps_prefix = kinds is PLAIN or (loads_after_failure and kinds is not ONE_WINDOW)
    assert report["loaded_tokens"] == (24 if keeps_prefix else 0)


def test_chunks_stored_after_the_last_lookup_have_miss_reason_late(pair, monkeypatch):
    monkeypatch.setattr(refresher.LookupRefresher, "refresh", lambda *_: None)
    pair.b.ask(text(50), 1)
    pair.b.wait_lookups()
    pair.answer(pair.a, text(50))
    pair.b.run()
    assert [(miss["reason"], miss["chunks"]) for miss in pair.last_row(pair.b)["misses"]] == [("late", 6)]


NO_CACHE_FLAGS = ["skip_reading_prefix_cache", "skip_reading_external_kv"]


@pytest.mark.parametrize("flag", NO_CACHE_FLAGS)
def test_request_that_reads_no_cache_is_queued_with_all_its_tokens(start, monkeypatch, flag):
    start().answer(text(50))
    engine, reports = start(), []
    monkeypatch.setattr(engine.planner._reporter, "send", reports.append)

    engine.ask(text(50), **{flag: True})
    engine.wait_lookups()
    engine.planner._reporter.report_load()
    assert reports[0].queue_tokens == 50


@pytest.mark.parametrize("pair", [{"shares": False}], indirect=True)
@pytest.mark.parametrize("flag", NO_CACHE_FLAGS)
def test_request_that_reads_no_cache_saves_its_chunks_but_fetches_and_misses_none(pair, monkeypatch, flag):
    prefetches = []
    monkeypatch.setattr(pair.b.planner._request_lookups.client, "prefetch", lambda *call: prefetches.append(call))

    def score(engine):
        engine.planner._request_lookups._is_prefilling = True  # so that an arrival would prefetch
        request = engine.ask(text(50), 1, **{flag: True})
        engine.planner.on_arrival(request, lambda: engine.spaces_of(""))
        engine.wait_lookups()
        engine.run()
        return pair.last_row(engine)

    for row in (score(pair.a), score(pair.b), score(pair.a)):
        assert (sources(row), row["misses"]) == ({"computed": 50}, [])
    assert prefetches == []
    assert sources(pair.answer(pair.b, text(50))) == {"peer": 48, "computed": 2}


def test_request_that_reads_no_cache_labels_its_chunks(pair, monkeypatch):
    """It waits for its chunk keys like any other, or it could finish without them."""
    client = pair.a.planner._request_lookups.client
    submit = client.submit
    monkeypatch.setattr(client, "submit", lambda lookup: threading.Timer(0.05, submit, [lookup]).start())

    hint = {"kvmesh": {"label": "ticket"}}
    pair.answer(pair.a, text(50))
    pair.answer(pair.a, text(50), skip_reading_prefix_cache=True, kv_transfer_params=hint)

    assert pair.agents.mesh("a").purge(label="ticket", dry_run=True)["chunks"] == 50 // CHUNK


def test_saved_prefill_time_uses_peer_rate_on_a_new_node_and_excludes_cache_warming(pair):
    pair.a.planner._rate.tokens_per_s = 1.0
    pair.answer(pair.a, text(50))
    pair.answer(pair.a, text(50, 2))
    mesh = pair.agents.mesh("b")
    row = pair.answer(pair.b, text(50), kv_transfer_params={"kvmesh_warm": True})
    assert (row["kind"], sources(row)) == ("warm", {"peer": 48, "computed": 2})
    assert mesh.stats()["gets"]["saved_prefill_s"] == mesh.stats()["gets"]["requests"] == 0
    pair.answer(pair.b, text(50, 2))
    assert pair.b.planner._rate.tokens_per_s == 1.0
    assert 38 < mesh.stats()["gets"]["saved_prefill_s"] <= 48


def test_idle_engine_does_not_report_its_peers_prefill_rate_as_measured(pair):
    """Otherwise routers would move conversations to the idle engine as soon as its peer measures a lower throughput."""
    pair.b.planner._rate.assume(500.0)
    pair.b.planner._reporter.send(EngineReport(7))
    mesh = pair.agents.mesh("b")
    space = space_of(next(iter(pair.b.specs.values())), "m", "r", "", CHUNK)

    def reported():
        (cost,) = mesh.route(space, [], tokens=1, nodes=["b"], will_send=False)["candidates"]
        return cost["queue_s"] and cost

    assert wait_until(reported, 10, "the agent has the report")["assumed"] == ["prefill"]


def test_first_measured_prefill_rate_replaces_the_rate_assumed_from_peers():
    rate = PrefillRate()
    for peers_rate in (3.0, 1.0, None):
        rate.assume(peers_rate)
    assert rate.tokens_per_s == 1.0
    rate.observe(1000, 1.0)
    rate.assume(2.0)
    assert rate.tokens_per_s == 1000


@pytest.mark.parametrize("pair", [{}, {"tp": 2}], indirect=True)
def test_retention_hint_covers_the_whole_prompt_even_if_only_a_peer_held_its_prefix(pair):
    pair.answer(pair.a, text(33))
    pair.answer(pair.b, text(33))
    mesh, tokens = pair.agents.mesh("b"), [*text(32), *text(33, 2)]
    chains = [space_of(cache, "m", "r", "", CHUNK).chain(tokens) for cache in pair.b.specs.values()]
    mesh.delete(list(itertools.chain(*chains)))
    row = pair.answer(pair.b, tokens, kv_transfer_params={"kvmesh": {"keep_s": 600}})
    assert sources(row) == {"engine": 32, "computed": 33}
    wait_until(lambda: mesh.stats()["store"]["kept_chunks"] == 8 * len(chains), 10, "all of it is kept")
    pair.answer(pair.b, [*tokens, 5])  # the next turn ends the retention, even on a hit in vLLM's own cache
    assert mesh.stats()["store"]["kept_chunks"] == 0


def test_top_and_explain_show_the_hit_rate_that_clients_see(pair, capsys, monkeypatch):
    pair.answer(pair.a, text(50))
    for _ in range(2):
        pair.answer(pair.b, text(50))
    cli, socket = Cli(capsys, monkeypatch), str(pair.agents.directory / "b.sock")
    for columns in ("80", "120"):
        top, by_source, last = (
            [line.split() for line in cli(*words, "--agent", socket, env={"COLUMNS": columns}).out.splitlines()]
            for words in (("top",), ("top", "--by", "source"), ("explain", "--last", "9"))
        )
        assert [line[:2] for line in top[1 : top.index([])]] == [["a", "0.0%"], ["b", "96.0%"], ["total", "64.0%"]]
        assert by_source[2] == ["b", "2", "96.0%", "48", "0", "0", "48", "4"]
        assert len(last) == 3
        assert "engine memory disk peer computed" in " ".join(last[0]).lower()
