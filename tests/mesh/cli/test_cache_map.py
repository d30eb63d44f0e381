"""Commands that inspect a cluster: what is cached where, which nodes hold a request's chunks, which engine is down."""

import asyncio
import json
import re
from dataclasses import replace
from random import Random

import pytest

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.cli.doctor.agent_settings import check_settings
from kvmesh.cli.doctor.running import check_running
from kvmesh.cli.flags import options
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.keys.descriptions import describe, tag_of
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.prompts import with_salt
from kvmesh.node.views import cache_map
from tests.mesh.cli.agent_flag import at
from tests.mesh.cli.fakes import SPACE, FakeClusterClient
from tests.support.chunks import put
from tests.support.ports import free_port
from tests.support.responses import map_response
from tests.support.waiting import wait_until

CHAT = Namespace(**SPACE, tenant="chat", shard=(0, 2))
TOKENS = list(range(32))


@pytest.fixture(autouse=True)
def _fresh_loads(monkeypatch):
    monkeypatch.setattr("kvmesh.node.scoring.loads.LOAD_FRESH_S", 0.0)


def store(mesh, space, tokens=TOKENS):
    for rank in range(2):
        put(mesh, shard := replace(space, shard=(rank, 2)), shard.chain(tokens))


def test_map_command_aggregates_a_models_namespaces_and_replicas_in_one_row(cli, agents):
    agents.start("a")
    b = agents.start("b", join=("a",))
    (mesh := agents.mesh("a")).tell_load(0, serves={"tiny": CHAT})
    store(mesh, CHAT)
    store(agents.mesh("b"), CHAT)
    store(mesh, with_salt(CHAT, "s"))
    store(mesh, replace(CHAT, layout="tail of torch", chunk_tokens=4), TOKENS[:4])
    agents.wait(b, lambda: b.node.discovery.map.entries == 18)
    text = cli("map", "--json", *at(agents, "b")).out
    [model] = json.loads(text)["models"]
    assert (model["served_as"], model["tokens"]) == ("tiny", 32 + 32 + 4)
    assert model["bytes"] - model["distinct_bytes"] == 8 * CHAT.chunk_bytes
    assert [(row["node"], row["tokens"]) for row in model["by_node"]] == [("a", 68), ("b", 32)]
    assert "chat" not in text, "the HTTP API has this document too"
    rows = [line.split()[:3] for line in cli("map", *at(agents, "b")).out.splitlines()]
    assert all(row in rows for row in (["a", "tiny", "68"], ["chat", "tiny", "68"]))
    assert CHAT.id[:12] in cli("map", "--by", "namespace", *at(agents, "b")).out


def test_map_by_namespace_tells_adapters_and_revisions_apart_and_shows_no_salt(cli, agents):
    agents.start("a")
    mesh = agents.mesh("a")
    base = Namespace(**SPACE)
    loaded, unloaded, older, oldest = (
        replace(base, revision=revision) for revision in ("r lora 1111", "r lora 2222", "older", "oldest")
    )
    mesh.tell_load(0, serves={"chat": base, "sql": loaded})
    for space in (base, with_salt(base, "secret"), loaded, unloaded, older, oldest):
        put(mesh, space, space.chain(TOKENS))

    text = cli("map", "--by", "namespace", *at(agents, "a")).out
    rows = [re.split(r"  +", line) for line in text.split("\n\n")[1].splitlines()[1:]]
    old_names = [f"m #{tag_of(space.revision)[:4]}" for space in (older, oldest)]
    assert sorted(row[1] for row in rows) == sorted(["chat", "sql", "chat (adapter 2222)", *old_names])
    assert ("secret" in text, tag_of("secret")[:8] in text) == (False, False)


