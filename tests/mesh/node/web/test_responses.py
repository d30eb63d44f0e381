"""The declared types of the responses, and the paths of the metrics, against nodes that have every optional part."""

import json
from urllib.request import urlopen

import pytest

from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.base import limits_reached
from kvmesh.config.settings import ControllerSettings
from kvmesh.node.controller import open_controller
from kvmesh.node.web import metrics
from kvmesh.prompts.body import CHAT
from kvmesh.protocol.messages import FallbackReport, RegisteredReport
from kvmesh.protocol.responses.problems import CAUSES
from tests.mesh.router.site import SPACE, Site, put
from tests.support import sessions
from tests.support.schemas import check_response
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow  # starts five nodes


@pytest.fixture
def nodes(agents, monkeypatch, tmp_path):
    """The statistics of each kind of node, and a function that reads a path of a busy agent."""
    monkeypatch.setitem(limits_reached.counts, "clients", 1)
    with Site(agents, monkeypatch, "a") as site:
        agent = agents.start("b", join=("a",), http_port=0, disks=(f"{tmp_path}:16MiB",))
        cache = agents.start("cache", join=("a", "b"), is_cache_node=True)
        site.nodes += ["b", "cache"]
        router = site.router()
        for turn, body in enumerate(sessions.chat(turns=3)):
            body["messages"][0] = {"role": "system", "content": f"It is 9:{turn:02}."}
            router.send(CHAT, body)

        mesh = agents.mesh("b")
        chain = SPACE.chain(range(1024))
        put(agents.mesh("a"), SPACE, chain)
        wait_until(lambda: mesh.locate(chain[-1:])["holders"], 10, "the chunks are indexed")
        with mesh.get(SPACE, chain, deadline_s=10) as hit:
            assert hit.count == 4
        mesh.pin(chain, label="document")
        agent._gpu_copies.add(ProcessId(1), FallbackReport(0, error="no driver"))
        agent._gpu_copies.add(ProcessId(2), RegisteredReport(0, share=1.0, has_ended=True))

        settings = ControllerSettings("gossiping", mesh_port=0, gossip_port=0, http_port="off", state_dir=tmp_path)
        controller = agents._enter("gossiping", open_controller(settings, agents._opens("gossiping")))

        def read(path):
            with urlopen(f"http://127.0.0.1:{agent.node.http_address.rpartition(':')[2]}/{path}") as response:
                return response.read().decode()

        yield [agents.do(node.stats) for node in (agent.node, cache.node, router.node, controller)], read


def test_responses_have_exactly_their_declared_fields(nodes):
    all_stats, read = nodes
    api = json.loads(read("api/v1/openapi.json"))
    for name in ("nodes", "map", "top"):
        check_response(api, name, json.loads(read(f"api/v1/{name}")))
    for stats in all_stats:
        check_response(api, "stats", json.loads(json.dumps(stats)))


def test_every_metric_finds_its_path(nodes):
    all_stats, _ = nodes
    text = "".join(metrics.exposition_text(stats, {}, "")[0].decode() for stats in all_stats)
    specs = metrics.METRICS + metrics.CACHE_NODE_METRICS + metrics.ROUTER_METRICS
    assert [spec.path for spec in specs if f"# TYPE kvmesh_{spec.name} " not in text] == []


def test_problems_metric_counts_the_nodes_of_each_cause(nodes):
    _, read = nodes
    samples = {line for line in read("metrics").splitlines() if line.startswith("kvmesh_problems{")}
    assert samples == {f'kvmesh_problems{{cause="{cause}"}} {float(cause == "gpu_copies_slow")}' for cause in CAUSES}
