"""``kvmesh doctor --answers`` on SmolLM2 in bfloat16. ``KVMESH_ANSWERS_RUNS`` repeats each case; ``-s`` shows them."""

import json
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from tests.support.answers import assert_all_passed, check, check_pair, smollm2
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm.servers import Servers

RUNS = range(int(os.environ.get("KVMESH_ANSWERS_RUNS", "1")))
FLAGS = (
    *("--dtype", "bfloat16", "--served-model-name", "m"),
    *("--worker-extension-cls", "tests.vllm.wrong_loads.Extension"),
)
OWN_FLAGS = {"a": ("--api-key", "secret", "--no-enable-prompt-tokens-details"), "b": (), "base": ()}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """Three engines under one revision. Those of a and b have the same weights."""
    folder = tmp_path_factory.mktemp("answers")
    with (
        Cluster(folder, {"KVMESH_ENGINE_API_KEY": "secret"}) as cluster,
        Servers(folder, smollm2(folder / "instruct")) as instruct,
        Servers(folder, smollm2(folder / "base", is_base=True)) as base,
    ):
        engines = {}
        for name, flags in OWN_FLAGS.items():
            port = free_port()
            seeds = [process.gossip_address for process in cluster.processes]
            disk = ["--disk", f"{tmp_path_factory.mktemp('disk')}:256MiB"] * (name == "b")
            agent_flags = ["--engine", f"http://127.0.0.1:{port}", *disk]
            agent = cluster.agent(name, memory="512MiB", join=seeds, flags=agent_flags)
            engines[name] = (base if name == "base" else instruct).start(
                name, agent.socket, flags=FLAGS + flags, port=port, wait=False,
                extra={"revision": "1", "tails": True},
            )  # fmt: skip

        def are_up():
            nodes = json.loads(cluster.command("nodes", "--json", "--agent", str(agent.socket)).stdout)["nodes"]
            return [engine["model"] for node in nodes for engine in node["engines"]] == ["m"] * 3

        for engine in engines.values():
            engine.wait_ready()
        wait_until(are_up, 60, "the engines report their model")
        yield SimpleNamespace(check=partial(check_pair, cluster, agent), run=partial(check, cluster, agent), **engines)


@pytest.mark.parametrize("run", RUNS)
def test_equal_weights_pass_also_from_a_disk(fleet, run):
    code, document = fleet.run("--pair", "a,b", "--pair", "b,a")

    assert_all_passed(code, document)
    assert ["disk" in row["untried_paths"] for row in document["pairs"]] == [True, False]


@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize(
    ("load", "reason"),
    [((12, 2, 7), "the reader cannot recall"), ((2, 0, 1), "saved while decoding")],
    ids=["the document", "the later turn"],
)
def test_one_misplaced_chunk_fails(fleet, load, reason, run):
    fleet.b.post("/collective_rpc", {"method": "misplace_chunk", "args": list(map(str, load))}).close()
    try:
        code, row = fleet.check("a,b")
    finally:
        fleet.b.post("/collective_rpc", {"method": "load_rightly"}).close()

    assert (code, row["verdict"]) == (1, "failed")
    assert reason in row["reason"]


def test_equal_weights_pass_under_traffic(fleet):
    has_ended = threading.Event()

    def chat(seed):
        rng = random.Random(seed)
        while not has_ended.is_set():
            assert fleet.b.ask(rng.choices(range(1000, 40_000), k=rng.randint(20, 300)), 12).finish == "length"

    with ThreadPoolExecutor(2) as threads:
        clients = threads.map(chat, range(2))
        try:
            code, row = fleet.check("a,b")
        finally:
            has_ended.set()
        list(clients)

    assert (code, row["reason"]) == (0, "")


@pytest.mark.parametrize("run", RUNS)
def test_base_weights_under_the_same_revision_fail_and_are_named(fleet, run):
    code, document = fleet.run()

    assert (code, [engine["node"] for engine in document["odd"]]) == (1, ["base"])
    for row in document["pairs"]:
        assert row["verdict"] == ("failed" if "base" in (row["writer"]["node"], row["reader"]["node"]) else "passed")
