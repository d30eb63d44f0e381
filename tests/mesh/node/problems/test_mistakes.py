"""Each mistake alone, among real agents and a router: every view names its cause, and no other."""

import json
import time
from dataclasses import replace

import msgspec
import pytest
from aiohttp import web

from kvmesh.agent.fetch.rates import PeerPath
from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.base.units import MIB
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.keys.namespace import Namespace
from kvmesh.node.problems import engines, state
from kvmesh.node.problems.sharing import NAMED_REQUESTS_MIN
from kvmesh.node.views import health_poll
from kvmesh.node.web.overview import Overview
from kvmesh.protocol.engine_report import PRIVATE, REFUSAL, EngineReport, LoadTerms, Notice
from kvmesh.protocol.prompt_tags import VLLM_HEADER
from kvmesh.router.engines.engine_state import FAILURES_MAX
from tests.mesh.router.site import SPACE, Site, put
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow  # three agents and a router
LLAMA_70B = Namespace("llama 80x8192", "r", "bfloat16", 80, 1, 128, shard=(0, 8))
"""A token takes 328 kB across the eight shards."""


@pytest.fixture
def site(agents, monkeypatch):
    """Healthy nodes a and b behind the router r. The mistakes are made on c."""
    monkeypatch.setattr(health_poll, "TIMEOUT_S", 10.0)  # a garbage collection stops all nodes of this process
    monkeypatch.setattr("kvmesh.agent.usage.engine_loads.QUEUE_KEPT_S", 600.0)  # engines report only once
    with Site(agents, monkeypatch) as site:
        site.router()
        yield site


def start_c(site, *urls, **settings):
    agent = site.agents.start("c", join=("a", "b", "r"), engines=urls, **settings)
    site.agents.wait_alive(agent, "a", "b", "r")
    site.agents.wait_alive(site.agents.entered["a"], "c")
    return site.agents.mesh("c")


def server(site):
    """The URL of another engine's HTTP server."""
    return site.add_engine(f"server{len(site.engines)}", None).url


def connect(mesh, url="", space=SPACE, name="m", rate=100.0, **report):
    mesh.tell_load(0, rate, serves={name: space}, url=url, report=EngineReport(tag_header=VLLM_HEADER, **report))


def connect_second(site, url="", space=SPACE, **report):
    """A second engine process on c. All clients of one process count as one engine."""
    text = msgspec.json.encode(EngineReport(tag_header=VLLM_HEADER, **report))
    told = {"queue_tokens": 0, "serves": {"m": namespace_to_json(space).decode()}, "url": url, "report": text}
    site.agents.do(lambda: site.agents.entered["c"].engines.tell(ProcessId(1, "second"), time.monotonic(), **told))


def listed(site, expected):
    """Wait until a and c both list exactly the `expected` causes, each with its nodes. Returns the problems."""
    for mesh in map(site.agents.mesh, "ac"):
        with mesh:
            deadline = time.monotonic() + 15
            while causes(problems := mesh.problems()) != expected and time.monotonic() < deadline:
                time.sleep(0.05)
        assert causes(problems) == expected, problems
    return problems


def causes(problems):
    return [(problem["cause"], "".join(problem["nodes"])) for problem in problems]


def evidence_of(site, cause, nodes="c"):
    [problem] = listed(site, [(cause, nodes)])
    assert problem["remedy"]
    return problem["evidence"]


def wait_routed(site, count):
    pool = site.routers["r"].proxy.engines
    site.agents.wait_for(lambda: sum(engine.is_checked for engine in pool.all()) == count)


def doctor(cli, site, node):
    ran = cli("doctor", "--json", "--agent", site.agents.directory / f"{node}.sock")
    findings = json.loads(ran.out)["findings"]
    return ran.code, [(finding["cause"], finding["status"]) for finding in findings if finding["cause"]]


