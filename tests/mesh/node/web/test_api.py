"""The ``/api/v1`` endpoints of agents and controllers, the overview JSON behind the web page, and the metrics."""

from __future__ import annotations

import asyncio
import base64
import json
import re
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any
from unittest import mock

import aiohttp
import msgspec
import pytest
from aiohttp import web
from prometheus_client.parser import text_string_to_metric_families

from kvmesh.agent.agent import Agent
from kvmesh.keys import descriptions
from kvmesh.node.web import metrics
from kvmesh.node.web.dynamo.workers import AgentEndpoints
from kvmesh.node.web.openapi import ABOUT_PROMPTS, ANSWERS
from kvmesh.node.web.overview import RATE_PERIOD_MAX_S, bytes_per_s
from kvmesh.node.web.prompt import Prompt, resolve_prompt
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put, range_of
from tests.support.engine import StubEngine
from tests.support.schemas import check_response
from tests.support.stub_agents import SPACES, StubAgents, controller_of

ROOT = Path(__file__).parents[4]
TOKENS = range_of(0, 5 * SPACE.chunk_tokens)


class Client:
    """A client of one agent over HTTP."""

    def __init__(self, agents: LocalAgents, agent: Agent) -> None:
        self._agents = agents
        self._url = f"http://{agents.do(agent.facts)['http_address'].replace('a:', '127.0.0.1:')}"

    def text(self, method: str, path: str, fields: Any = None) -> tuple[int, str]:
        async def ask() -> tuple[int, str]:
            async with (
                aiohttp.ClientSession() as session,
                session.request(method, self._url + path, json=fields) as answer,
            ):
                return answer.status, await answer.text()

        return self._agents.run(ask())

    def __call__(self, method: str, name: str, fields: Any = None) -> tuple[int, Any]:
        status, text = self.text(method, f"/api/v1/{name}", fields)
        return status, json.loads(text)


@pytest.fixture
def client(agents: LocalAgents) -> Client:
    """A client of agent a, whose engine has stored a prompt and read it again."""
    agent = agents.start("a", http_port=0)
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 5)
    put(mesh, SPACE, chain[:3])
    with mesh.get(SPACE, chain, deadline_s=1.0, prefill_tokens_per_s=10.0) as hit:
        assert hit.count == 3
    mesh.tell_load(0, 10.0, serves={"chat": SPACE})
    return Client(agents, agent)


def test_api_responses_match_cli_and_openapi_schema(client: Client, agents: LocalAgents) -> None:
    prompt = {"model": "chat", "token_ids": TOKENS}
    description = client("GET", "openapi.json")[1]
    for name in ANSWERS:
        status, document = client(*(("POST", name, prompt) if name in ABOUT_PROMPTS else ("GET", name)))
        assert status == 200, document
        check_response(description, name, document)
    mesh = agents.mesh("a")
    assert client("GET", "map")[1] == mesh.map(with_prefixes=True)
    space = json.loads(descriptions.namespace_to_json(SPACE))
    for fields in (prompt, {"space": space, "token_ids": TOKENS}):
        assert client("POST", "locate", fields)[1] == mesh.locate(chain_of(SPACE, 5))
    assert mesh.locate(chain_of(SPACE, 5))["holders"] == [{"node": "a", "run_chunks": 3, "tier": "ram"}]
    assert client("POST", "locate", prompt | {"cache_salt": "x"})[1]["holders"] == []
    assert {path.rpartition("/")[2] for path in description["paths"]} == set(ANSWERS)
    assert "Prompt" in description["components"]["schemas"]


@pytest.mark.parametrize(
    ("fields", "status", "says"),
    [
        ({"model": "chat"}, 400, "the prompt is missing: set 'token_ids', 'prompt' or 'messages'"),
        ({"model": "chat", "prompt": "x"}, 404, "no agent has an --engine that can tokenize text"),
        ({"model": "other"}, 404, "no engine serves 'other'; they serve 'chat'"),
        ({"space": {"model": "m"}}, 400, "missing required field"),
        ({"model": "chat", "token_ids": [-1]}, 400, "invalid request body"),
        ({"model": "chat", "token_ids": [1, 2]}, 400, "the prompt has 2 tokens, less than one chunk of 16"),
        ({"model": "chat", "token_ids": [1]}, 400, "the prompt has 1 token, less"),
    ],
)
def test_invalid_locate_request_gets_explanatory_error(client: Client, fields: Any, status: int, says: str) -> None:
    answer = client("POST", "locate", fields)
    assert answer[0] == status
    assert says in answer[1]["error"]


