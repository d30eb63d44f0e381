"""Real clients and agents of the released commit beside today's."""

import json
import os
import subprocess
import sys

import pytest

import kvmesh
from kvmesh.client import engine_client
from tests.compat import old
from tests.mesh.tiers.support import SPACE, chain
from tests.support import content
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

CLIENT = """
import json, sys, kvmesh, kvmesh.limits
from tests.support import content
space = content.space_of(8192)
keys = content.chain_of(space, 0, 4)
with kvmesh.connect(sys.argv[1]) as mesh:
    stored = mesh.put(space, {key: content.fill(key) for key in keys}, label="x").stored
    mesh.tell_load(0, serves={"m": space})
    mesh.report_request(space, [keys], prompt_tokens=17)
    got, found, kept = content.get(mesh, space, keys, 5)[0], mesh.lookup(space, keys).chunks, mesh.keep(keys, 60)
    purged = mesh.purge(label="x")
version = kvmesh.limits.AGENT_PROTOCOL_VERSION
print(json.dumps([version, stored, got, found, kept, purged["complete"], purged["chunks"]]))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return old.environment(tmp_path_factory.mktemp("released"))


def put(mesh, keys, **terms):
    assert mesh.put(SPACE, {key: content.fill(key) for key in keys}, **terms).stored == len(keys)
    return keys


def fetch(mesh, keys):
    wait_until(lambda: mesh.lookup(SPACE, keys).chunks == len(keys), 20, "the index has the chunks")
    assert content.get(mesh, SPACE, keys, 10)[0] == len(keys)


def test_a_released_client_works_with_todays_agent(tmp_path, released):
    with Cluster(tmp_path) as cluster:
        command = [sys.executable, "-c", CLIENT, cluster.agent("a").socket]
        printed = subprocess.check_output(command, env=os.environ | released, cwd=old.ROOT)
    assert json.loads(printed) == [11, 4, 4, 4, 4, True, 4]


def test_todays_client_and_agent_work_with_a_released_agent(tmp_path, released, caplog):
    engine_client._warn_of_late_labels.cache_clear()
    with Cluster(tmp_path, released) as earlier, Cluster(tmp_path) as today:
        agent = earlier.agent("old")
        with (
            kvmesh.connect(agent.socket) as a,
            kvmesh.connect(today.agent("new", join=[agent.gossip_address]).socket) as b,
        ):
            theirs = put(a, chain(1), label="x")
            a.report_request(SPACE, [theirs], prompt_tokens=17, label="x")
            assert sum("upgrade the agent" in message for message in caplog.messages) == 1
            fetch(b, theirs)
            fetch(a, ours := put(b, chain(2), label="y"))
            b.delete(ours)
            done = [b.purge(label=label) for label in "yx"]
            assert [(one["chunks"], one["complete"]) for one in done] == [(4, False), (8, True)]
            put(b, chain(3), label="z")
            assert b.drain()["nodes"][0]["chunks"] == a.purge(label="z")["nodes"][-1]["chunks"] == 4


def test_a_disk_survives_a_rollback_and_no_purge_claims_too_much(tmp_path, released):
    flags = ["--disk", f"{tmp_path}:1MiB", "--disk-write", "all"]

    def run(environment, work):
        with Cluster(tmp_path, environment) as cluster:
            agent = cluster.agent("a", flags=flags)
            with kvmesh.connect(agent.socket) as mesh:
                wait_until(
                    lambda: "is open" in agent.log and mesh.purge(all=True, dry_run=True)["complete"], 20, "open"
                )
                result = work(mesh)
            agent.stop()
        return result

    run({}, lambda mesh: put(mesh, chain(1), label="x"))
    assert not run(released, lambda mesh: put(mesh, chain(2), label="y") and mesh.purge(label="x")["complete"])
    got, done = run({}, lambda mesh: (content.get(mesh, SPACE, chain(1), 10)[0], mesh.purge(label="y")))
    assert (got, done["chunks"], done["nodes"][0]["unattributed"]) == (4, 4, 4)