# --- healthy clusters ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("m", {}),
        ("m", {"shard": (0, 4)}),
        ("m", {"shard": (0, 4), "kv_heads": 2}),  # SGLang counts the heads of one rank
        ("m", {"tenant": "other", "dtype": "bfloat16"}),
        ("server2", {"revision": "a fine-tune"}),
        ("server2", {"model": "other", "layers": 2}),
    ],
)
def test_other_models_tp_sizes_and_tenants_are_no_problem(site, name, changes):
    connect(start_c(site, server(site)), space=replace(SPACE, tensors={}, **changes), name=name, cache_bytes=8 * MIB)
    wait_routed(site, 3)
    assert listed(site, []) == []


@pytest.mark.parametrize("settings", [{}, {"is_cache_node": True}])
def test_agent_without_an_engine_is_no_problem(site, settings):
    start_c(site, **settings)
    assert listed(site, []) == []


def test_engine_needs_no_url_without_a_router_or_with_a_backend_flag(site):
    connect(start_c(site))
    evidence_of(site, "no_engine_url")

    site.stop_router("r")
    assert listed(site, []) == []

    site.nodes.append("c")
    site.router("r2", backends=(f"c={server(site)}",))
    site.agents.wait_alive(site.agents.entered["c"], "r2")
    assert listed(site, []) == []


@pytest.mark.parametrize("flag", ["none", "its own host", "the first host"])
def test_headless_rank_is_no_problem(site, flag):
    head = site.engines["a"]
    urls = {"none": [], "its own host": [f"http://127.0.0.1:{free_port()}"], "the first host": [head.url]}[flag]
    connect(head.mesh, head.url, server_id="a:29550")
    connect(start_c(site, *urls), rank=1, is_headless=True, server_id="a:29550")

    pool = site.routers["r"].proxy.engines
    site.agents.wait_for(lambda: any(engine.rank == 1 and engine.url == head.url for engine in pool.all()))
    assert listed(site, []) == []


def test_restart_of_an_agent_is_a_passing_warning(site, cli, monkeypatch):
    monkeypatch.setattr(state, "SETTLED_S", 0.0)
    url = server(site)
    connect(start_c(site, url))
    wait_routed(site, 3)

    site.agents.stop("c")
    assert {problem["severity"] for problem in site.agents.mesh("a").problems()} <= {"warning"}
    mesh = start_c(site, url)
    evidence_of(site, "engine_absent")
    assert doctor(cli, site, "c") == (0, [("engine_absent", "warning")])

    connect(mesh)
    assert listed(site, []) == []


def test_engine_that_stops_in_order_is_no_problem(site, cli):
    with start_c(site, server(site)) as mesh:
        connect(mesh, is_leaving=True)

    wait_until(lambda: "m stopped" in cli("nodes", "--agent", site.agents.directory / "a.sock").out, 10, "it has left")
    assert listed(site, []) == []
    assert doctor(cli, site, "c") == (0, [])

    connect(site.agents.mesh("c"))
    assert listed(site, []) == []


@pytest.mark.parametrize("had_engine", [True, False], ids=["after an orderly exit", "beside a new agent"])
def test_engine_that_comes_back_without_its_connector_is_a_problem(site, cli, monkeypatch, had_engine):
    monkeypatch.setattr(state, "SETTLED_S", 0.0)
    monkeypatch.setattr(engines, "START_S", 0.0)
    with start_c(site, url := server(site)) as mesh:
        if had_engine:
            connect(mesh, is_leaving=True)

    wait_until(lambda: doctor(cli, site, "c") == (1, [("engine_absent", "problem")]), 15, "doctor fails")
    [problem] = listed(site, [("engine_absent", "c")])
    assert problem["alerts"]
    assert url in problem["evidence"]

    connect(site.agents.mesh("c"))
    assert listed(site, []) == []


