"""Which engines ``doctor --answers`` tries with each other."""

import json
from collections import Counter
from dataclasses import replace

import pytest

import kvmesh
from kvmesh.base.errors import SettingsError
from kvmesh.cli.entry import main
from kvmesh.keys.namespace_set import AttentionWindow, NamespaceSet
from kvmesh.protocol.engine_report import EngineReport, LoadTerms
from kvmesh.tools.answers.pairs import default_pairs, named_pair, not_reading, why_unshared
from kvmesh.tools.answers.replicas import Agents, Replica
from kvmesh.tools.answers.rounds import Row, cross_checks, odd_replicas
from kvmesh.tools.answers.trial import Result
from tests.support.content import space_of

SPACE = replace(space_of(8192), layout="vllm 0.36")


def replica(node, gpu="H100", tp=8, name="m", loads=True, saves=True, reshards=True, indexer="", **fields):
    space = replace(SPACE, shard=(0, tp), **fields)
    spaces = [space, replace(space, layout=indexer)] if indexer else [space]
    namespaces = NamespaceSet.of((member, AttentionWindow()) for member in spaces)
    terms = LoadTerms(loads=loads, saves=saves, reshards=reshards)
    return Replica(node, f"http://{node}:8000", name, space, namespaces, terms, gpu)


def names(*replicas):
    return {(writer.node, reader and reader.node) for writer, reader in default_pairs(replicas)}


@pytest.mark.parametrize("variants", [[("", 8)], [("B200", 4), ("H100", 4), ("H100", 8)]], ids=["unknown", "mixed"])
def test_each_engine_of_a_large_fleet_writes_once_and_reads_once_from_another_node(variants):
    fleet = [replica(f"n{host}", *variants[host % len(variants)]) for host in range(64) for _ in range(8)]

    pairs = list(default_pairs(fleet))

    assert all(Counter(side) == Counter(fleet) for side in zip(*pairs, strict=True))
    assert all(writer.node != reader.node for writer, reader in pairs)
    assert not_reading(fleet, pairs) == []
    if len(variants) > 1:
        crossing = [pair for pair in pairs if len({(engine.gpu, engine.shards) for engine in pair}) == 2]
        assert {(writer.gpu, writer.shards) for writer, _ in crossing} == set(variants)


def test_every_producer_writes_and_every_consumer_reads():
    producers = [replica(node, loads=False) for node in "ab"]
    consumers = [replica(node, saves=False) for node in "cde"]

    pairs = list(default_pairs(producers + consumers))

    assert ({pair.writer for pair in pairs}, {pair.reader for pair in pairs}) == (set(producers), set(consumers))
    assert not_reading(producers + consumers, pairs) == [f"{each} reads nothing: it only saves" for each in producers]


def test_engine_for_which_nobody_saves_is_named():
    fleet = [replica("a"), replica("b", saves=False)]

    assert names(*fleet) == {("a", "b")}
    assert not_reading(fleet, list(default_pairs(fleet))) == [f"{fleet[0]} reads nothing: no other engine saves for it"]


def test_models_are_paired_by_their_namespaces_whatever_their_served_names():
    assert names(replica("a"), replica("b", name="tuned")) == {("a", "b"), ("b", "a")}
    assert names(replica("a"), replica("b", name="tuned", revision="2")) == {("a", None), ("b", None)}


def odd_ones(fleet, differs):
    """The engines that both rounds blame, if `differs` says which pairs do."""
    rows = [Row(pair, Result(answers_differ=differs(*pair))) for pair in default_pairs(fleet)]
    rows += [Row(pair, Result(answers_differ=differs(*pair))) for pair in cross_checks(rows)]
    return set(odd_replicas(rows))


@pytest.mark.parametrize("role", ["writer", "reader", "both"])
@pytest.mark.parametrize(("size", "numbers"), [(3, [0]), (3, [2]), (4, [1]), (8, [0, 4]), (64, [7, 20, 63])])
def test_odd_replicas_are_blamed_and_their_partners_are_not(size, numbers, role):
    fleet = [replica(f"n{number}") for number in range(size)]
    odd = {fleet[number] for number in numbers}

    def differs(writer, reader):
        return (writer in odd and role != "reader") or (reader in odd and role != "writer")

    assert odd_ones(fleet, differs) == odd


