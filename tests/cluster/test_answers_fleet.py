"""``kvmesh doctor --answers`` on fleets of a hybrid model. See test_answers.py for what is real."""

import json
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import pytest

from benchmarks.support.agents import agents
from kvmesh.cli.entry import main
from kvmesh.engines import link
from kvmesh.engines.vllm.scheduler import request_lookups
from tests.support.copying_model import NVFP4
from tests.support.long_engine import Layers
from tests.support.served_engine import API_KEY, ServedEngine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

KINDS = (Layers(), Layers(reach=1, is_state=True))


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: the engines outlive each test, and connect to their agents at any time."""


@contextmanager
def fleet_of(roles, **own_flags):
    """`roles`: by each engine's name, whose first letter is its node."""
    names = sorted({name[0] for name in roles})
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 60.0)
        patch.setattr(link, "ENGINE_CONNECT_TIMEOUT_S", 60.0)  # after a timeout, the first second's saves are dropped
        patch.setenv("KVMESH_ENGINE_API_KEY", API_KEY)
        nodes = stack.enter_context(agents(names, memory="8MiB", transports="zmq", own_flags=own_flags))
        meshes = {name: node.mesh for name, node in zip(names, nodes, strict=True)}

        writers = {}
        engines = {}
        for name, role in roles.items():
            engine = ServedEngine(name, meshes[name[0]].socket, writers, role=role, kinds=KINDS, tp=1)
            engines[name] = stack.enter_context(closing(engine))

        def reporting():
            return sum(len(node["engines"]) for node in meshes["a"].nodes()["nodes"])

        wait_until(lambda: reporting() == len(roles), 30, "all engines report")
        yield SimpleNamespace(engines=engines, meshes=meshes)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    disk = ["--disk", f"{tmp_path_factory.mktemp('disk')}:16MiB"]
    with fleet_of(dict.fromkeys("abcd", "kv_both"), b=disk) as fleet:
        yield fleet


@pytest.fixture
def fleet(running):
    for engine in running.engines.values():
        engine.reset()
    return running


def check(fleet, capsys, *flags):
    code = main(["doctor", "--answers", "--json", "--agent", str(fleet.meshes["a"].socket), *flags])
    return code, json.loads(capsys.readouterr().out)


def nodes_of(document, side):
    return sorted(row[side]["node"] for row in document["pairs"])


def test_every_engine_writes_and_reads_and_the_one_disk_is_tried(fleet, capsys):
    before = fleet.meshes["b"].stats()

    code, document = check(fleet, capsys)

    assert (code, document["odd"], document["left_out"]) == (0, [], []), document
    assert nodes_of(document, "writer") == nodes_of(document, "reader") == list("abcd")
    untried = {row["writer"]["node"]: list(row["untried_paths"]) for row in document["pairs"]}
    assert untried == {"a": ["disk"], "b": [], "c": ["disk"], "d": ["disk"]}

    after = fleet.meshes["b"].stats()
    assert after["disk"]["read"] - before["disk"]["read"] >= 12
    assert after["store"]["evicted"] == before["store"]["evicted"]


@pytest.mark.parametrize(
    ("name", "fault"),
    [("a", "other weights"), ("d", "other weights"), ("b", "saves a wrong chunk"), ("c", "loads a wrong chunk")],
)
def test_the_odd_replica_of_four_is_named(fleet, capsys, name, fault):
    fleet.engines[name].faults.add(fault)
    if fault == "other weights":
        fleet.engines[name].model.weights = "base"

    code, document = check(fleet, capsys)

    assert (code, [engine["node"] for engine in document["odd"]]) == (1, [name])
    assert document["summary"].endswith(f" on {name}")


def test_healthy_4_bit_fleet_is_not_proven_and_nobody_is_blamed(fleet, capsys):
    for engine in fleet.engines.values():
        engine.model.rounding = NVFP4

    code, document = check(fleet, capsys, "--pair", "a,b")

    assert (code, document["odd"]) == (2, [])
    assert "these replicas differ by" in document["pairs"][0]["reason"]
    assert "purge" not in json.dumps(document)


def test_summary_of_a_named_pair_does_not_speak_for_the_others(fleet, capsys):
    fleet.engines["d"].model.weights = "base"

    code, document = check(fleet, capsys, "--pair", "a,b")

    [left_out] = document["left_out"]
    assert (code, "on the 1 engine that read" in document["summary"]) == (0, True)
    assert (" on c" in left_out, " on d" in left_out) == (True, True)


def test_producer_writes_and_consumers_read_also_on_its_own_node(capsys):
    with fleet_of({"a1": "kv_producer", "a2": "kv_consumer", "b1": "kv_consumer"}) as fleet:
        code, document = check(fleet, capsys)

    [left_out] = document["left_out"]
    assert (code, nodes_of(document, "writer"), nodes_of(document, "reader")) == (0, ["a", "a"], ["a", "b"]), document
    assert left_out.endswith("on a reads nothing: it only saves")


def test_fleet_of_producers_is_not_proven_and_doctor_says_why(capsys):
    with fleet_of(dict.fromkeys("ab", "kv_producer")) as fleet:
        code, document = check(fleet, capsys)
        wait_until(lambda: "nothing_loaded" in str(fleet.meshes["a"].problems()), 30, "the problem is listed")

    assert (code, document["pairs"], len(document["left_out"])) == (2, [], 2)
