"""Agents of the last release and of this tree exchange chunks over encrypted TCP, in fetches and in drains."""

import pytest

import kvmesh
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.transport.limits import KIB, MIB
from tests.compat import old
from tests.support import content
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def meshes(tmp_path):
    """Clients of a released agent, and of a current one that has a disk."""
    Keyring([generate_key()]).save(tmp_path / "key")
    flags = ["--key-file", str(tmp_path / "key"), "--transports", "zmq"]

    with Cluster(tmp_path, old.environment(tmp_path / "released")) as earlier, Cluster(tmp_path) as today:
        released = earlier.agent("old", flags=flags)
        current = today.agent("new", join=[released.gossip_address], flags=[*flags, "--disk", f"{tmp_path}:64MiB"])
        with kvmesh.connect(released.socket) as first, kvmesh.connect(current.socket) as second:
            yield first, second


def store(holder, reader, space, seed, chunks):
    keys = content.chain_of(space, seed, chunks)
    content.put(holder, space, keys)
    wait_until(lambda: reader.lookup(space, keys, deadline_s=30).chunks == chunks, 20, "the index has the chunks")
    return keys


def test_released_and_current_agents_read_from_each_other_encrypted(meshes):
    for seed, (holder, reader) in enumerate([meshes, meshes[::-1]]):
        for size_bytes, chunks in ((10 * MIB, 1), (1152 * KIB, 8), (248 * KIB, 16)):
            space = content.space_of(size_bytes)
            assert content.get(reader, space, store(holder, reader, space, seed, chunks), 30)[0] == chunks


@pytest.mark.parametrize("leaves", [0, 1], ids=["released", "current"])
def test_released_and_current_agents_drain_to_each_other(meshes, leaves):
    leaving, staying = meshes[leaves], meshes[1 - leaves]
    space = content.space_of(8 * KIB)
    keys = store(leaving, staying, space, 0, 16)

    assert not leaving.drain()["lost"]["chunks"]
    assert staying.lookup(space, keys).local == 16


@pytest.mark.parametrize("entry", [0, 1], ids=["released", "current"])
def test_purge_through_either_release_deletes_the_copies_on_both(meshes, entry):
    space = content.space_of(8 * KIB)
    for seed, (holder, reader) in enumerate([meshes, meshes[::-1]]):
        keys = store(holder, reader, space, seed, 4)
        assert content.get(reader, space, keys, 30)[0] == 4
        holder.keep(keys, 60, label="late")

    wait_until(lambda: meshes[entry].purge(label="late", dry_run=True)["complete"], 20, "the disk is open")
    done = meshes[entry].purge(label="late")

    assert (done["complete"], done["chunks"]) == (True, 16)