@pytest.mark.parametrize("has_router", [True, False])
def test_successor_that_crashes_while_it_starts_is_a_warning_that_does_not_alert(site, cli, monkeypatch, has_router):
    monkeypatch.setattr(state, "SETTLED_S", 0.0)
    with start_c(site, f"http://127.0.0.1:{free_port()}") as mesh:
        connect(mesh, is_leaving=True)
    if not has_router:
        site.stop_router("r")

    [problem] = listed(site, [("engine_absent", "c")])
    assert "was stopped" in problem["evidence"]
    assert not problem["alerts"]
    assert doctor(cli, site, "c") == (0, [("engine_absent", "warning")])


# --- engines and their URLs ------------------------------------------------------------------------------------------
def test_all_views_show_one_list_and_only_the_faulty_host_exits_1(site, cli, monkeypatch):
    monkeypatch.setattr(state, "SETTLED_S", 0.0)
    connect(start_c(site))
    [problem] = problems = listed(site, [("no_engine_url", "c")])

    assert doctor(cli, site, "c") == (1, [("no_engine_url", "problem")])
    assert doctor(cli, site, "a") == (0, [("no_engine_url", "warning")])
    for command in ("nodes", "top"):
        flags = command, "--agent", site.agents.directory / "a.sock"
        assert json.loads(cli(*flags, "--json").out)["problems"] == problems

        ran = cli(*flags, env={"COLUMNS": "80"})
        told = ran.out + ran.err
        assert " ".join(told.split()).endswith(f"problem: c: {problem['evidence']} to do: {problem['remedy']}")
        assert max(map(len, told.splitlines())) <= 80

    node = site.routers["r"].node
    page = site.agents.run(Overview(node.views, node.health, node.discovery).document())
    assert json.loads(page)["problems"] == problems


def test_engine_without_the_connector(site):
    start_c(site, url := server(site))
    wait_routed(site, 3)
    assert url in evidence_of(site, "engine_absent")


def test_wrong_port_in_the_engine_url_is_a_warning_while_the_engine_may_be_starting(site, cli, monkeypatch):
    connect(start_c(site, url := f"http://127.0.0.1:{free_port()}"))
    assert evidence_of(site, "engine_unreachable").startswith(f"{url} does not respond to router r: ")
    assert doctor(cli, site, "c") == (0, [("engine_unreachable", "warning")])

    monkeypatch.setattr(state, "SETTLED_S", 0.0)
    wait_until(lambda: doctor(cli, site, "c") == (1, [("engine_unreachable", "problem")]), 10, "it lasts")


def test_one_engine_url_on_two_agents(site):
    connect(start_c(site, site.engines["a"].url))
    assert site.engines["a"].url in evidence_of(site, "shared_engine_url", "ac")


def test_engine_url_of_a_server_with_another_model(site):
    connect(start_c(site, server(site)), name="embeddings")
    assert "serves embeddings, but" in evidence_of(site, "wrong_engine_url")


@pytest.mark.parametrize("is_running", [True, False], ids=["the URL for clients", "the router has the engine's port"])
def test_engine_url_of_the_router(site, is_running):
    mesh = start_c(site, f"http://{site.routers['r'].addresses['proxy_address']}")
    if is_running:
        connect(mesh)

    [problem] = listed(site, [("wrong_engine_url", "c")])
    assert "is no engine: it leads to router r" in problem["evidence"]
    assert "--port" in problem["remedy"]


def test_engine_url_of_a_web_page(site):
    page = site.add_engine("page", None)
    page.handler = lambda *_: web.Response(text="<html>", content_type="text/html")
    connect(start_c(site, page.url))
    assert "no engine has this URL" in evidence_of(site, "engine_unreachable")


@pytest.mark.parametrize(("flags", "says"), [(1, "only that one gets requests"), (2, "cannot be told apart")])
def test_second_engine_on_a_host_without_engine_url(site, flags, says):
    connect(start_c(site, *(server(site) for _ in range(flags))))
    connect_second(site)
    assert says in evidence_of(site, "engines_ambiguous")