def test_locate_api_accepts_text_requests_and_tokenizes_them_with_an_engine(agents: LocalAgents) -> None:
    engine = StubEngine()
    agents.run(engine.__aenter__())
    agent = agents.start("a", http_port=0, engines=(engine.url,))
    mesh = agents.mesh("a")
    mesh.tell_load(0, 10.0, serves={"chat": SPACE})
    said = "x" * SPACE.chunk_tokens
    chain = SPACE.chain(list(f"<user>{said}<assistant>".encode()))
    put(mesh, SPACE, chain[:1])
    client, asked = Client(agents, agent), {"messages": [{"role": "user", "content": said}], "temperature": 0.5}
    text = f"<user>{said}<assistant>"
    forms = (
        asked,
        {"input": said, "cache_salt": None},
        {"model": "chat", "prompt": text},
        {"prompt": [*text.encode()]},
    )
    for fields in forms:
        status, document = client("POST", "locate", fields)
        assert (status, document["chunks"]) == (200, len(chain)), document
        assert document["holders"] == [{"node": "a", "run_chunks": 1, "tier": "ram"}]
    agents.run(engine.stop())


def chain_of_prompt(prompt, agents):
    return resolve_prompt(prompt, msgspec.json.encode(prompt), agents)


def test_tokenization_falls_back_to_next_engine() -> None:
    async def scene() -> None:
        async with StubEngine() as engine:
            place = AgentEndpoints(
                "a", ("http://x..y:1", engine.url), {"chat": descriptions.namespace_to_json(SPACE).decode()}
            )
            text = "x" * SPACE.chunk_tokens
            *_, keys = await chain_of_prompt(Prompt(prompt=text), [place])
            assert keys == SPACE.chain(list(text.encode()))

    asyncio.run(scene())


def test_prometheus_metrics_match_the_stats_counters(client: Client, agents: LocalAgents) -> None:
    status, text = client.text("GET", "/metrics")
    assert status == 200
    families = {family.name: family for family in text_string_to_metric_families(text)}
    samples = {
        (sample.name, *sample.labels.values()): sample.value
        for family in families.values()
        for sample in family.samples
    }
    stats = agents.mesh("a").stats()
    assert samples["kvmesh_chunks",] == stats["store"]["chunks"] == 3
    assert samples["kvmesh_missed_chunks_total", "absent"] == stats["gets"]["missed_chunks"]["absent"] == 2
    assert samples["kvmesh_found_chunks_total", "local"] == 3
    assert samples["kvmesh_saved_prefill_seconds_total",] == pytest.approx(4.8, abs=0.1)
    assert (samples["kvmesh_nodes", "alive"], samples["kvmesh_nodes", "failed"]) == (1, 0)
    assert samples["kvmesh_build_info", version("kvmesh")] == 1
    # A static membership has no gossip, and this agent no disk.
    elsewhere = {name for name in metrics.NAMES if name.startswith(("kvmesh_disk", "kvmesh_gossip"))}
    by_tenant = {"kvmesh_tenant_evicted_chunks_total", "kvmesh_tenant_used_bytes"}
    only_at_times = {"kvmesh_limits_reached_total", "kvmesh_gpu_registered_ratio"}
    names = {re.sub(r"_(bucket|count|sum)$", "", sample[0]) for sample in samples}
    assert names | only_at_times == set(metrics.NAMES) - elsewhere | by_tenant


def test_docs_list_all_metrics() -> None:
    manual = (ROOT / "docs/metrics.md").read_text()
    assert re.findall(r"^\| `(kvmesh_(?!router|model_|tenant_|cache_node_)\w+)", manual, re.MULTILINE) == list(
        metrics.NAMES
    )
    assert len(metrics.NAMES) <= 43


def look(crowd: StubAgents, *, before: Callable[[], None] | None = None) -> Any:
    """Get the web UI's overview from a controller. `before` runs between an initial request and the returned one."""

    async def scene() -> Any:
        async with controller_of(crowd) as node, aiohttp.ClientSession() as session:
            url = f"http://127.0.0.1:{node.http_address.rpartition(':')[2]}/api/v1/overview"
            for action in filter(None, (before, lambda: None)):
                async with session.get(url) as answer:
                    document = await answer.json()
                action()
            return document

    return asyncio.run(scene())


