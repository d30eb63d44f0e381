"""``kvmesh explain --id`` and ``--misses`` search the requests of all agents."""

import json
from dataclasses import replace

import pytest

import kvmesh
from kvmesh.agent.usage import counters as usage
from tests.mesh.cli.agent_flag import at
from tests.mesh.cli.fakes import SPACE
from tests.support.chunks import put

CHAT = kvmesh.Namespace(**SPACE)
CODE = replace(CHAT, model="other")
TOKENS = list(range(8 * 4))


@pytest.fixture
def meshes(agents):
    """Four agents, whose engines serve "chat" and "code"."""
    names = "abcd"
    started = [agents.start(name, join=("a",) if name != "a" else ()) for name in names]
    for agent in started:
        for name in names:
            agents.wait_alive(agent, name)

    meshes = {name: agents.mesh(name) for name in names}
    for mesh in meshes.values():
        mesh.tell_load(0, serves={"chat": CHAT, "code": CODE})
    return meshes


def request(mesh, request_id, space=CHAT, **more):
    mesh.report_request(space, [space.chain(TOKENS)], prompt_tokens=33, request_id=request_id, **more)


def found(cli, agents, *flags):
    document = json.loads(cli("explain", *flags, "--json", *at(agents, "a")).out)
    return [(row["node"], row["request_id"]) for row in document["requests"]]


def test_id_leads_to_the_node_and_the_reason(cli, agents, meshes):
    chain = CHAT.chain(TOKENS)
    put(meshes["c"], CHAT, chain)
    meshes["c"].delete(chain[1:])
    request(meshes["c"], "chatcmpl-7-a1b2", loaded_tokens=8, load_s=0.25, wait_s=4.0)
    request(meshes["d"], "chatcmpl-17-c3d4")

    ran = cli("explain", "--id", "7", *at(agents, "a"))
    assert (ran.code, ran.err) == (0, "")
    for words in ("chatcmpl-7-a1b2", "on c, with chat", "8 from host memory, 25 prefilled", "waited 4", "evicted:3 (c"):
        assert words in ran.out
    assert found(cli, agents, "--id", "chatcmpl-7") == found(cli, agents, "--id", "7") == [("c", "chatcmpl-7-a1b2")]


@pytest.mark.parametrize(
    "request_id", ["x" * 100_000, "a\x1b[2Jb", "a\ud800b", "(a*"], ids=["long", "escape", "surrogate", "pattern"]
)
def test_any_id_that_a_client_chooses_is_found_and_printed_as_text(cli, agents, meshes, request_id):
    request(meshes["b"], request_id)
    ran = cli("explain", "--id", request_id, *at(agents, "a"))
    assert ran.code == 0
    assert "\x1b" not in ran.out
    assert len(ran.out) < 400


@pytest.mark.virtual_time
def test_misses_of_a_busy_model_do_not_hide_those_of_another(cli, agents, meshes):
    request(meshes["b"], "rare", CODE)
    for number in range(30):
        request(meshes["bc"[number % 2]], f"busy-{number}")
        agents.advance(0.1)
    request(meshes["d"], "only-new-chunks", engine_tokens=24)
    request(meshes["d"], "hit", engine_tokens=32)

    assert {name for _, name in found(cli, agents, "--misses", "--last", 2)} == {"busy-29", "busy-28", "rare"}
    assert found(cli, agents, "--misses", "--model", "code") == [("b", "rare")]
    assert {name for _, name in found(cli, agents, "--last", 2, "--model", "chat")} == {"hit", "only-new-chunks"}

    lines = cli("explain", "--misses", "--last", 2, *at(agents, "a"), env={"COLUMNS": "80"}).out.splitlines()
    assert [line.split()[0] for line in lines] == ["model", "chat", "chat", "code"]
    assert max(map(len, lines)) <= 80


@pytest.mark.virtual_time
def test_request_that_is_not_found_says_what_was_searched(cli, agents, monkeypatch):
    monkeypatch.setattr(usage, "GETS_REMEMBERED_MAX", 2)
    a, _ = agents.start("a"), agents.start("b", join=("a",))
    agents.wait_alive(a, "b")
    mesh = agents.mesh("a")
    agents.do(lambda: agents.network.stall("b"))
    for name in ("old", "newer", "newest"):
        request(mesh, name)
        agents.advance(20)

    ran = cli("explain", "--id", "old", *at(agents, "a"))
    agents.do(lambda: agents.network.resume("b"))
    assert (ran.code, ran.out) == (1, "")
    assert "no such request on 1 agent in at least the last 40s" in ran.err
    assert "do not respond: b" in ran.err
