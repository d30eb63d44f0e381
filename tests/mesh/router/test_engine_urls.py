"""The URL under which a router knows each engine: headless ranks, several engines on a host, and loopback URLs."""

import asyncio
import time
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest
from aiohttp import web

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.engines.vllm.scheduler.startup import is_headless, port_in, server_id_of
from kvmesh.node.scoring import loads
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.prompt_tags import VLLM_HEADER, ListedPrompt, PromptList
from kvmesh.router.engines.learner import KeyLearner, ask_nobody
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.engines.self_check import LASTING_REQUESTS_MIN, SelfCheck
from tests.support.engine import StubEngine

HEAD, OTHER = "http://n1:8000", "http://n2:8000"
FIRST, SECOND = "http://n1:8001", "http://n1:8002"


@pytest.fixture(autouse=True)
def _each_poll_asks_again(monkeypatch):
    monkeypatch.setattr(loads, "LOAD_FRESH_S", 0.0)


def agent(urls, *reports, model="m", **told):
    """An agent's table with the ``--engine`` flags `urls`, and one process for each report."""
    table = EngineLoads(tuple(urls))
    for pid, report in enumerate(reports):
        tell(table, pid, report, model, **told)
    return table


def tell(table, pid, report, model="m", **told):
    text = msgspec.json.encode(msgspec.structs.replace(report, tag_header=VLLM_HEADER))
    table.tell(ProcessId(pid, "id"), time.monotonic(), queue_tokens=0, serves={model: "{}"}, report=text, **told)


def ranks(*numbers, master="n1", mode=""):
    """The reports of vLLM's ranks, two to a host (``run_engine_core`` in ``vllm/v1/engine/core.py``)."""
    for number in numbers:
        fields = {"index": number, "rank_local": number % 2, "master_ip": master, "rpc_port": 29550}
        fields |= {"hybrid_lb": mode == "hybrid", "external_lb": mode == "external"}
        parallel = SimpleNamespace(**{f"data_parallel_{name}": value for name, value in fields.items()})
        yield EngineReport(rank=number, server_id=server_id_of(parallel), is_headless=is_headless(parallel))


class Poller:
    """A router's pool, filled from the tables of agents without a network."""

    def __init__(self, **tables):
        self.tables = tables
        self.pool = EnginePool(None, [])
        self._loads = loads.AgentLoads(self._call, "router", NodeLoad)

    async def _call(self, address, *_, **__):
        return self.tables[address.rpartition(":")[2]].load(time.monotonic(), {}).encode()

    def poll(self, host="127.0.0.1"):
        self.pool.update_from_agents(asyncio.run(self._loads.of({name: f"{host}:{name}" for name in self.tables})))
        return sorted((engine.node, engine.url, engine.rank) for engine in self.pool.all())

    def queues(self):
        self.poll()
        tagged = [engine for engine in self.pool.all() if engine.tag_header]
        return {engine.url: self.pool.load_of(engine).queue_tokens for engine in tagged}


@pytest.mark.parametrize(("urls", "engine_url"), [([OTHER], ""), ([], OTHER), ([], ""), ([HEAD], "")])
def test_headless_ranks_have_the_url_of_rank_0_even_while_its_agent_is_away(urls, engine_url, caplog):
    poller = Poller(n2=agent(urls, *ranks(2, 3), url=engine_url, role="decode"))
    poller.poll()
    poller.tables["n1"] = agent([HEAD], *ranks(0, 1), role="decode")
    expected = [("n1", HEAD, 0), ("n1", HEAD, 1), ("n2", HEAD, 2), ("n2", HEAD, 3)]

    assert poller.poll() == expected
    assert {(engine.needs_rank, engine.reports_keys, engine.role) for engine in poller.pool.all()} == {
        (True, True, "decode")
    }
    assert "told apart" not in caplog.text

    del poller.tables["n1"]
    assert poller.poll() == expected


@pytest.mark.parametrize("how", [{"mode": "hybrid"}, {"mode": "external"}, {"master": "n9"}])
def test_ranks_behind_another_api_server_keep_their_url(how):
    assert ("n2", OTHER, 2) in Poller(n1=agent([HEAD], *ranks(0)), n2=agent([OTHER], *ranks(2, **how))).poll()


def test_headless_rank_keeps_its_url_if_two_servers_have_its_id():
    poller = Poller(a=agent([FIRST], *ranks(0)), b=agent([SECOND], *ranks(0)), n2=agent([OTHER], *ranks(2)))
    assert ("n2", OTHER, 2) in poller.poll()


def test_prompts_of_a_headless_rank_are_learned_under_its_servers_url():
    poller = Poller(n1=agent([HEAD], *ranks(0)), n2=agent([OTHER], *ranks(2)))
    poller.poll()
    urls = []

    async def ask(*_):
        return PromptList(seq=1, prompts=[ListedPrompt(b"tag", b"", 1, OTHER, 2, 0.0, False)])

    histories = SimpleNamespace(listed=lambda _node, prompt, _now: urls.append(prompt.url))
    asyncio.run(KeyLearner(poller.pool, histories, SelfCheck(), ask).follow({"n2": NodeLoad(prompt_seq=1)}))
    assert urls == [HEAD]


@pytest.mark.parametrize(
    ("line", "port"),
    [("--port 81 m", 81), ("--port=81", 81), ("--port 81 --port 82", 82), ("--rpc-port 81", 0), ("--port 8x", 0)],
)
def test_vllm_port_is_read_from_the_command_line(line, port):
    assert port_in(["vllm", "serve", *line.split()]) == port


