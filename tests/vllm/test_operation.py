"""What an operator sees of real vLLM servers: a connector that refuses, pauses, sleep, exits, and purges."""

import json
import random
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import kvmesh
from benchmarks.serving.model import tiny_model
from kvmesh.client.controller_client import ControllerClient
from kvmesh.protocol.engine_report import STALL_S
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.purge_table import TENANT, check_purge, every_case
from tests.support.waiting import wait_until
from tests.vllm.servers import Servers

FLAGS = ("--served-model-name", "m", "--shutdown-timeout", "10")
OWN_FLAGS = {"a": [], "b": ["--no-enable-prefix-caching"]}
ENDLESS_TOKENS = 150_000
"""A response of this length lasts until the test closes it."""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """The agents have no ``--engine``, as in the chart. The connector on b refuses."""
    folder = tmp_path_factory.mktemp("operation")
    with Cluster(folder) as cluster, Servers(folder, tiny_model()) as servers:
        router = cluster.router("r", flags=["--port", "0"])
        agents = {name: cluster.agent(name, memory="2GiB", join=[router.gossip_address]) for name in OWN_FLAGS}
        engines = {}
        for name, flags in OWN_FLAGS.items():
            port = free_port()
            engines[name] = servers.start(
                name, agents[name].socket, flags=[*FLAGS, *flags], port=port, wait=False,
                extra={"engine_url": f"http://127.0.0.1:{port}", "tenant": TENANT},
            )  # fmt: skip

        for engine in engines.values():
            engine.wait_ready()
        with kvmesh.connect(agents["a"].socket) as mesh:
            fleet = SimpleNamespace(mesh=mesh, router=router, cluster=cluster, agents=agents, **engines)
            wait_until(lambda: mesh.models() and causes(fleet, "ab") == ["connector_refusal"], 60, "both are routed")
            yield fleet


def causes(fleet, nodes="a"):
    return [problem["cause"] for problem in fleet.mesh.problems() if set(nodes) & set(problem["nodes"])]


def engine_of(fleet, name):
    [[engine]] = [node["engines"] for node in fleet.mesh.nodes()["nodes"] if node["name"] == name]
    return engine


@every_case("vllm")
def test_purge(fleet, path, selector):
    check_purge("vllm", fleet.a, fleet.mesh, path, selector, words=135, chunks=1)


def test_engine_whose_connector_refuses_gets_requests_and_doctor_says_why(fleet):
    def ask(_):
        body = json.dumps({"model": "m", "prompt": random.choices(range(1000, 9000), k=270), "max_tokens": 2})
        url = f"http://{fleet.router.ready['proxy_address']}/v1/completions"
        request = urllib.request.Request(url, body.encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=180) as response:
            return response.headers["x-kvmesh-node"]

    with ControllerClient(fleet.router.address) as router:
        wait_until(
            lambda: [row["state"] for row in router.stats()["router"]["engines"]] == ["up"] * 2, 60, "both are up"
        )
    with ThreadPoolExecutor(6) as clients:
        nodes = Counter(clients.map(ask, range(32)))
    doctor = fleet.cluster.command("doctor", "--agent", str(fleet.agents["b"].socket))
    print(nodes, doctor.stdout, sep="\n")

    assert min(nodes["a"], nodes["b"]) >= 32 / 4
    assert doctor.returncode == 1
    assert "--no-enable-prefix-caching" in doctor.stdout
    assert causes(fleet, "abr") == ["connector_refusal"]


def test_long_pause_during_a_response_is_no_stall(fleet):
    def generated_tokens():
        return fleet.a.metric("vllm:generation_tokens_total")

    request = {"prompt": [5] * 20, "max_tokens": ENDLESS_TOKENS, "ignore_eos": True, "stream": True}
    with fleet.a.post("/v1/completions", request) as response:
        response.readline()
        fleet.a.post("/pause?mode=keep&clear_cache=false").close()
        time.sleep(STALL_S + 4)
        assert (engine_of(fleet, "a")["state"], causes(fleet)) == ("asleep", [])

        at_pause = generated_tokens()
        fleet.a.post("/resume").close()
        wait_until(lambda: generated_tokens() > at_pause + 40, 60, "the response continues")
    wait_until(fleet.a.idle, 60, "the request is aborted")
    wait_until(lambda: engine_of(fleet, "a")["state"] == "up", 5, "it has resumed")


@pytest.mark.changes_servers(1)  # a keeps the warning
def test_external_reset_is_no_problem_and_an_update_is_a_warning(fleet):
    def ask_after(path, document=None):
        fleet.a.post(path, document).close()
        fleet.a.ask([1, 2, 3], 1)

    ask_after("/reset_prefix_cache?reset_external=true")
    assert "shares no KV cache" not in fleet.a.log

    ask_after("/collective_rpc", {"method": "reset_weights"})
    wait_until(lambda: causes(fleet) == ["connector_warning"], 10, "it is reported")
    assert "training_run" in fleet.mesh.problems()[-1]["remedy"]
    assert fleet.a.log.count("the weights were updated") == 1


@pytest.mark.changes_servers(2)  # stops them
@pytest.mark.parametrize("name", OWN_FLAGS)
def test_sigterm_is_no_problem(fleet, name):
    getattr(fleet, name).stop()

    wait_until(lambda: engine_of(fleet, name).get("stopped"), 10, "it has left")
    assert causes(fleet, name) == []
