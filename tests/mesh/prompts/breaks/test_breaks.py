"""``kvmesh breaks``, which finds prefix-cache breaks, both in request logs and in a router's live traffic."""

import gzip
import json
import pickle
from collections import Counter
from contextlib import contextmanager
from random import Random

import aiohttp
import msgspec
import pytest

from kvmesh.config.settings import RouterSettings
from kvmesh.node.web.metrics import exposition_text
from kvmesh.prompts.body import Body
from kvmesh.prompts.breaks import detector
from kvmesh.prompts.breaks.parts import parts_of
from kvmesh.router.process import open_router
from kvmesh.router.requests.breaks import client_name, with_sorted_tools
from tests.mesh.cli.fakes import Cli
from tests.mesh.prompts.breaks.clients import PATHS, in_api, log, said, text
from tests.mesh.router.stub_engines import engine


@pytest.fixture
def breaks(capsys, monkeypatch, tmp_path):
    def run(content, *flags):
        (tmp_path / "log").write_bytes(content if isinstance(content, bytes) else lines(content).encode())
        return Cli(capsys, monkeypatch)("breaks", str(tmp_path / "log"), *flags)

    return run


def lines(bodies):
    return "".join(f"{json.dumps({'body': body})}\n" for body in bodies)


def add(known, body):
    return known.add(b"", parts_of(PATHS[0], msgspec.convert(body, Body)))


@contextmanager
def router(agents, **flags):
    """Start a router. Yields its node, and a function that sends it a request."""

    async def post(path, body, key):
        async with (
            aiohttp.ClientSession(f"http://{addresses['proxy_address']}") as session,
            session.post(path, json=body, headers={"Authorization": key}) as response,
        ):
            assert (response.status, bool(await response.read())) == (200, True)

    agent = agents.start("a")
    with engine(agents, "a") as stub:
        stub.models = ["m", "small", "large"]
        flags |= {"membership": "static", "join": ("a:1",), "backends": (f"a={stub.url}",), "http_port": "off"}
        settings = RouterSettings("r", mesh_port=0, port=0, access_log=True, **flags)
        node, addresses = agents._enter("r", open_router(settings, agents._opens("r")))
        agents.wait_alive(agent, "r")
        agents.wait_for(node.is_prepared)
        try:
            yield node, lambda path, body, key="k": agents.run(post(path, body, key))
        finally:
            agents.stop("r")


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_log_analysis_finds_exactly_the_injected_prefix_breaks_and_causes(breaks, seed, path):
    bodies, causes = zip(*log(seed), strict=True)
    found = json.loads(breaks([in_api(path, body) for body in bodies], "--json").out)["breaks"]
    assert [(row["request"], row["cause"]) for row in found] == [pair for pair in enumerate(causes, 1) if pair[1]]


@pytest.mark.long
@pytest.mark.parametrize("path", PATHS)
def test_router_counts_and_logs_the_same_prefix_breaks_as_log_analysis(agents, capsys, monkeypatch, caplog, path):
    with router(agents) as (node, post):
        for body, _ in log(1):
            post(path, in_api(path, body))
        rows = json.loads(Cli(capsys, monkeypatch)("breaks", "--json", f"--agent={agents.directory}/a.sock").out)
        metrics = exposition_text(agents.do(node.stats), {}, "")[0].decode()
    expected = Counter((body["model"], cause) for body, cause in log(1) if cause)
    assert {(row["model"], row["cause"]): row["requests"] for row in rows["causes"]} == expected
    assert [record.fields.get("break") for record in caplog.records if hasattr(record, "fields")] == [
        cause for _, cause in log(1)
    ]
    assert 'kvmesh_router_breaks_total{cause="system_changed",model="m"} 5.0' in metrics


@pytest.mark.parametrize("how", ["key", "salt", "sort_tools", "off"])
def test_router_counts_no_prefix_break_across_clients_or_when_sorting_tools(agents, how):
    with router(agents, sort_tools=how == "sort_tools", analyses_breaks=how != "off") as (node, post):
        for turn, (body, _) in enumerate(log(1, ["shuffled tools"])):
            post(PATHS[0], body | {"cache_salt": str(turn * (how == "salt"))}, str(turn * (how == "key")))
        assert agents.do(node.stats)["router"]["breaks"] == (None if how == "off" else [])


