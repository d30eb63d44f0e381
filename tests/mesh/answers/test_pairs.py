"""Which engines ``doctor --answers`` tries with each other."""

import json
from dataclasses import replace

import pytest

from kvmesh.answers.pairs import default_pairs, named_pair, why_unshared
from kvmesh.answers.replicas import Agents, Replica
from kvmesh.cli.entry import main
from kvmesh.keys.namespace_set import AttentionWindow, NamespaceSet
from kvmesh.protocol.engine_report import EngineReport, LoadTerms
from kvmesh.transport.errors import SettingsError
from tests.support.content import space_of

SPACE = replace(space_of(8192), layout="vllm 0.36")


def replica(node, gpu="H100", tp=8, name="m", loads=True, reshards=True, indexer="", **fields):
    space = replace(SPACE, shard=(0, tp), **fields)
    spaces = [space, replace(space, layout=indexer)] if indexer else [space]
    namespaces = NamespaceSet.of((member, AttentionWindow()) for member in spaces)
    return Replica(node, f"http://{node}:8000", name, space, namespaces, LoadTerms(loads=loads, reshards=reshards), gpu)


def names(*replicas):
    return [(writer.node, reader and reader.node) for writer, reader in default_pairs(replicas)]


def test_each_gpu_type_and_tp_size_of_a_large_fleet_writes_once_and_reads_once():
    variants = [("B200", 4), ("H100", 4), ("H100", 8)]
    fleet = [replica(f"n{host}", *variants[host % 3]) for host in range(64) for _ in range(8)]

    for side in zip(*default_pairs(fleet), strict=True):
        assert sorted((engine.gpu, engine.shards) for engine in side) == variants


def test_pair_crosses_the_network_and_has_a_reader_that_loads():
    assert names(replica("a"), replica("a"), replica("b")) == [("a", "b")]
    assert names(replica("a"), replica("b", loads=False)) == [("b", "a")]
    assert names(replica("a"), replica("b", tp=4, loads=False)) == [("b", "a")]


def test_models_are_paired_by_their_namespaces_whatever_their_served_names():
    assert names(replica("a"), replica("b", name="tuned")) == [("a", "b"), ("b", "a")]
    assert names(replica("a"), replica("b", name="tuned", revision="2")) == [("a", None), ("b", None)]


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

    assert names(*fleet) == [("a", "b"), ("c", "d"), ("a", "c")]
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
    cluster = Agents(mesh, connect=None)
    cluster._boot_id = "another host's"

    replicas, [obstacle] = cluster.replicas()

    assert not replicas
    assert "loopback URL of another host" in obstacle
