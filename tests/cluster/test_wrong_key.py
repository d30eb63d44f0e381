"""A node with the wrong cluster key reports itself as not ready, while the nodes that reject it stay ready."""

import json
import urllib.error
import urllib.request

import pytest

import kvmesh
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.node.web import guard
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
KEYS = {"right": generate_key(), "wrong": generate_key()}


def start(cluster, name, key, *seeds, static=False):
    Keyring([KEYS[key]]).save(path := cluster.folder / f"{name}.key")
    join = [seed.address if static else seed.gossip_address for seed in seeds]
    node = cluster.agent(name, join=join, flags=["--key-file", str(path), "--http-port", "0"])
    node.token = guard.token(KEYS[key])
    return node


def get(node, path):
    request = urllib.request.Request(
        f"http://{node.ready['http_address']}{path}", headers={"Authorization": f"Bearer {node.token}"}
    )
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def refusal(node):
    with kvmesh.connect(node.socket) as mesh:
        return mesh.nodes()["join_refusal"]


@pytest.mark.parametrize("membership", ["gossip", "static"])
def test_wrong_cluster_key_is_reported_by_readyz_api_metrics_and_cli(tmp_path, membership):
    with Cluster(tmp_path, membership=membership) as cluster:
        seed = start(cluster, "seed", "right")
        node = start(cluster, "node", "wrong", seed, static=membership == "static")
        said = wait_until(lambda: refusal(node), 20, "it is refused")
        assert "--key-file" in said
        status, body = get(node, "/readyz")
        assert (status, json.loads(body)["error"]) == (503, said)
        assert json.loads(get(node, "/api/v1/overview")[1])["join_refusal"] == said
        assert "kvmesh_join_refused 1.0" in get(node, "/metrics")[1]
        assert "refuses this node" in cluster.command("nodes", "--agent", str(node.socket)).stderr
        doctor = cluster.command("doctor", "--json", "--agent", str(node.socket))
        assert [
            finding["name"] for finding in json.loads(doctor.stdout)["findings"] if finding["status"] == "problem"
        ] == ["join"]
        assert (get(seed, "/readyz")[0], refusal(seed)) == (200, "")


def test_node_is_ready_only_if_most_seeds_accept_its_key(tmp_path):
    """A rollout with a stale Secret starts several pods at once, which find each other."""
    with Cluster(tmp_path) as cluster:
        a = start(cluster, "a", "right")
        b, stale = start(cluster, "b", "right", a), start(cluster, "stale", "wrong")
        good, bad = start(cluster, "good", "right", a, b, stale), start(cluster, "bad", "wrong", a, b, stale)
        wait_until(lambda: "stale joined" in bad.log and refusal(bad), 20, "it is refused, though it has found a peer")
        wait_until(lambda: get(good, "/readyz")[0] == 200, 20, "a stranger among the seeds does no harm")
        assert get(bad, "/readyz")[0] == 503