@pytest.mark.long  # 20,000 copies
def test_map_of_64_nodes_and_10000_salts_fits_one_screen(cli, monkeypatch):
    monkeypatch.setattr(cache_map, "SAMPLE_CHUNKS", 2000)
    cluster = ClusterMap(random=(random := Random(1)))
    replicas = [cluster.open(f"node-{number}") for number in range(64)]
    bases = [replace(CHAT, model=f"m{number % 10}", tenant=str(number)) for number in range(20)]
    for replica in replicas:
        replica.descriptions = {bytes.fromhex(base.id): json.dumps(describe(base)).encode() for base in bases}
    for salt in range(10_000):
        key, space_id = random.randbytes(32), bases[salt % 20].id_bytes
        for replica in random.sample(replicas, 2):
            replica.admit([key], space_id, 1 << 30, 2)
    document = map_response(entries=20_000, **asyncio.run(cache_map.by_model(cluster, {})))
    assert [model["tokens"] for model in document["models"]] == [8000] * 10
    monkeypatch.setattr(options, "open_cluster_client", FakeClusterClient({"map": document}).open)
    lines = cli("map", env={"COLUMNS": "80"}).out.splitlines()
    assert (len(lines) <= 24, max(map(len, lines)) <= 80, "estimated" in lines[-1]) == (True, True, True)
    assert cli("map", "--by", "node").out.count("node-") == 640


@pytest.mark.parametrize("command", ["locate", "route", "explain"])
def test_cache_node_answers_queries_for_a_request_with_cache_salt(cli, agents, tmp_path, monkeypatch, command):
    agents.start("a")
    cache = agents.start("c", join=("a",), is_cache_node=True)
    (mesh := agents.mesh("a")).tell_load(0, serves={"tiny": CHAT}, url="http://127.0.0.1:1")
    store(mesh, with_salt(CHAT, "s"))
    agents.wait(cache, lambda: cache.node.discovery.map.entries == 8)
    monkeypatch.setattr("kvmesh.client.engine_api.Engine.ask", lambda *_: json.dumps({"token_ids": TOKENS}))
    (request := tmp_path / "r.json").write_text('{"messages": [{"role": "user", "content": "hi"}], "cache_salt": "s"}')
    ran = cli(command, "--request", request, *at(agents, "c"))
    expected = {"locate": "a 4 4 ram", "route": "a: 4 of 4 chunks cached", "explain": "4 of 4 chunks"}[command]
    assert (ran.code, expected in " ".join(ran.out.split())) == (0, True)
    assert expected not in " ".join(cli(command, "--text", "no salt", *at(agents, "c")).out.split())


def test_route_command_shows_the_breakdown_of_each_candidates_score(cli, agents, tmp_path):
    agents.start("a")
    agents.wait_alive(agents.start("b", join=("a",)), "a")
    for name, queue_tokens in (("a", 3000), ("b", 1000)):
        agents.mesh(name).tell_load(queue_tokens, 1000.0, serves={"tiny": CHAT})
    (tokens := tmp_path / "tokens.json").write_text(json.dumps(TOKENS))

    def route(*flags):
        return cli("route", "--tokens", tokens, *flags, *at(agents, "a")).out

    wait_until(
        lambda: [candidate["queue_s"] for candidate in json.loads(route("--json"))["candidates"]] == [1, 3],
        10,
        "they report",
    )
    for candidate in json.loads(route("--json"))["candidates"]:
        *terms, total_s = candidate["score"].values()
        assert (len(terms), sum(terms)) == (5, pytest.approx(total_s))
        assert candidate["score"]["prefill_s"] == pytest.approx(3 * candidate["prefill_s"])

    print(route())
    assert "node queue + transfer + prefill + GPU copy + decode = score b 1" in " ".join(route().split())