def test_stalled_engine(site):
    connect(start_c(site, server(site)), since_step_s=100.0)
    assert "makes no progress" in evidence_of(site, "engine_stalled")


def test_engine_that_fails_its_requests(site):
    connect(start_c(site, server(site)))
    wait_routed(site, 3)
    [engine] = [engine for engine in site.routers["r"].proxy.engines.all() if engine.node == "c"]
    for _ in range(FAILURES_MAX):
        site.agents.do(lambda: engine.state.failed("", "status 500", time.monotonic(), had_output=False))
    assert "status 500" in evidence_of(site, "engine_failing")


def test_router_without_any_engine(agents, monkeypatch):
    agent = agents.start("a")
    with Site(agents, monkeypatch, "") as site:
        site.nodes.append("a")
        site.router()
        agents.wait_alive(agent, "r")
        assert causes(agents.mesh("a").problems()) == [("no_engines", "r")]


# --- sharing and sizing ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("tp", [1, 2])
@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"dtype": "bfloat16", "revision": "hashes the dtype"}, "dtype is 'bfloat16', not 'float16'"),
        ({"revision": "r2"}, "revision is 'r2', not 'r'"),
        ({"chunk_tokens": 512}, "chunk_tokens is 512, not 256"),
        ({"layout": "vllm 0.36", "tensors": SPACE.tensors}, "layout is 'vllm 0.36', not 'torch'"),
        ({"lookahead_tokens": 1}, "lookahead_tokens is 1, not 0"),
        ({"model": "other"}, "model is 'other', not 'm'"),
    ],
)
def test_engines_of_one_model_that_differ_in_a_field(site, changes, says, tp):
    connect(start_c(site, server(site)), space=replace(SPACE, **{"tensors": {}, "shard": (0, tp), **changes}))
    assert evidence_of(site, "engines_differ") == f"m shares no KV cache with its engines on a, b: {says}"


def test_engines_that_differ_on_one_host(site):
    connect(start_c(site), server(site), replace(SPACE, revision="r2"))
    connect_second(site, server(site))
    assert "revision is 'r2'" in evidence_of(site, "engines_differ")


def test_memory_is_compared_with_the_sum_of_a_hosts_engines(site, cli):
    connect(start_c(site, memory=16 * MIB), server(site), cache_bytes=10 * MIB)
    connect_second(site, server(site), cache_bytes=10 * MIB)
    assert "(20.0 MiB) is larger than the agent's memory (16.0 MiB)" in evidence_of(site, "memory_small")
    assert doctor(cli, site, "c") == (0, [("memory_small", "warning")])


@pytest.mark.parametrize(
    ("gbit", "slowdown", "is_slow"),
    [(25, 0.0, True), (100, 0.0, False), (25, 1 / 20_000, False)],  # the last link pays only for long prompts
)
def test_link_on_which_fetches_never_beat_prefill(site, gbit, slowdown, is_slow):
    terms = {"space": LLAMA_70B, "rate": 20_000.0, "prefill_slowdown": slowdown}
    for engine in site.engines.values():
        connect(engine.mesh, engine.url, **terms)
    connect(start_c(site, server(site)), **terms)
    rates = site.agents.entered["c"].fetcher.reads.rates
    site.agents.do(lambda: rates.confirm(PeerPath("a", "zmq"), gbit * 1e9 / 8, time.monotonic()))
    wait_routed(site, 3)

    if is_slow:
        assert evidence_of(site, "slow_link").endswith("from a never beat prefill: they reach 25 Gbit/s, and need 65.5")
    else:
        assert listed(site, []) == []


def test_engine_that_never_saves(site):
    connect(mesh := start_c(site, server(site)))
    for request in range(8):
        chain = SPACE.chain([request] * 1024)
        mesh.report_request(SPACE, [chain], prompt_tokens=1024)
    assert "prefilled 32 chunks" in evidence_of(site, "nothing_saved")

    put(mesh, SPACE, chain)
    assert listed(site, []) == []


