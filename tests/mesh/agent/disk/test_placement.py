"""Chunk placement across several disks, peer reads from disk, and disk files that are removed under a running agent."""

from __future__ import annotations

import os
import shutil
import time

import pytest

import kvmesh
from kvmesh.agent.disk.record import RECORD_BYTES
from kvmesh.agent.disk.volume import BYTES_PER_RECORD, Volume
from kvmesh.cli.doctor.running import check_running
from tests.mesh.agent.tiers.support import SPACE, Node, chain
from tests.support import content
from tests.support.agents import LocalAgents
from tests.support.cluster import Cluster
from tests.support.content import KIB, MIB, space_of
from tests.support.waiting import wait_until


def conversation(number: int, turns: int) -> list[bytes]:
    """A system prompt of 4 chunks, and 2 chunks for each turn."""
    return SPACE.chain([7] * 16 + [number + 100] * 8 * turns)


def talk(node: Node, count: int) -> list[list[bytes]]:
    """Store conversations of three turns, two at a time."""
    for first in range(0, count, 2):
        for turns in (1, 2, 3):
            for number in (first, first + 1):
                node.get(conversation(number, turns))
                node.put(conversation(number, turns))
    return [conversation(number, 3) for number in range(count)]


@pytest.mark.long  # hundreds of writes
def test_losing_one_of_two_disks_leaves_about_half_of_conversations_intact(agents: LocalAgents) -> None:
    node = Node(agents, disks=(128, 128), memory=32)
    chains = talk(node, 20)
    node.stop()
    shutil.rmtree(node.folders[1])
    node.start()
    found = [node.get(keys) for keys in chains]
    assert set(found) == {4, 10}, "each has the system prompt, or all"
    assert 8 <= found.count(10) <= 12


@pytest.mark.long  # hundreds of writes
def test_second_disk_nearly_doubles_capacity_despite_shared_system_prompt(agents: LocalAgents) -> None:
    held = []
    for name, disks in (("one", (64,)), ("two", (64, 64))):
        node = Node(agents, name, disks=disks, memory=32)
        chains = talk(node, 30)
        node.resume(node.snapshot())
        held.append(len({key for keys in chains for key in keys[: node.mesh.lookup(SPACE, keys).local]}))
    assert held[0] == 64
    assert held[1] >= 1.8 * held[0]


def test_chunks_too_large_for_disk_do_not_block_later_writes(agents: LocalAgents) -> None:
    node, large = Node(agents, disks=(3,)), space_of(4 * SPACE.chunk_bytes)
    content.put(node.mesh, large, chain(0, 2, large))
    node.put(chain(1, 2))
    assert (node.disk()["written"], node.mesh.stats()["disk"]["lost_chunks"]) == (2, 2)


@pytest.mark.cluster
@pytest.mark.slow  # real agents
@pytest.mark.parametrize("transports", ["zmq", "shm,zmq"])
def test_peer_reads_more_from_disk_than_fits_into_the_holders_memory(tmp_path, transports: str) -> None:
    space = space_of(256 * KIB)
    keys, flags = chain(0, 64, space), ("--disk", f"{tmp_path}:256MiB", "--transports", transports)
    with Cluster(tmp_path) as cluster:
        first = cluster.agent("holder", flags=flags, memory="32MiB")
        with kvmesh.connect(first.socket) as mesh:
            content.put(mesh, space, keys)
        first.stop()
        peer = cluster.agent("peer", flags=("--transports", transports))
        holder = cluster.agent("holder", flags=flags, memory="4MiB", join=[peer.gossip_address])
        with kvmesh.connect(peer.socket) as reader, kvmesh.connect(holder.socket) as writer:
            wait_until(lambda: reader.lookup(space, keys, deadline_s=60).chunks == 64, 20, "all are promised")
            for _ in range(2):  # the second get uses the best transport
                with reader.get(space, keys, deadline_s=60) as hit:
                    for seed, (key, view) in enumerate(zip(keys, hit, strict=True), 1):
                        assert not content.wrong(key, view)
                        # The source node stores other chunks meanwhile.
                        content.put(writer, space, chain(seed, 8, space))
                        del view
                reader.delete(keys)


def test_metadata_records_file_is_preallocated_on_load(tmp_path) -> None:
    volume = Volume(tmp_path, 64 * MIB)
    assert volume.load() == (b"", 0)
    volume.close()
    assert os.stat(tmp_path / "kvmesh/records").st_blocks * 512 >= 64 * MIB // BYTES_PER_RECORD * RECORD_BYTES


@pytest.mark.parametrize("name", ["", "data", "records"])
def test_removed_disk_files_disable_the_disk_and_are_reported_by_doctor(agents: LocalAgents, name: str, caplog) -> None:
    node = Node(agents)
    node.put(chain(0))
    shutil.rmtree(node.folders[0] / "kvmesh") if not name else (node.folders[0] / "kvmesh" / name).unlink()
    agents.wait_for(lambda: node.agent.held.sweep(time.monotonic()) or node.agent.disk.disks[0].is_out)
    assert "its files were removed" in caplog.text
    assert "its files were removed" in check_running(node.mesh)[-1].what
    assert all("disk" not in row["tiers"] or not row["tiers"]["disk"]["chunks"] for row in node.mesh.map()["nodes"])
    node.restart()
    assert (node.disk()["state"], node.disk()["chunks"], node.disk()["corrupt"]) == ("used", 0, 0)


def test_doctor_reports_missing_disk_directory(agents: LocalAgents) -> None:
    node = Node(agents)
    node.folders = [agents.directory / "missing"]
    node.restart()
    assert "no such directory" in check_running(node.mesh)[-1].what
