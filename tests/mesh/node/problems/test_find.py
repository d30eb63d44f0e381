"""`find_problems` on states that are hard to set up with real nodes: large fleets, hybrid models."""

import re
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from kvmesh.cli.doctor.running import CHECK_NAMES
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.keys.namespace import Namespace
from kvmesh.node.problems.find import find_problems
from kvmesh.node.problems.state import ClusterState, NodeStats
from kvmesh.node.scoring.node_load import EngineStatus, NodeLoad
from kvmesh.protocol.responses.problems import CAUSES
from tests.support.chunks import SPACE
from tests.support.responses import member_row, nodes_response


def find(*members, stats=None, loads=None):
    stats = msgspec.convert(stats or {}, dict[str, NodeStats])
    return find_problems(ClusterState(nodes_response(*members), stats, loads or {}))


def serving(state="up", **spaces):
    serves = {name: namespace_to_json(space).decode() for name, space in spaces.items()}
    return NodeLoad(serves=serves, statuses=(EngineStatus("", next(iter(serves)), state),))


def differences(first, second):
    return [problem["evidence"] for problem in find(member_row("a"), member_row("b"), loads={"a": first, "b": second})]


def test_manual_and_doctor_know_each_cause():
    manual = (Path(__file__).parents[4] / "docs/troubleshooting.md").read_text()
    assert re.findall(r"^\| `(\w+)` \| (?:. )?\|", manual, re.MULTILINE) == list(CAUSES)
    assert sorted(CHECK_NAMES) == sorted(CAUSES)


def test_fault_of_512_engines_fits_on_a_screen_and_names_every_node():
    names = [f"gpu-{number:02}" for number in reversed(range(64))]
    members = [
        member_row(name, engines=[{"url": f"http://{name}:{port}", "model": "m", "state": "down"} for port in range(8)])
        for name in names
    ]
    problems = find(*members)

    assert len(problems) == 12
    assert sum(problem["nodes"] == [names[0]] for problem in problems) == 8, "the asking node keeps its evidence"
    assert {node for problem in problems for node in problem["nodes"]} == set(names)


def test_nodes_with_the_same_evidence_share_an_entry_behind_more_severe_ones():
    rdma = {"state": "memlock", "reason": "too little", "nics": [], "tcp_peers": {}, "of_a_newer_release": 1}
    disk = {"disks": [{"path": "/mnt", "state": "hangs"}]}
    problems = find(
        *map(member_row, "ab"),
        member_row("c", state="failed"),
        stats={"a": {"rdma": rdma}, "b": {"rdma": rdma, "disk": disk}},
    )
    assert [(problem["cause"], problem["nodes"]) for problem in problems] == [
        ("disk_fault", ["b"]), ("node_failed", ["c"]), ("rdma_off", ["a", "b"]),
    ]  # fmt: skip


def test_nodes_that_have_left_and_other_programs_are_no_problem():
    assert find(member_row("a"), member_row("b", state="left"), member_row("serf", role="web", state="failed")) == []


@pytest.mark.parametrize(("boot_id", "cause"), [("same", "node_failed"), ("other", "loopback_address")])
def test_failed_node_on_loopback_lacks_bind_only_if_it_is_on_another_host(boot_id, cause):
    failed = member_row("b", state="failed", address="127.0.0.1:7950", meta={"boot": boot_id})
    assert [problem["cause"] for problem in find(member_row("a", meta={"boot": "same"}), failed)] == [cause]


def test_refused_clients_count_only_until_the_engine_has_connected():
    stats = {"a": {"refused_clients": {"user": 3}}}
    [problem] = find(member_row("a"), stats=stats)
    assert "--socket-group" in problem["remedy"]
    assert find(member_row("a", engines=[{"url": "", "model": "m", "state": "up"}]), stats=stats) == []


def test_controller_makes_up_for_an_agents_full_index_but_not_for_a_routers():
    full = {"discovery": {"map_entries_missing": 5}}
    members = member_row("a"), member_row("c", role="controller"), member_row("r", role="router")
    assert [problem["nodes"] for problem in find(*members, stats={"a": full, "c": {}, "r": full})] == [["r"]]


@pytest.mark.parametrize(
    ("weights", "says"), [("a", "(the same weights with another configuration"), ("b", "(other weights)")]
)
def test_revision_says_which_part_differs_once_for_all_aliases_and_adapters(weights, says):
    def engine(revision):
        space = replace(SPACE, revision=revision)
        return serving(m=space, alias=space, adapter=replace(space, revision=f"{revision} lora x"))

    [evidence] = differences(engine(f"{'a' * 32}-{'1' * 16}"), engine(f"{weights * 32}-{'2' * 16}"))
    assert f"revision is '{weights * 8}-22222222', not 'aaaaaaaa-11111111' {says}" in evidence