def test_producers_are_a_problem_only_without_any_consumer(site):
    connect(start_c(site, server(site)), load_terms=LoadTerms(loads=False))
    assert listed(site, []) == []

    for engine in site.engines["a"], site.engines["b"]:
        connect(engine.mesh, engine.url, load_terms=LoadTerms(loads=False))
    assert "only save" in evidence_of(site, "nothing_loaded", "abc")


def test_full_memory_is_a_problem_only_if_evicted_prompts_come_back(site):
    connect(mesh := start_c(site, server(site), memory=4 * MIB))
    chains = [SPACE.chain([conversation] * 102_400) for conversation in range(4)]
    for chain in chains:
        mesh.report_request(SPACE, [chain], prompt_tokens=102_400)
        put(mesh, SPACE, chain)
    assert mesh.stats()["store"]["evicted"] > 800
    assert listed(site, []) == []

    for chain in chains[:2]:
        mesh.report_request(SPACE, [chain], prompt_tokens=102_400)
    assert evidence_of(site, "evictions").startswith("33% of")


def test_doctor_prints_a_connectors_own_reason_and_remedy_as_text(site, cli):
    notice = Notice("a new \x1b[31mreason", "a new remedy")
    connect(start_c(site, server(site)), model="m", notices=(notice,))

    assert evidence_of(site, "connector_warning") == f"m: {notice.reason}"
    ran = cli("doctor", "--agent", site.agents.directory / "c.sock")
    assert (ran.code, "a new remedy" in ran.out, "\x1b" in ran.out) == (0, True, False)


def test_private_revision_is_not_also_called_other_weights(site):
    connect(start_c(site, server(site)), space=replace(SPACE, revision="r reset"), notices=(Notice("a", "b", PRIVATE),))
    evidence_of(site, "connector_warning")


def test_refused_engine_beside_a_working_one_is_routed_without_a_namespace_or_handovers(site):
    refused_url = server(site)
    mesh = start_c(site)
    connect_second(site, server(site))
    mesh.tell_load(0, url=refused_url, report=EngineReport(model="m", notices=(Notice("a", "b", REFUSAL),)))
    assert evidence_of(site, "connector_refusal") == f"{refused_url}: a"
    wait_routed(site, 4)

    pool = site.routers["r"].proxy.engines
    [refused] = [engine for engine in pool.eligible("m") if engine.url == refused_url]
    assert pool.load_of(refused).serves == {}
    assert set(pool.all()) - set(pool.prefillers("m", replace(pool.all()[0], role="decode"))) == {refused}


def test_same_weights_under_a_name_that_nobody_requests(site):
    engine = site.add_engine("c", None)
    engine.models = ["/mnt/m"]
    connect(start_c(site, engine.url), name="/mnt/m")
    wait_routed(site, 3)
    assert listed(site, []) == []

    for number in range(NAMED_REQUESTS_MIN):
        site.routers["r"].send("/v1/completions", {"model": "m", "prompt": f"{number}" * 300})
    assert evidence_of(site, "names_differ") == "/mnt/m gets no requests, while the same weights get 8 as m"


@pytest.mark.parametrize("has_url", [False, True])
def test_headless_ranks_that_spell_their_server_differently(site, has_url):
    connect(start_c(site), f"http://127.0.0.1:{free_port()}" * has_url, is_headless=True, server_id="other:1", rank=2)

    [problem] = listed(site, [("engine_unreachable" if has_url else "no_engine_url", "c")])
    assert problem["remedy"] == engines.HEADLESS_REMEDY


def test_infinite_prefill_rate_counts_as_unknown(site):
    mesh = start_c(site, server(site))
    connect(mesh, rate=float("inf"))
    wait_routed(site, 3)

    listed(site, [])
    [candidate] = mesh.route(SPACE, [], tokens=100, nodes=["c"], will_send=False)["candidates"]
    assert candidate["node"] == "c"
