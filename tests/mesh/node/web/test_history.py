"""The web page's time series of the last hour, computed from each node's cumulative counters."""

import asyncio
import math

import pytest

from kvmesh.node.web import history
from kvmesh.node.web.history import History
from kvmesh.node.web.overview import Overview
from kvmesh.protocol.histogram import quantile
from tests.support.chunks import SPACE
from tests.support.waiting import wait_until, wait_until_async


def test_history_points_are_counter_deltas_despite_restarts_and_gaps():
    kept = History()
    kept.add(100, {"a": {"peer": 50, "bytes": 1000}, "b": {"peer": 7}, "r": {0.1: 5, 0.2: 0, math.inf: 0}})
    kept.add(105, {"a": {"peer": 80, "bytes": 1500}, "r": {0.1: 5, 0.2: 10, math.inf: 0}})
    kept.add(110, {"a": {"peer": 90, "bytes": 100}, "b": {"peer": 1000}})  # a has restarted, and b is back
    kept.add(400, {"a": {"peer": 9999, "bytes": 9999}})  # after a pause
    points = [
        (point["age_s"], point["prompt_tokens"]["peer"], point["bytes_per_s"], point["ttft_s"])
        for point in kept.document(400)
    ]
    assert points == [(295, 30, 100, {"p50": 0.15, "p90": 0.19}), (290, 90, 20, {"p50": None, "p90": None})]


def test_history_keeps_one_hour_and_downsamples_it_to_a_bounded_point_count():
    kept = History()
    for now in range(0, 4 * 3600, 5):
        kept.add(now, {"a": {"computed": now}})
    points = kept.document(now)
    assert len(kept._samples) == 720
    assert len(points) <= history.POINTS_MAX + 1
    assert sum(point["prompt_tokens"]["computed"] for point in points) == 3600


def test_quantile_in_the_infinite_bucket_is_clamped_to_the_last_finite_bound():
    assert quantile([(1.0, 1), (math.inf, 9)], 0.9) == 1.0


def test_overview_includes_history_engine_load_and_served_model_name(agents, monkeypatch):
    import json

    monkeypatch.setattr(history, "SAMPLE_S", 0.01)
    monkeypatch.setattr("kvmesh.node.web.overview.FRESH_S", 0.0)
    monkeypatch.setattr("kvmesh.node.views.top.TOP_FRESH_S", 0.0)
    agent, mesh = agents.start("a"), agents.mesh("a")
    mesh.tell_load(700, serves={"smol": SPACE}, open_requests=3)
    mesh.put(SPACE, {SPACE.chain([1] * SPACE.chunk_tokens)[0]: lambda view: None})
    overview = Overview(agent.node.views, agent.node.health, agent.node.discovery)
    agents.run(overview._sample())
    mesh.report_request(SPACE, [], prompt_tokens=100, engine_tokens=60)
    agents.run(overview._sample())
    shown = wait_until(
        lambda: (document := json.loads(agents.run(overview.document())))["namespaces"] and document, 5, "a chunk"
    )
    assert [(point["prompt_tokens"]["engine"], point["prompt_tokens"]["computed"]) for point in shown["history"]] == [
        (60, 40)
    ]
    assert [shown["nodes"][0][name] for name in ("models", "queue_tokens", "open_requests")] == [["smol"], 700, 3]
    assert shown["namespaces"][0]["name"] == "smol"


@pytest.mark.parametrize(
    ("agents_max", "is_watched", "records"), [(1, False, True), (0, False, False), (0, True, True)]
)
def test_agent_in_a_large_cluster_records_history_only_after_a_page_visit(
    agents, monkeypatch, agents_max, is_watched, records
):
    monkeypatch.setattr(history, "SAMPLE_S", 0.001)
    monkeypatch.setattr("kvmesh.node.web.overview.RECORDING_AGENTS_MAX", agents_max)
    node = agents.start("a").node
    overview = Overview(node.views, node.health, node.discovery)

    async def scene():
        if is_watched:
            await overview.document()
        turns, agents_of = [], node.discovery.agents
        monkeypatch.setattr(node.discovery, "agents", lambda: turns.append(0) or agents_of())
        task = asyncio.create_task(overview.record_history())
        await wait_until_async(lambda: overview._history._last or (not records and len(turns) > 3), 10, "it has looked")
        task.cancel()

    agents.run(scene())
    assert bool(overview._history._last) == records
