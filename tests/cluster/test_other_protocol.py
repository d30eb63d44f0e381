"""Nodes and engines with another protocol number: they say so, no purge succeeds beside them, and requests go on."""

import asyncio
import json

import pytest

import kvmesh
from kvmesh.engines.link import connect_to
from tests.compat import old
from tests.support import content
from tests.support.cluster import Cluster
from tests.support.engine import StubEngine
from tests.support.next_protocol import kvmesh_with_next
from tests.support.probes import fetch, get, get_json, is_ready
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

SPACE = content.space_of(8192, tenant="acme")
KEYS = content.chain_of(SPACE, 0, 4)
ROUTER = ["--port", "0", "--http-port", "0"]


class Releases:
    """Starts the nodes of this tree as `old`, and those with the next mesh protocol as `new`."""

    def __init__(self, old, new, membership):
        self.old = old
        self.new = new
        self._membership = membership

    def seed(self, node):
        return [node.address if self._membership == "static" else node.gossip_address]


@pytest.fixture(params=["gossip", "static"])
def releases(request, tmp_path):
    with (
        Cluster(tmp_path, membership=request.param) as old,
        Cluster(tmp_path, membership=request.param, program=kvmesh_with_next("mesh")) as new,
    ):
        yield Releases(old, new, request.param)


def alive(agent):
    with kvmesh.connect(agent.socket) as mesh:
        return {node["name"] for node in mesh.nodes()["nodes"] if node["state"] == "alive"}


def store(agent):
    with kvmesh.connect(agent.socket) as mesh:
        content.put(mesh, SPACE, KEYS)


def test_purge_fails_and_views_name_the_protocol_until_the_upgrade_is_finished(releases):
    first = releases.old.agent("a")
    later = releases.new.agent("b", join=releases.seed(first))
    for agent, other in ((first, "b"), (later, "a")):
        wait_until(lambda agent=agent: alive(agent) == {"a", "b"}, 30, "they see each other")
        store(agent)
        at = ("--agent", str(agent.socket))

        purge = releases.old.command("purge", "--tenant", "acme", "--yes", "--json", *at)
        problems = {node["name"]: node["problem"] for node in json.loads(purge.stdout)["nodes"] if node["problem"]}
        assert (purge.returncode, problems.keys()) == (2, {other})
        assert "protocol" in problems[other]

        nodes = json.loads(releases.old.command("nodes", "--json", *at).stdout)
        assert len({node["protocol"] for node in nodes["nodes"]}) == 2
        [problem] = nodes["problems"]
        assert (problem["cause"], problem["nodes"]) == ("protocol_differs", [other])

    said = " ".join(releases.old.command("doctor", "--agent", str(first.socket)).stdout.split())
    assert ("mesh protocol" in said, "open that port" in said) == (True, False)

    store(first)
    first.stop()  # in the default 20 s, since it does not try to drain to "b"
    assert "does not respond" not in first.log

    upgraded = releases.new.agent("a", join=releases.seed(later))
    store(upgraded)
    with kvmesh.connect(later.socket) as mesh, kvmesh.connect(upgraded.socket) as other:
        wait_until(lambda: mesh.purge(tenant="acme")["complete"], 30, "a purge succeeds")
        assert other.lookup(SPACE, KEYS).chunks == 0


def test_seed_that_refuses_even_pings_fails_the_purge(tmp_path):
    """0.7.0 does so. With static membership it then never becomes a member."""
    with (
        Cluster(tmp_path, old.environment(tmp_path / "released"), membership="static") as released,
        Cluster(tmp_path, membership="static", program=kvmesh_with_next("mesh")) as new,
    ):
        seed = released.agent("seed")
        first = new.agent("a")
        second = new.agent("b", join=[first.address, seed.address])

        with kvmesh.connect(first.socket) as mesh:
            wait_until(lambda: alive(first) == {"a", "b"} and "cannot join" in second.log, 30, "the seed refuses")
            [problem] = filter(None, (node["problem"] for node in mesh.purge(all=True)["nodes"]))
            assert "mesh protocol" in problem

            alone = new.agent("alone", join=[seed.address])
            wait_until(lambda: "cannot join" in alone.log, 30, "the seed refuses")
            assert "mesh protocol" in " ".join(new.command("nodes", "--agent", str(alone.socket)).stderr.split())

            seed.stop()
            wait_until(lambda: mesh.purge(all=True)["complete"], 30, "a purge succeeds")


def test_new_router_waits_for_old_agents_unless_few_are_left_and_no_old_router(releases):
    def waits():
        return "lower mesh protocol" in get(router, "/readyz")[1]

    first = releases.new.agent("a")
    join = releases.seed(first)
    releases.old.agent("forgotten", join=join)
    old_router = releases.old.router("old-router", join=join, flags=ROUTER)
    wait_until(lambda: len(alive(first)) == 3, 30, "all have joined")

    router = releases.new.router("router", join=join, flags=ROUTER)
    wait_until(waits, 30, "the router waits")

    for name in "bc":
        releases.new.agent(name, join=join)
    wait_until(lambda: len(get_json(router, "/api/v1/nodes")["nodes"]) == 6, 30, "the router sees all nodes")
    assert waits(), "the old router has more engines"

    old_router.stop()
    wait_until(lambda: is_ready(router), 60, "one forgotten agent does not keep the router from serving")


def test_engine_whose_connector_is_refused_gets_requests_and_is_shown_as_sharing_nothing(tmp_path):
    def run(url):
        with Cluster(tmp_path, program=kvmesh_with_next("socket")) as cluster:
            agent = cluster.agent("a")
            router = cluster.router("r", join=[agent.gossip_address], flags=ROUTER)
            body = json.dumps({"model": "m", "prompt": "text"}).encode()

            def after_a_try(condition):
                with pytest.raises(kvmesh.VersionMismatchError):
                    connect_to(agent.socket, url)()
                return condition()

            def is_served():
                return fetch(f"http://{router.ready['proxy_address']}/v1/completions", body)[0] == 200

            def refusals():
                problems = get_json(router, "/api/v1/nodes")["problems"]
                return [problem["evidence"] for problem in problems if problem["cause"] == "connector_refusal"]

            wait_until(lambda: after_a_try(is_served), 30, "the engine gets a request", every_s=0.2)
            [evidence] = wait_until(lambda: after_a_try(refusals), 30, "it is listed", every_s=0.2)
            assert "shares nothing" in evidence

    async def main():
        async with StubEngine("e") as engine:
            await asyncio.to_thread(run, engine.url)

    asyncio.run(main())
