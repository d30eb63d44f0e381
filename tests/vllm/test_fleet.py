"""Real vLLM servers behind the router: a rolling update, and data-parallel ranks."""

import itertools
import random
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import openai
import pytest

import kvmesh
from benchmarks.serving.model import tiny_model
from kvmesh.client.controller_client import ControllerClient
from kvmesh.node.scoring.loads import LOAD_FRESH_S
from kvmesh.node.scoring.parameters import DEFAULT
from kvmesh.protocol.queries.views import LoadQuery
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tests.vllm.fleet import router_of, start
from tests.vllm.servers import Servers

pytestmark = pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # OpenAI's client: /v1/completions


def wait_for_two(router):
    """Wait until the router uses two engines. It lists a new one as up before it has read that engine's models."""

    def engines():
        return [(engine["state"], engine["base_models"]) for engine in client.stats()["router"]["engines"]]

    with ControllerClient(router.address) as client:
        wait_until(lambda: engines() == [("up", ["m"])] * 2, 300, "two serve the model")


def terminate(server):
    server._process.terminate()  # as the kubelet does: only the first process
    with suppress(subprocess.TimeoutExpired):
        server._process.wait(120)
    assert server._process.poll() is not None, f"still running 120 s after SIGTERM:\n{server.log[-8000:]}"


def test_idle_engine_shuts_down_without_leaving_routed_requests_hanging(tmp_path):
    with Cluster(tmp_path) as cluster, Servers(tmp_path, tiny_model()) as servers:
        agent = cluster.agent("a", memory="1GiB")
        (server := start(servers, agent, "idle", "--shutdown-timeout=300")).wait_ready()
        _, client = router_of(cluster, agent)

        def ask():
            with suppress(openai.InternalServerError):  # any 5xx, but no timeout
                return client.completions.create(model="m", prompt=[1, 2, 3], max_tokens=1, timeout=60)

        def problems():
            with kvmesh.connect(agent.socket) as mesh:
                return [(problem["cause"], problem["severity"]) for problem in mesh.problems()]

        with client, ThreadPoolExecutor(1) as threads:
            wait_until(ask, 120, "it serves")
            wait_until(lambda: problems() == [], 30, "the cluster is healthy")
            stopping = threads.submit(terminate, server)
            wait_until(lambda: "EngineCore: start mode=drain" in server.log, 30, "it has had the signal")
            wait_until(lambda: not ask() and stopping.done(), 150, "it has stopped", every_s=0.1)
            stopping.result()

        with kvmesh.connect(agent.socket) as mesh:
            [[engine]] = [node["engines"] for node in mesh.nodes()["nodes"] if node["name"] == "a"]
        assert engine["stopped"]
        assert problems() == []


def test_no_request_fails_in_a_rolling_update(tmp_path):
    is_over = threading.Event()

    def load(prompt, stream):
        for count in itertools.count():
            if is_over.is_set():
                return count
            response = client.completions.create(
                model="m", prompt=prompt, max_tokens=24, stream=stream, extra_body={"ignore_eos": True}
            )
            assert (list(response)[-1] if stream else response).choices[0].finish_reason == "length"
        return 0

    def has_load(server):
        assert not [future.result() for future in clients if future.done()]
        return server.metric("vllm:request_success_total")

    with Cluster(tmp_path) as cluster, Servers(tmp_path, tiny_model()) as servers:
        agent, drains = cluster.agent("a", memory="1GiB"), "--shutdown-timeout=300"
        old = [start(servers, agent, f"old-{number}", drains) for number in (0, 1)]
        router, client = router_of(cluster, agent)
        for server in old:
            server.wait_ready()
        wait_for_two(router)
        with client, ThreadPoolExecutor(4) as threads:
            clients = [threads.submit(load, *how) for how in itertools.product(("Once upon", [1, 2, 3]), (False, True))]
            try:
                for number, server in enumerate(old):
                    wait_until(lambda server=server: has_load(server), 120, "it has load", every_s=0.5)
                    terminate(server)
                    start(servers, agent, f"new-{number}", drains).wait_ready()
                    wait_for_two(router)
            finally:
                is_over.set()
            print("requests:", counts := [future.result() for future in clients], router.log)
            assert min(counts) > 2


def clearly_faster_rank(agent):
    """The rank whose measured prefill throughput is above the other's by more than noise, if any. The ranks share this
    machine's cores, so that happens. Returns once a router has their reports of all requests so far."""
    began_at = time.monotonic()
    rates = {}

    def have_both_reported():
        waited_s = time.monotonic() - began_at
        for relayed in client._ask(LoadQuery())["reports"]:
            report = relayed["report"]
            if relayed["age_s"] < waited_s and not report.get("open_requests"):
                rates[str(report.get("rank", 0))] = report["prefill_tokens_per_s"]
        return len(rates) == 2

    with kvmesh.connect(agent.socket) as client:
        wait_until(have_both_reported, 30, "both ranks have reported")
    time.sleep(LOAD_FRESH_S)  # a router keeps an agent's earlier response for so long

    slower, faster = sorted(rates, key=rates.get)
    return faster if rates[slower] < (1 - DEFAULT.rate_noise_share) * rates[faster] else None


def test_conversations_leave_their_data_parallel_rank_only_for_a_clearly_faster_one(tmp_path):
    def rank_of(prompt):
        response = client.completions.with_raw_response.create(model="m", prompt=prompt, max_tokens=1)
        return response.headers["x-kvmesh-rank"]

    with Cluster(tmp_path) as cluster, Servers(tmp_path, tiny_model()) as servers:
        agent = cluster.agent("a", memory="1GiB")
        (server := start(servers, agent, "dp", "--data-parallel-size=2", "--api-server-count=1")).wait_ready()
        router, client = router_of(cluster, agent)
        wait_for_two(router)
        chats = [random.Random(seed).choices(range(1000), k=300) for seed in range(8)]
        with closing(client), ThreadPoolExecutor(4) as threads:
            first = list(threads.map(rank_of, chats))
            faster = clearly_faster_rank(agent)
            second = [rank_of([*chat, 1, 2, 3]) for chat in chats]

        assert set(first) == {"0", "1"}
        assert {after for before, after in zip(first, second, strict=True) if after != before} <= {faster}

        at_rank_1 = [*first, *second].count("1")
        wait_until(lambda: server.metric("vllm:request_success_total", engine="1") == at_rank_1, 20, "vLLM agrees")
