"""Purges beside the real routers and agents of released commits."""

import pytest

import kvmesh
from tests.compat import old
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.parametrize(
    ("commit", "released"),
    [*((commit, "router") for commit in old.PROTOCOLS), ("121deb4f", "agents"), ("9605edf8", "agents")],
)
def test_purge_waits_for_an_agent_that_only_the_router_remembers(tmp_path, commit, released):
    with Cluster(tmp_path, old.environment(tmp_path / "released", commit)) as earlier, Cluster(tmp_path) as today:
        routers, agents = (earlier, today) if released == "router" else (today, earlier)
        join = [routers.router("router").gossip_address]
        away = agents.agent("away", join=join, flags=["--disk", f"{tmp_path}:1MiB"])
        with kvmesh.connect(away.socket) as mesh:
            wait_until(lambda: mesh.purge(all=True)["complete"], 20, "it has joined, and its disk is open")
        away.stop()

        with kvmesh.connect(agents.agent("new", join=join).socket) as mesh:
            wait_until(lambda: len(mesh.nodes()["nodes"]) > 1, 20, "it has joined")
            assert [node["name"] for node in mesh.purge(all=True)["nodes"] if node["problem"]] == ["away"]
            assert mesh.purge(all=True, gone=["away"])["complete"]
            assert mesh.purge(all=True)["complete"]