def test_node_with_engine_down_is_reported_and_excluded_from_routing(cli, agents):
    agents.start("a")
    agents.wait_alive(agents.start("b", join=("a",)), "a")
    asker = agents.mesh("b")
    with agents.mesh("a") as mesh:
        mesh.tell_load(0, serves={"tiny": CHAT}, url="http://127.0.0.1:1")
        assert "tiny up" in cli("nodes", *at(agents, "b")).out
    wait_until(lambda: "a: engine http://127.0.0.1:1 is down" in cli("nodes", *at(agents, "b")).err, 5, "it is down")
    assert [candidate["node"] for candidate in asker.route(CHAT, [])["candidates"]] == ["b"]
    assert "engines are down" in asker.route(CHAT, [], nodes=["a"])["reason"]
    [finding] = check_running(agents.mesh("a"))
    assert (finding.name, finding.status) == ("engine", "problem")


def test_node_serving_another_model_is_excluded_from_routing(cli, agents, tmp_path):
    agents.start("a")
    agents.start("b", join=("a",))
    agents.wait_alive(c := agents.start("c", join=("a", "b")), "a")
    agents.wait_alive(c, "b")
    agents.mesh("a").tell_load(10_000, serves={"tiny": CHAT, "alias": CHAT})
    agents.mesh("b").tell_load(0, serves={"large": replace(CHAT, model="large")})
    wait_until(lambda: len(agents.mesh("c").cluster_models()) == 3, 5, "both engines have reported")
    (tokens := tmp_path / "t.json").write_text(json.dumps(TOKENS))
    for model, nodes in {"tiny": "ac", "alias": "ac", "large": "bc"}.items():
        found = json.loads(cli("route", "--tokens", tokens, "--model", model, "--json", *at(agents, "c")).out)
        assert {candidate["node"] for candidate in found["candidates"]} == set(nodes)


def test_engine_health_state_tracks_load_reports_and_process_exit():
    def states(now):
        return [engine.state for engine in loads.load(now, {}).statuses]

    loads, report = EngineLoads(("u",)), {"queue_tokens": 0, "serves": {"m": "{}"}, "report": b'{"since_step_s": 0}'}
    assert (states(0), loads.load(0, {}).is_down) == (["absent"], False)
    loads.tell(ProcessId(1, "x"), 0, **report)
    assert (states(1), states(60)) == (["up"], ["stalled"])
    loads.ended(ProcessId(1, "x"))
    assert states(61) == ["down"]
    loads.tell(ProcessId(2, "y"), 62, **report)
    assert states(62) == ["up"]


def test_doctor_warns_when_a_configured_engine_does_not_respond(agents):
    settings = replace(agents.start("a").settings, engines=(f"http://127.0.0.1:{free_port()}",))
    [finding] = check_settings(settings, agent_runs=True)
    assert (finding.status, "does not respond" in finding.what) == ("warning", True)


def test_drain_dry_run_moves_no_chunks_and_top_shows_hashed_tenant_name(cli, agents):
    agents.start("a")
    agents.wait_alive(agents.start("b", join=("a",)), "a")
    store(mesh := agents.mesh("b"), CHAT)
    assert "b would move up to 8 chunks" in cli("drain", "--dry-run", *at(agents, "b")).out
    assert [node["chunks"] for node in mesh.nodes()["nodes"]] == [8, 0]
    assert tag_of("chat") in cli("top", "--tenant", "chat", *at(agents, "b")).out


def test_inspect_command_gives_the_totals_of_a_label_with_more_chunks_than_rows(cli, agents, monkeypatch):
    monkeypatch.setattr("kvmesh.agent.usage.inspection.INSPECTED_MAX", 3)
    agents.start("a")
    mesh = agents.mesh("a")
    store(mesh, CHAT)
    mesh.pin(CHAT.chain(TOKENS), label="manuals")

    ran = cli("inspect", "--label", "manuals", *at(agents, "a"))

    summary = " ".join(ran.out.split()).partition("a has ")[2]
    assert (ran.code, ran.out.count("ram, pinned")) == (0, 3)
    assert summary.startswith("4 of 4 chunks")
    assert summary.endswith("4 in memory, 4 pinned, 0 kept; 3 are listed")