def test_engine_that_has_stopped_differs_from_nobody():
    assert differences(serving(m=SPACE), serving("down", m=replace(SPACE, revision="old"))) == []


@pytest.mark.parametrize(
    ("layout", "shards", "is_named"),
    [("sglang 1.0.1", (8, 4), True), ("sglang 1.0.1", (1, 1), False), ("vllm 0.36", (8, 4), False)],
    ids=["SGLang", "SGLang with MLA", "vLLM"],
)
def test_tp_sizes_that_cannot_share_are_advice(layout, shards, is_named):
    first, second = (serving(m=replace(SPACE, layout=layout, shard=(0, size))) for size in shards)

    problems = find(member_row("a"), member_row("b"), member_row("c"), loads={"a": first, "b": first, "c": second})

    evidence = "m shares no KV cache with its engines on a, b: the tensor-parallel size is 4, not 8"
    found = [(problem["cause"], problem["nodes"], problem["evidence"], problem["alerts"]) for problem in problems]
    assert found == [("engines_differ", ["c"], evidence, False)] * is_named


def test_state_shapes_may_differ_only_between_tp_sizes():
    first = replace(SPACE, layout="vllm states [(4, 64)]")
    second = replace(SPACE, layout="vllm states [(2, 64)]")
    assert differences(serving(m=first), serving(m=replace(second, shard=(0, 2)))) == []
    assert len(differences(serving(m=first), serving(m=second))) == 1


@pytest.mark.parametrize(
    ("since_s", "named", "routed_as", "expected"),
    [
        (60, True, "up", []),  # the router may not have noticed the exit yet
        (3600, True, "up", [("problem", True)]),
        (3600, True, "down", [("warning", False)]),
        (300, False, "up", [("problem", True)]),
        (300, False, "down", []),
    ],
)
def test_engine_that_has_exited_in_order(since_s, named, routed_as, expected):
    url = "http://a:8000"
    agent = member_row("a", engines=[{"url": url, "model": "m", "state": "down", "stopped": True}])
    load = NodeLoad(engines=(url,) * named, statuses=(EngineStatus(url, "m", "down", has_left=True),))
    stats = {
        "a": {"engines": [{"url": url, "since_s": since_s, "leaving": True}]},
        "r": {"router": {"engines": [{"node": "a", "url": url, "state": routed_as, "base_models": ["m"]}]}},
    }
    problems = find(agent, member_row("r", role="router"), stats=stats, loads={"a": load})

    assert [(problem["severity"], problem["alerts"]) for problem in problems] == expected
    assert {problem["cause"] for problem in problems} <= {"engine_absent"}


@pytest.mark.parametrize(
    ("hosts", "odd_pair", "odd_gbits", "backend", "alerting"),
    [
        ("abcdefgh", "ab", 25, "zmq", ""),
        ("abcdefgh", "ab", 15, "zmq", ""),
        ("abcdefgh", "ab", 1, "zmq", "ab"),
        ("abcdefgh", "ab", 100, "zmq", ""),
        ("abc", "ab", 100, "shm", ""),
        ("abc", "ab", 100, "zmq", "abc"),  # c is the slow host
    ],
)
def test_slow_link_alerts_only_if_other_paths_are_far_faster(hosts, odd_pair, odd_gbits, backend, alerting):
    """All other paths have 25 Gbit/s, and a load of Llama 70B needs 47."""
    space = Namespace("llama", "r", "bfloat16", 80, 1, 128, shard=(0, 8))
    load = msgspec.structs.replace(serving(m=space), prefill_tokens_per_s=14_300.0)

    def path(reader, peer):
        is_odd = {reader, peer} == set(odd_pair)
        gbits = odd_gbits if is_odd else 25
        return {"peer": peer, "backend": backend if is_odd else "zmq", "confirmed_bytes_per_s": gbits * 1e9 / 8}

    stats = {host: {"fetch": {"paths": [path(host, peer) for peer in hosts if peer != host]}} for host in hosts}
    problems = find(*map(member_row, hosts), stats=stats, loads=dict.fromkeys(hosts, load))

    assert {problem["cause"] for problem in problems} == {"slow_link"}
    assert {node for problem in problems for node in problem["nodes"]} == set(hosts)
    assert {node for problem in problems if problem["alerts"] for node in problem["nodes"]} == set(alerting)
