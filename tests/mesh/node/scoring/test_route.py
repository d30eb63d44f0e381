"""The route query with real agents: engines' load reports, load polling between agents, and the chosen node."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from unittest import mock

import pytest

import kvmesh.aio
from kvmesh.agent.usage.engine_loads import ENGINES_MAX, QUEUE_KEPT_S, EngineLoads, ProcessId
from kvmesh.base.errors import CallerError, ProtocolError, UnreachableError
from kvmesh.keys import descriptions
from kvmesh.node.scoring import loads
from kvmesh.node.scoring.loads import AgentLoads
from kvmesh.node.scoring.node_load import SERVED_KEPT_S, NodeLoad
from kvmesh.node.scoring.parameters import DEFAULT
from kvmesh.protocol.arena import page_aligned
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.table import Access
from kvmesh.protocol.queries.views import KeysQuery, LastGetsQuery, LoadQuery, RouteQuery
from kvmesh.protocol.responses.agent_stats import OWN_DISK
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, pair, put


@pytest.fixture(autouse=True)
def always_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll every node's load for each query, with a generous timeout."""
    monkeypatch.setattr(loads, "LOAD_FRESH_S", 0.0)
    monkeypatch.setattr(loads, "LOAD_TIMEOUT_S", 10.0)


def test_node_load_is_the_mean_of_its_engines_loads() -> None:
    engines = EngineLoads()
    assert engines.load(0.0, {}) == NodeLoad()
    engines.tell(ProcessId(1, "id"), 0.0, queue_tokens=100, rate=1000.0)
    engines.tell(ProcessId(2, "id"), 1.0, queue_tokens=300)
    assert engines.load(2.0, {"b": 5.0}) == NodeLoad(200, 1000.0, {"b": 5.0}, ranks=2, reports=mock.ANY)
    assert engines.load(QUEUE_KEPT_S + 0.5, {}) == NodeLoad(300, 1000.0, reports=mock.ANY)
    for engine in range(3, ENGINES_MAX + 3):
        engines.tell(ProcessId(engine, "id"), 2.0, queue_tokens=0)
    assert engines.load(2.0, {}).queue_tokens == 0


def test_unresponsive_agent_is_not_polled_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loads, "LOAD_FRESH_S", 10.0)
    asked: list[str] = []

    async def call(address: str, _request: bytes, *, timeout_s: float) -> bytes:
        asked.append(address)
        if address == "gone":
            raise UnreachableError("no answer")
        return b'{"queue_tokens": 5, "prefill_tokens_per_s": 0}' if address == "odd" else b'{"queue_tokens": 5}'

    async def ask() -> list[dict[str, NodeLoad]]:
        peers = AgentLoads(call, "here", NodeLoad)
        return list(
            await asyncio.gather(
                *(peers.of({name: name for name in ("gone", "odd", "there", "here")}) for _ in range(3))
            )
        )

    assert (
        asyncio.run(ask()) == [{"there": NodeLoad(5, reported_at=mock.ANY), "here": NodeLoad(reported_at=mock.ANY)}] * 3
    )
    assert sorted(asked) == ["gone", "odd", "there"]