def test_overview_shows_prefix_length_held_by_each_node() -> None:
    crowd = StubAgents(["n10", "n2", "n1"])
    keys = [bytes([number]) * 32 for number in range(10)]
    crowd.hold(SPACES[0], keys, {"n1": 10, "n2": 5})
    document = look(crowd)
    assert [node["name"] for node in document["nodes"]] == ["n1", "n2", "n10"]
    (row,) = document["namespaces"]
    assert (row["model"], row["fields"]["chunk_tokens"], row["held"]) == (SPACES[0].model, "256", [10, 5, 0])
    assert {prefix["chunks"]: prefix["held"] for prefix in row["prefixes"]} == {10: [10, 5, 0], 5: [5, 5, 0]}
    assert sum(document["missed_chunks"].values()) == 5
    assert document["moves"] == []


@pytest.mark.parametrize(
    ("path", "fields", "status", "says"),
    [
        ("locate", {"keys": "AAAA"}, 400, "got 3 bytes"),
        ("locate", {"prefix": "gone"}, 404, "no longer listed"),
        ("inspect", {"keys": base64.b64encode(bytes(32)).decode(), "node": "gone"}, 503, "gone is not responding"),
    ],
)
def test_requests_of_the_map_get_explanatory_errors(client: Client, path: str, fields: Any, status: int, says: str):
    answer = client("POST", f"overview/{path}", fields)
    assert (answer[0], says in answer[1]["error"]) == (status, True)


def test_overview_omits_prefixes_that_no_node_holds() -> None:
    crowd = StubAgents(["n1"])
    crowd.hold(SPACES[0], [bytes([number]) * 32 for number in range(10)], {"n1": 10})
    with mock.patch("kvmesh.discovery.journal.map.ClusterMap.runs", return_value=[]):
        assert [row["prefixes"] for row in look(crowd)["namespaces"]] == [[]]


def test_transfer_rates_are_computed_from_two_samples_of_the_byte_counters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.node.web.overview.FRESH_S", 0.0)
    monkeypatch.setattr("kvmesh.node.views.top.TOP_FRESH_S", 0.0)
    crowd = StubAgents(["n1", "n2"])
    (move,) = look(crowd, before=lambda: crowd.move(1, 1 << 30))["moves"]
    source, target = (list(crowd.nodes)[move[end]] for end in ("source", "target"))
    assert crowd.nodes[target].received[source] > 0
    assert move["bytes_per_s"] > 0
    before = {"a": {"b": 100}, "b": None, "c": {"a": 50}}
    now = {"a": {"b": 300, "c": 40}, "b": {"a": 7}, "c": {"a": 0}, "d": {"a": 9}}
    assert bytes_per_s(before, now, 2.0) == {("b", "a"): 100.0, ("c", "a"): 20.0, ("a", "c"): -25.0}
    assert bytes_per_s(before, now, RATE_PERIOD_MAX_S) is None


@pytest.mark.slow  # fifty journals
def test_overview_json_of_a_50_node_cluster_stays_under_200_kb() -> None:
    document = look(StubAgents([f"gpu-{number}" for number in range(50)], 5_000))
    assert len(json.dumps(document)) < 200_000
    assert sum(len(space["prefixes"]) for space in document["namespaces"]) == 50


def test_api_requires_model_if_several_are_served() -> None:
    chat = descriptions.namespace_to_json(SPACE).decode()
    place = AgentEndpoints("a", (), {"chat": chat, "tuned": chat.replace('"r"', '"s"')})
    with pytest.raises(web.HTTPBadRequest) as refused:
        asyncio.run(chain_of_prompt(Prompt(token_ids=TOKENS), [place]))
    assert refused.value.text == "set 'model': engines serve 'chat', 'tuned'"


def test_api_requires_an_explicit_namespace_if_no_engine_reports_one() -> None:
    with pytest.raises(web.HTTPNotFound) as refused:
        asyncio.run(chain_of_prompt(Prompt(model="chat", token_ids=[1, 2]), []))
    assert refused.value.text == "no engine reports its namespace, as vLLM and SGLang do: set 'space'"