@pytest.mark.parametrize("first_port", [8001, 0])
def test_engines_of_one_host_are_told_apart_by_their_ports_also_after_a_restart(first_port, caplog):
    table = agent([FIRST, SECOND], EngineReport(7, port=8002), EngineReport(500, port=first_port))
    poller = Poller(n1=table)
    assert poller.queues() == {FIRST: 500, SECOND: 7}

    table.ended(ProcessId(0, "id"))
    tell(table, 2, EngineReport(9, port=8002))
    assert poller.queues() == {FIRST: 500, SECOND: 9}
    assert "told apart" not in caplog.text


def test_engine_url_overrides_the_port():
    assert Poller(n1=agent([FIRST, SECOND], EngineReport(7, port=8001), url=SECOND)).queues() == {SECOND: 7}


@pytest.mark.parametrize("port", [0, 8001], ids=["unknown", "equal in two containers"])
def test_engines_that_cannot_be_told_apart_are_reported_with_the_remedy(port, caplog):
    poller = Poller(n1=agent([FIRST, SECOND], EngineReport(port=port), EngineReport(port=port)))
    assert poller.queues() == poller.queues() == {}
    assert caplog.text.count("set engine_url") == 1

    check = SelfCheck()
    for _ in range(LASTING_REQUESTS_MIN):
        KeyLearner(poller.pool, None, check, ask_nobody).served(None, poller.pool.all()[0], None, None, "")
    assert "set engine_url" in check.document()["warnings"][0]


@pytest.mark.parametrize("url", ["http://localhost:1", "http://127.0.0.1:1", "http://[::1]:1", "http://0.0.0.0:1"])
@pytest.mark.parametrize(
    ("host", "is_used"), [("[::1]", True), ("192.0.2.1", True), ("192.0.2.2", False), ("far", False)]
)
def test_loopback_url_is_used_only_on_its_agents_host(monkeypatch, caplog, url, host, is_used):
    monkeypatch.setattr(loads.psutil, "net_if_addrs", lambda: {"eth0": [SimpleNamespace(address="192.0.2.1")]})
    poller = Poller(n1=agent([url, HEAD]))

    for _ in range(2):
        assert {url for _, url, _ in poller.poll(host)} == ({url, HEAD} if is_used else {HEAD})
    assert caplog.text.count("is on another host") == (not is_used)


class WithoutModels(StubEngine):
    """A server without a model list, as on the secondary hosts of SGLang.

    See ``launch_dummy_health_check_server`` in ``sglang/srt/entrypoints/engine.py``.
    """

    async def _handle(self, request):
        return web.Response(status=200 if request.path == "/health" else 404)


@pytest.mark.parametrize(
    ("case", "is_up"), [("rank", False), ("no report", False), ("backend", True), ("own model", True), ("alone", True)]
)
def test_url_without_a_model_list_is_down_unless_it_may_be_a_custom_engine(case, is_up):
    async def scene():
        async with StubEngine() as head, WithoutModels() as other, aiohttp.ClientSession() as session:
            reports = [] if case == "no report" else [EngineReport()]
            tables = {"n2": agent([other.url], *reports, model="custom" if case == "own model" else "m")}
            if case != "alone":
                tables["n1"] = agent([head.url])

            pool = EnginePool(session, [("n2", other.url)] if case == "backend" else [])
            pool.update_from_agents({name: table.load(time.monotonic(), {}) for name, table in tables.items()})
            for server in pool.servers() * 2:
                await pool.check_now(server, {})
            assert [engine.is_up for engine in pool.all() if engine.node == "n2"] == [is_up]

    asyncio.run(scene())


@pytest.mark.parametrize("status", [200, 204, 400, 405, 429, 501])
@pytest.mark.parametrize(
    ("case", "is_up"), [("same model", False), ("no report", True), ("backend", True), ("own model", True)]
)
def test_any_response_without_models_is_no_engine_unless_it_may_be_a_custom_one(case, is_up, status):
    async def scene():
        async with StubEngine() as head, StubEngine() as other, aiohttp.ClientSession() as session:
            other.handler = lambda *_: web.Response(status=status)
            reports = [] if case == "no report" else [EngineReport()]
            model = "custom" if case == "own model" else "m"
            tables = {"n1": agent([head.url]), "n2": agent([other.url], *reports, model=model)}

            pool = EnginePool(session, [("n2", other.url)] if case == "backend" else [])
            pool.update_from_agents({name: table.load(time.monotonic(), {}) for name, table in tables.items()})
            for server in pool.servers() * 2:
                await pool.check_now(server, {})
            assert [engine.is_up for engine in pool.all() if engine.node == "n2"] == [is_up]

    asyncio.run(scene())


@pytest.mark.parametrize(("status", "has_listed"), [(401, False), (403, False), (429, True)])
def test_engine_that_withholds_its_models_stays_up(status, has_listed):
    async def scene():
        async with StubEngine() as head, StubEngine() as other, aiohttp.ClientSession() as session:
            tables = {"n1": agent([head.url]), "n2": agent([other.url], EngineReport())}
            pool = EnginePool(session, [])
            pool.update_from_agents({name: table.load(time.monotonic(), {}) for name, table in tables.items()})
            for server in pool.servers() if has_listed else ():
                await pool.check_now(server, {})

            other.handler = lambda *_: web.Response(status=status)
            for server in pool.servers() * 2:
                await pool.check_now(server, {})
            assert [engine.is_up for engine in pool.all()] == [True, True]

    asyncio.run(scene())