def test_nobody_is_blamed_if_no_pair_agrees():
    assert odd_ones([replica("a"), replica("b")], lambda *_: True) == set()


@pytest.mark.parametrize(
    ("usual", "other", "field"),
    [
        ({}, {"revision": "2"}, "revision is '2'"),
        ({}, {"tenant": "acme"}, "tenant differs"),
        ({"indexer": "sm90"}, {"indexer": "sm100"}, "layout is 'sm100', not 'sm90'"),
        ({"indexer": "sm90"}, {"indexer": "sm100", "tp": 4}, "layout is 'sm100', not 'sm90'"),
        ({"reshards": False}, {"tp": 4}, "tensor-parallel size is 4, not 8"),
        ({"layout": "sglang 1.0.1"}, {"tp": 4}, "tensor-parallel size is 4, not 8"),
    ],
)
def test_engines_that_share_nothing_are_named_with_their_field_and_tried_among_themselves(usual, other, field):
    fleet = [replica("a", **usual), replica("b", **usual), replica("c", **usual | other), replica("d", **usual | other)]

    assert names(*fleet) == {("a", "b"), ("b", "a"), ("c", "d"), ("d", "c"), ("a", "c")}
    assert field in why_unshared(fleet[0], fleet[2])


def test_named_pair_takes_nodes_and_urls():
    fleet = [replica("a"), replica("b")]
    assert named_pair("http://b:8000/, a", fleet) == (fleet[1], fleet[0])

    for text, error in {"a": "use WRITER,READER", "a,a": "only one engine", "a,c": "'c' has no engine"}.items():
        with pytest.raises(SettingsError, match=error):
            named_pair(text, fleet)


@pytest.mark.slow  # starts an agent and the command
@pytest.mark.parametrize("url", [None, "", "http://127.0.0.1:1"], ids=["no engine", "no URL", "one engine"])
def test_cluster_without_a_pair_is_not_proven(agents, capsys, url):
    agents.start("a")
    mesh = agents.mesh("a")
    if url is not None:
        mesh.tell_load(0, serves={"m": SPACE}, url=url)
        mesh.stats()

    code = main(["doctor", "--answers", "--json", "--agent", str(mesh.socket)])

    document = json.loads(capsys.readouterr().out)
    assert (code, document["verdict"]) == (2, "not_proven")
    assert [row["verdict"] for row in document["pairs"]] == ["not_shared"] * bool(url)
    assert ("has no known URL" in str(document["untried"])) == (url == "")


@pytest.mark.slow  # starts an agent and the command
@pytest.mark.parametrize(
    ("url", "report", "cause"),
    [
        ("", EngineReport(), "has no known URL"),
        ("http://127.0.0.1:1", EngineReport(is_starting=True), "is starting: wait"),
        ("http://127.0.0.1:1", EngineReport(is_paused=True), "is asleep"),
    ],
    ids=["no URL", "starting", "paused"],
)
def test_named_pair_that_cannot_be_tried_says_why(agents, capsys, url, report, cause):
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"m": SPACE}, url=url, report=report)
    mesh.stats()

    assert main(["doctor", "--answers", "--pair", "a,b", "--agent", str(mesh.socket)]) != 0
    assert cause in " ".join(capsys.readouterr().err.split())


def test_loopback_url_of_another_host_is_not_tried(agents):
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"m": SPACE}, url="http://127.0.0.1:1")
    cluster = Agents(lambda: kvmesh.connect(mesh.socket), connect=None)
    cluster._boot_id = "another host's"

    replicas, [obstacle], _ = cluster.census()

    assert not replicas
    assert "loopback URL of another host" in obstacle


@pytest.mark.parametrize(
    ("state", "tried", "left_out"), [("suspect", 1, []), ("failed", 0, ["the agent of a has failed"])]
)
def test_engines_of_an_agent_that_gossip_doubts_are_tried_or_named(agents, monkeypatch, state, tried, left_out):
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"m": SPACE}, url="http://127.0.0.1:1")
    view = mesh.nodes()
    view["nodes"][0]["state"] = state
    monkeypatch.setattr(kvmesh.Mesh, "nodes", lambda _: view)

    census = Agents(lambda: kvmesh.connect(mesh.socket), connect=None).census()

    assert (len(census.replicas), census.left_out) == (tried, left_out)
