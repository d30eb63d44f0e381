"""Without ``--key-file``, another user of the host gets nothing from a node, and its owner needs no flag."""

import contextlib
import http.client
import json

import pytest

import kvmesh
from kvmesh.config.user_key import user_key_path
from tests.support import content
from tests.support.chunks import SPACE
from tests.support.cluster import Cluster
from tests.support.other_user import as_nobody
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
NEEDS_ROOT = pytest.mark.needs_root("act as another user")
OWN, PLANTED = (SPACE.chain([token] * SPACE.chunk_tokens) for token in (1, 2))
WORKER = {"worker_id": 1, "model_name": "m", "endpoint": "http://127.0.0.1:1"}


def has(node, chain):
    with kvmesh.connect(node.socket) as mesh, mesh.get(SPACE, chain, deadline_s=10) as hit:
        return hit.count == len(chain)


def put(node, chain):
    with kvmesh.connect(node.socket) as mesh:
        content.put(mesh, SPACE, chain)


@pytest.mark.parametrize("membership", ["gossip", "static"])
@pytest.mark.parametrize("flags", [(), ("--insecure",)], ids=["own key", "no key"])
def test_node_without_the_owners_key_neither_reads_plants_nor_purges(tmp_path, membership, flags):
    """All that tells two users' nodes apart is the state folder that each can read."""
    foreign = {"XDG_STATE_HOME": str(tmp_path / "foreign")}
    with (
        Cluster(tmp_path, membership=membership) as ours,
        Cluster(tmp_path, foreign, membership=membership) as theirs,
    ):
        first = ours.agent("a")
        join = [first.gossip_address if membership == "gossip" else first.address]
        other = theirs.agent("other", join=join, flags=flags)
        second = ours.agent("b", join=join)
        put(first, OWN)
        put(other, PLANTED)

        wait_until(lambda: has(second, OWN), 30, "the owner's agents share")
        assert not has(other, OWN)
        assert not has(first, PLANTED)
        assert theirs.command("purge", "--all", "--yes", "--controller", first.address).returncode == 2
        assert has(first, OWN)

        nodes = json.loads(ours.command("nodes", "--json", "--controller", first.address).stdout)["nodes"]
        assert "other" not in [node["name"] for node in nodes]


def test_commands_reach_nodes_with_the_users_key_and_without_any(tmp_path):
    with Cluster(tmp_path) as cluster:
        for node, flags in (("closed", []), ("open", ["--insecure"])):
            started = cluster.controller(node, flags=flags)

            assert node in cluster.command("nodes", "--controller", started.address).stdout
            assert cluster.command("doctor", "--peer", started.gossip_address).returncode == 0


def test_nodes_that_start_at_once_make_one_key(tmp_path):
    with Cluster(tmp_path, {"XDG_STATE_HOME": str(tmp_path / "new")}) as cluster:
        nodes = [cluster.controller(f"c{number}", wait=False) for number in range(3)]
        for node in nodes:
            node.wait_ready()

        assert [cluster.command("nodes", "--controller", node.address).returncode for node in nodes] == [0, 0, 0]
        assert len(list((tmp_path / "new/kvmesh").iterdir())) == 1


@NEEDS_ROOT
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_http_gives_another_user_only_health_and_metrics(tmp_path, host):
    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a", flags=["--bind", host, "--http-port", "0"])
        port = int(agent.ready["http_address"].rpartition(":")[2])

        def status(path, body=None, token="", user=as_nobody):
            connection = http.client.HTTPConnection(host, port, timeout=30)
            with user():
                connection.connect()
            with contextlib.closing(connection):
                method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
                connection.request(method, path, data, {"Authorization": f"Bearer {token}"})
                return connection.getresponse().status

        assert [status(path) for path in ("/", "/healthz", "/metrics")] == [200, 200, 200]
        for path, body in (("/api/v1/top", None), ("/api/v1/inspect", {"label": "x"}), ("/workers", WORKER)):
            assert status(path, body) == 401
            assert status(path, body, user=contextlib.nullcontext) in (200, 201)

        token = cluster.command("keygen", "--token", str(user_key_path())).stdout.strip()
        assert (status("/api/v1/top", token=token), status("/workers", WORKER, token)) == (200, 403)
