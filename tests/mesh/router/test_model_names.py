"""Names that no engine lists, models without engines, and LoRA adapters that fail."""

import time

import pytest
from aiohttp import web

from kvmesh.prompts.body import CHAT
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.router.engines.engine_state import FAILURES_MAX
from tests.mesh.router.site import SPACE, Site
from tests.support.ports import free_port

pytestmark = pytest.mark.slow  # two agents and a router


@pytest.fixture
def site(agents, monkeypatch):
    with Site(agents, monkeypatch) as site:
        site.cards = [{"id": "m"}, {"id": "lora", "parent": "m"}]
        for engine in site.engines.values():
            engine.handler = lambda path, _: web.json_response({"data": site.cards}) if path == "/v1/models" else None
        site.pool = site.router().proxy.engines
        yield site


def unload_adapter(site):
    site.cards.pop()
    for engine in site.pool.all():
        site.agents.run(site.pool.check_now(engine, {}))


def test_later_turns_under_an_unknown_name_are_routed_by_their_cache(site):
    messages = []
    answers = []
    for _ in range(4):
        messages.append({"role": "user", "content": "word " * 200})
        answers.append(site.routers["r"].send(CHAT, {"model": "default", "messages": messages}))
        messages.append({"role": "assistant", "content": "ok"})

    assert all(answer.found_chunks for answer in answers[1:])
    assert {body["model"] for path, body, _ in site.engines[answers[0].node].asked if path == CHAT} == {"default"}
    assert list(site.routers["r"].stats()["models"]) == ["other"]


def test_only_a_name_that_was_never_known_stands_for_the_only_base_model(site):
    unload_adapter(site)
    assert [name for name in ("m", "lora", "m:lora", "", "default") if site.pool.models.is_alias(name)] == ["default"]

    site.engines["b"].handler = None
    site.engines["b"].models = ["another"]
    site.agents.do(site.pool.check_soon)
    site.agents.wait_for(lambda: not site.pool.models.is_alias("default"))


def test_refused_requests_of_a_model_that_a_new_router_has_never_forwarded_count_by_name(site):
    site.agents.start("c", join=("a", "b", "r"))
    with site.agents.mesh("c") as mesh:
        url = f"http://127.0.0.1:{free_port()}"
        mesh.tell_load(0, serves={"gone": SPACE}, url=url, report=EngineReport(is_leaving=True))
    site.agents.wait_for(lambda: site.pool.models.unavailable() == {"gone"})

    with pytest.raises(AssertionError):
        site.routers["r"].send(CHAT, {"model": "gone", "messages": []})
    assert site.routers["r"].stats()["models"]["gone"]["statuses"] == {"503": 1}


def test_model_that_is_no_longer_requested_gives_up_its_metrics(site, monkeypatch):
    site.routers["r"].send(CHAT, {"model": "lora", "messages": []})
    assert site.routers["r"].stats()["models"].keys() == {"lora"}

    monkeypatch.setattr("kvmesh.base.active_rows.IDLE_S", 0)
    assert site.routers["r"].stats()["models"] == {}


def test_failures_of_an_adapter_count_only_against_it_and_end_when_it_is_unloaded(site):
    failing, other = site.pool.all()
    for _ in range(FAILURES_MAX):
        site.agents.do(lambda: failing.state.failed("lora", "it broke", time.monotonic(), had_output=True))

    assert failing.state.name == "up"
    assert [site.pool.eligible(name, may_probe=False) for name in ("m", "lora")] == [[failing, other], [other]]
    [problem] = site.agents.mesh("a").problems()
    assert problem["evidence"].endswith("for the LoRA adapter lora")

    unload_adapter(site)
    assert failing.state.failing_adapters == []