def test_prompt_is_routed_to_the_node_caching_it_until_that_node_is_busy(agents: LocalAgents) -> None:
    a, b = pair(agents)
    chain = chain_of(SPACE, 5)
    mesh_a, mesh_b = agents.mesh("a"), agents.mesh("b")
    put(mesh_a, SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    for mesh in (mesh_a, mesh_b):
        mesh.tell_load(0, 1000.0)
    agents.wait_for(lambda: all(agent.reports.load().prefill_tokens_per_s for agent in (a, b)))
    found = mesh_b.route(SPACE, chain, tokens=100, will_send=False)
    assert (found["node"], found["reason"]) == ("a", "5 of 5 chunks cached")
    first, second = found["candidates"]
    assert (first["node"], first["prefill_s"], first["assumed"]) == ("a", 0.02, [])
    assert (second["node"], second["fetch_chunks"], second["assumed"]) == ("b", 5, ["fetch"])
    assert mesh_b.route(SPACE, chain, nodes=["b"])["node"] == "b"
    mesh_a.tell_load(100_000)
    agents.wait_for(lambda: a.reports.load().queue_tokens == 100_000)
    assert mesh_b.route(SPACE, chain)["node"] == "b"


@pytest.mark.parametrize(("rate", "chosen"), [(1200.0, "a"), (2000.0, "b")])
def test_a_prompt_leaves_its_holder_only_for_a_clearly_faster_engine(agents, rate, chosen):
    a, b = pair(agents)
    put(agents.mesh("a"), SPACE, chain := chain_of(SPACE, 5))
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.mesh("a").tell_load(0, 1000.0)
    agents.mesh("b").tell_load(0, rate)
    agents.wait_for(lambda: all(agent.reports.load().prefill_tokens_per_s for agent in (a, b)))
    assert agents.mesh("b").route(SPACE, chain, tokens=150)["node"] == chosen


def test_idle_engine_beats_a_decode_busy_engine_that_caches_a_short_prefix(agents: LocalAgents) -> None:
    a, b = pair(agents)
    chain = chain_of(SPACE, 5)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.mesh("a").tell_load(0, 1000.0, open_requests=24)
    agents.mesh("b").tell_load(0, 1000.0)
    agents.wait_for(lambda: all(agent.reports.load().prefill_tokens_per_s for agent in (a, b)))
    assert agents.mesh("b").route(SPACE, chain, tokens=100)["node"] == "b"


def test_route_uses_defaults_for_unreported_load_and_counts_dispatched_prompts(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loads, "LOAD_FRESH_S", 60.0)
    agents.start("a")
    mesh = agents.mesh("a")
    (cost,) = mesh.route(SPACE, [], tokens=1_200_000)["candidates"]
    assert cost["assumed"] == ["queue", "prefill"]
    assert (cost["queue_s"], cost["prefill_s"]) == (0.0, 100)
    (cost,) = mesh.route(SPACE, [], tokens=1200, will_send=False)["candidates"]
    assert (50 < cost["queue_s"] <= 100, cost["assumed"]) == (True, ["queue", "prefill"])
    assert cost["score"]["prefill_s"] == pytest.approx(DEFAULT.prefill_weight * cost["prefill_s"])
    assert mesh.route(SPACE, [], nodes=["x"]) == {
        "node": None, "reason": "no candidate agent responds", "candidates": []
    }  # fmt: skip


def test_routers_learn_the_models_that_an_engine_serves(agents: LocalAgents) -> None:
    a = agents.start("a")
    agents.mesh("a").tell_load(7, serves={"chat": SPACE})
    agents.wait_for(lambda: a.reports.load().queue_tokens == 7)
    load = agents.do(a.reports.load)
    assert descriptions.namespace_from_json(load.serves["chat"].encode()) == SPACE
    assert a.engines.serves(time.monotonic() + QUEUE_KEPT_S + 1) == load.serves
    assert a.engines.serves(time.monotonic() + SERVED_KEPT_S + 1) == {}


def test_models_of_an_exited_engine_count_only_if_no_other_runs() -> None:
    engines = EngineLoads()
    engines.tell(ProcessId(1, "id"), 0.0, serves={"chat": "old"})
    engines.ended(ProcessId(1, "id"))
    assert engines.serves(1.0) == {"chat": "old"}, "it may come back"
    engines.tell(ProcessId(2, "id"), 1.0, serves={"chat": "new"})
    assert engines.served(2.0) == [{"chat": "new"}]
    engines.tell(ProcessId(3, "id"), 2.0, serves={"code": "other"})
    engines.ended(ProcessId(3, "id"))
    assert engines.served(2.0) == [{"chat": "new"}]
    assert engines.serves(2.0) == {"chat": "new", "code": "other"}, "it may come back"
    engines.tell(ProcessId(1, "id"), 3.0, serves={"chat": "old"})
    assert len(engines.served(4.0)) == 2


def test_controller_reports_the_models_of_all_engines(agents: LocalAgents) -> None:
    agents.start("a")
    agents.mesh("a").tell_load(7, serves={"chat": SPACE})
    controller = agents.start_controller("c", join=("a",))
    agents.wait_for(lambda: controller.discovery.agents())
    told = json.loads(agents.run(controller.queries.answer(calls.encode(LoadQuery()), Access.MEMBER)()))
    assert descriptions.namespace_from_json(told["serves"]["chat"].encode()) == SPACE


def test_engine_can_report_its_url(agents: LocalAgents) -> None:
    a = agents.start("a")
    a.engines.urls = ("http://x:1",)
    for url in ("http://pod:1", ""):
        agents.mesh("a").tell_load(0, url=url)
    agents.wait_for(lambda: a.reports.load().engines == ("http://x:1", "http://pod:1"))
    later = time.monotonic() + QUEUE_KEPT_S + 1
    assert a.engines.load(later, {}).engines == ("http://x:1",)


def test_prefill_rate_passed_to_get_appears_in_the_nodes_load_report(agents: LocalAgents) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    mesh.get(SPACE, chain_of(SPACE, 1), prefill_tokens_per_s=123.0, deadline_s=0).close()
    assert agents.do(a.reports.load) == NodeLoad(None, 123.0)


def test_read_only_node_can_query_routes(agents: LocalAgents) -> None:
    a = agents.start("a")
    ask = calls.CALL_PREFIX + calls.encode(RouteQuery(b"", 1, 16, 4096))
    assert b'"node":"a"' in agents.run(a.node.handle_reader(ask))
    for question in (LastGetsQuery(1), LoadQuery()):  # `kvmesh explain` sends both queries
        agents.run(a.node.handle_reader(calls.CALL_PREFIX + calls.encode(question)))
    with pytest.raises(ProtocolError, match="read-only key"):
        agents.run(a.node.handle_reader(calls.CALL_PREFIX + calls.encode(KeysQuery("list"))))


def test_route_and_tell_load_reject_invalid_arguments(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    with pytest.raises(CallerError, match="the chain alone covers 32 tokens"):
        mesh.route(SPACE, chain_of(SPACE, 2), tokens=31)
    with pytest.raises(CallerError, match="queue_tokens is -1"):
        mesh.tell_load(-1)


def test_asyncio_client_reports_load_and_routes(agents: LocalAgents, tmp_path: Path) -> None:
    agents.start("a")

    async def ask() -> str | None:
        async with await kvmesh.aio.connect(agents.directory / "a.sock") as mesh:
            await mesh.tell_load(5, 10.0)
            return (await mesh.route(SPACE, []))["node"]

    assert asyncio.run(ask()) == "a"


def test_locate_reports_how_many_chunks_need_no_disk_read(agents: LocalAgents) -> None:
    local, chain = agents.start("a"), SPACE.chain(list(range(3 * SPACE.chunk_tokens)))
    agents.do(lambda: [local.journal.admit(key, bytes(16), 1, "disk" if key == chain[2] else "ram") for key in chain])
    assert agents.mesh("a").locate(chain)["holders"] == [
        {"node": "a", "run_chunks": 3, "tier": "disk", "fast_chunks": 2}
    ]


def test_load_report_gives_a_peers_memory_bandwidth_not_its_disk_bandwidth(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = agents.start("a").reports
    rows = [("b", "ram", 9e9, 2.0), ("b", "disk", 1e8, 1.0), (OWN_DISK, "disk", 2e8, 1.0)]
    unconfirmed = {"confirmed_bytes_per_s": None, "confirmed_age_s": None}
    paths = [dict(zip(("peer", "tier", "bytes_per_s", "age_s"), row, strict=True)) | unconfirmed for row in rows]
    monkeypatch.setattr(handler, "_measured_paths", lambda: paths)
    assert agents.do(handler.load).paths == {"b": 9e9, OWN_DISK: 2e8}


@pytest.mark.parametrize(
    ("flag", "engines", "is_loopback", "found"),
    [
        ((), [("old", "")], True, "old"),
        ((), [("old", "")], False, None),  # the URL may belong to another node
        (("http://it",), [("old", "")], False, "old"),
        (("http://other",), [("old", "")], True, None),
        ((), [("old", "http://other")], True, None),
        ((), [("old", ""), ("old", "")], True, "old"),
        ((), [("new", ""), ("old", "")], True, None),
        ((), [("new", ""), ("old", "http://other")], True, None),
        ((), [("new", "http://it/v1/"), ("old", "")], False, "new"),
    ],
)
def test_namespace_lookup_by_engine_url_returns_only_unambiguous_matches(
    flag: tuple[str, ...], engines: list[tuple[str, str]], is_loopback: bool, found: str | None
) -> None:
    loads = EngineLoads(flag)
    for process, (space, url) in enumerate(engines):
        loads.tell(ProcessId(process, "id"), 0.0, serves={"m": space}, url=url, serves_all=True)
    assert loads.served_at("http://it", is_loopback, 1.0).get("m") == found
    for process in range(len(engines)):
        loads.ended(ProcessId(process, "id"))
    assert loads.served_at("http://it", is_loopback, 1.0) == {}


def test_sole_engine_url_is_not_assumed_when_processes_serve_different_models():
    engines = EngineLoads(("http://a",))
    engines.tell(ProcessId(1, "id"), 0.0, queue_tokens=0, serves={"m": "{}"})
    assert [report.url for report in engines.load(0.0, {}).reports] == ["http://a"]

    engines.tell(ProcessId(2, "id"), 0.0, queue_tokens=0, serves={"other": "{}"}, report=b'{"is_leaving": true}')
    assert not engines.load(0.0, {}).of("http://a").report.is_leaving


def test_agent_reports_the_fraction_of_prefill_caused_by_evictions(agents):
    agent = agents.start("a", memory=8 * page_aligned(SPACE.chunk_bytes))
    mesh, tokens = agents.mesh("a"), 4 * SPACE.chunk_tokens
    chains = [SPACE.chain(range(start, start + tokens)) for start in range(4)]

    def share_after(chain):
        mesh.report_request(SPACE, [chain], prompt_tokens=tokens + 1, engine_tokens=0, loaded_tokens=0)
        put(mesh, SPACE, chain)
        return agents.do(agent.reports.load).evicted_share

    assert [share_after(chain) for chain in chains] == [0] * 4
    assert [share_after(chain) for chain in chains * 2][-1] > DEFAULT.evicted_share_max