def test_sorting_tools_preserves_the_rest_of_the_request_body():
    body = b'{"seed":1e400,"tools":[{"name":"b","z":1.10,"a":0},{"function":{"name":"a"}}]}'
    assert with_sorted_tools(body) == b'{"seed":1e400,"tools":[{"function":{"name":"a"}},{"name":"b","z":1.10,"a":0}]}'
    assert all(with_sorted_tools(raw) is raw for raw in (b"", b"{}", b"[]", b'{"tools":[1,2]}', b'{"tools":null}'))


@pytest.mark.parametrize("seen_share", [1.0, 0.5], ids=["one router", "one of two"])
@pytest.mark.parametrize("seed", range(3))
def test_chat_branches_regenerations_and_few_shot_prompts_are_not_prefix_breaks(breaks, seed, seen_share):
    rng, chats = Random(seed), []
    shots = [[said("user", text(rng)), said("assistant", text(rng))] for _ in range(4)]
    for _ in range(300):
        question = said("user", "Question: " + text(rng, rng.choice([8, 80, 200])))
        match rng.randrange(5) if chats else 0:
            case 0:
                first, second = rng.sample(shots, 2)
                chats.append([said("system", f"user {len(chats)}"), *first, *second, question])
            case 1:
                chats.append(rng.choice(chats))
            case 2:
                chats.append([*rng.choice(chats)[:-1], question])
            case _:
                chats.append([*rng.choice(chats), said("assistant", text(rng)), question])
    bodies = [{"model": model, "messages": chat} for chat in chats if rng.random() < seen_share for model in "ab"]
    found = json.loads(breaks(bodies, "--json").out)
    assert (found["breaks"], found["continued"] > 50) == ([], True)


def test_prefix_break_detector_has_bounded_memory_and_stores_no_prompt_text(monkeypatch):
    monkeypatch.setattr(detector, "MEMORY_BYTES_MAX", 50_000)
    known = detector.BreakDetector()
    for body, _ in log(1) + log(2) + log(3):
        add(known, body)
    assert len(kept := pickle.dumps(known)) < 50_000
    assert b"shard" not in kept


@pytest.mark.parametrize("form", ["lines", "gzip", "utf-16", "bom and crlf", "list", "indented"])
def test_prefix_break_report_shows_old_and_new_text_with_control_codes_escaped(breaks, form):
    bodies = [body for body, _ in log(1, ["clock"])]
    bodies[1]["messages"][0]["content"] = bodies[1]["messages"][0]["content"].replace(".", "\x1b[2J")
    content = {
        "gzip": gzip.compress(lines(bodies).encode()),
        "utf-16": lines(bodies).encode("utf-16"),
        "bom and crlf": lines(bodies).replace("\n", "\r\n\r\n").encode("utf-8-sig"),
        "list": json.dumps(bodies).encode(),
        "indented": json.dumps(bodies, indent=2).encode(),
    }
    out = breaks(content.get(form, bodies)).out
    assert "Request 2 after request 1, system:\n  - 'It is 09:00.\\n" in out
    assert "  + 'It is 09:01\\x1b[2J\\n" in out
    assert max(map(len, out.splitlines())) <= 80


@pytest.mark.parametrize("line", [b"{", b"7", b'{"level": "info"}', b'{"messages": [], "tools": 1}', b"\xff"])
def test_invalid_log_line_is_reported_with_its_line_number(breaks, line):
    ran = breaks(b'{"prompt": "x"}\n\n' + line, "--json")
    assert (ran.code, "line 3" in ran.err, json.loads(ran.out).keys()) == (2, True, {"error"})


@pytest.mark.parametrize(
    ("user_agent", "name"),
    [
        ("OpenAI/Python 1.99.1", "unnamed (OpenAI Python SDK)"),
        ("AsyncAnthropic/Python 0.64.0", "unnamed (Anthropic Python SDK)"),
        ("opencode/1.19 OpenAI/JS 5", "opencode"),
    ],
)
def test_client_is_not_named_after_the_vendor_of_its_sdk(user_agent, name):
    assert client_name(user_agent) == name
