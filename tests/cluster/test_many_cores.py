"""Real agents with one lane and with several exchange chunks over encrypted TCP, with their default settings."""

from contextlib import ExitStack

import pytest

import kvmesh
from kvmesh.base.units import MIB
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from tests.support import content
from tests.support.cluster import Cluster
from tests.support.cores import with_cores
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.smoke, pytest.mark.slow]

SPACE = content.space_of(2 * MIB)
CHUNKS = 32
"""Enough bytes for a read on eight lanes."""


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    """Three agents, by their number of cores."""
    folder = tmp_path_factory.mktemp("cores")
    Keyring([generate_key()]).save(folder / "key")
    settings = {"memory": "192MiB", "flags": ["--key-file", str(folder / "key"), "--transports", "zmq"]}

    with ExitStack() as stack:
        started = {}
        for cores in (2, 16, 192):
            cluster = stack.enter_context(Cluster(folder, with_cores(cores)))
            join = [agent.gossip_address for agent in started.values()]
            started[cores] = cluster.agent(f"cores-{cores}", join=join, **settings)
        yield started


@pytest.fixture
def meshes(agents):
    with ExitStack() as stack:
        yield {cores: stack.enter_context(kvmesh.connect(agent.socket)) for cores, agent in agents.items()}


def test_agents_have_the_lanes_of_their_cores(meshes):
    assert [mesh.stats()["process"]["lanes"] for mesh in meshes.values()] == [1, 4, 8]


@pytest.mark.parametrize(("holder_cores", "reader_cores"), [(2, 192), (192, 2), (16, 192), (192, 16)])
def test_client_gets_every_byte_from_a_peer(meshes, holder_cores, reader_cores):
    holder = meshes[holder_cores]
    reader = meshes[reader_cores]
    keys = content.chain_of(SPACE, 1000 * holder_cores + reader_cores, CHUNKS)

    content.put(holder, SPACE, keys)
    wait_until(lambda: reader.lookup(SPACE, keys, deadline_s=30).chunks == CHUNKS, 20, "the index has the chunks")

    assert content.get(reader, SPACE, keys, 30) == (CHUNKS, "complete")
