"""Token and router metrics have per-model variants, with a `model` label of bounded cardinality."""

from dataclasses import replace

from kvmesh.base.limits import METRICS_MODELS_MAX
from kvmesh.node.web.metrics import exposition_text
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.statistics import Record, Statistics
from tests.mesh.agent.tiers.support import SPACE


def samples(stats, name):
    return [line for line in exposition_text(stats, {}, "")[0].decode().splitlines() if line.startswith(name + "{")]


def test_prompt_token_metrics_are_labelled_by_served_model_name(agents):
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={'chat "1"\n': SPACE})
    for space in (SPACE, *(replace(SPACE, model=f"m{number}") for number in range(METRICS_MODELS_MAX + 1))):
        mesh.report_request(space, [[]], prompt_tokens=3)
    computed = [line for line in samples(mesh.stats(), "kvmesh_model_prompt_tokens_total") if "computed" in line]
    assert len(computed) == METRICS_MODELS_MAX + 1
    assert computed[0] == 'kvmesh_model_prompt_tokens_total{model="chat \\"1\\"\\n",source="computed"} 3.0'
    assert computed[-1] == 'kvmesh_model_prompt_tokens_total{model="other",source="computed"} 6.0'
    assert 'kvmesh_prompt_tokens_total{source="computed"} 102.0' in samples(mesh.stats(), "kvmesh_prompt_tokens_total")


def test_router_metrics_use_only_model_names_that_an_engine_serves():
    statistics, engine = Statistics(), Engine("a", "http://a", models={"chat"})
    for model, status in (("chat", 200), ("chat", 200), ("invented", 404), ("another", 404)):
        record = Record()
        record.engine, record.model, record.status, record.is_inference, record.ttft_s = engine, model, status, True, 1
        statistics.end(record, "POST", "/v1/completions", None, "")
    stats = {"epoch": 0, "router": statistics.document(EnginePool(None, []), 0)}
    assert samples(stats, "kvmesh_router_model_requests_total") == [
        'kvmesh_router_model_requests_total{model="chat",status="200"} 2.0',
        'kvmesh_router_model_requests_total{model="other",status="404"} 2.0',
    ]
    assert 'kvmesh_router_model_ttft_seconds_sum{model="chat"} 2.0' in samples(
        stats, "kvmesh_router_model_ttft_seconds_sum"
    )
