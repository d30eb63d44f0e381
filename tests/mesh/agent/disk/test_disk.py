"""The disk tier: it holds more chunks than fit in memory, and keeps them across restarts."""

from __future__ import annotations

import errno
import json
import os
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from kvmesh.agent.disk.volume import Volume
from tests.mesh.agent.disk.support import MEMORY, PROMPT, Node, folder, hold, prompts, read
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put

__all__ = ["folder"]


def test_chunks_evicted_from_memory_are_read_from_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    chains = prompts(5)
    tensors = node.fill(chains)
    assert [read(node.mesh, chain, tensors) for chain in chains] == [PROMPT] * 5
    assert node.stats()["disks"][0]["read"] >= 3 * PROMPT
    assert node.stats()["lost_chunks"] == 0


def test_written_chunks_survive_crash(agents: LocalAgents, folder: Path, tmp_path: Path) -> None:
    """A copy of a running agent's files equals the state that ``kill -9`` leaves."""
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    [disk] = node.agent.disk.disks
    unfinished = shutil.ignore_patterns(".provenance*", ".purges*")  # they may be renamed meanwhile
    disk.writer.submit(lambda: shutil.copytree(folder, tmp_path / "copy", ignore=unfinished)).result()  # between writes
    other = Node(agents, tmp_path / "copy", "b")
    other.wait(lambda stats: stats["disks"][0]["loaded"] == 3 * PROMPT)
    assert [read(other.mesh, chain, tensors) for chain in chains] == [PROMPT] * 3


@pytest.mark.parametrize("step", ["write", "write_record"])
def test_a_chunk_counts_as_unwritten_until_it_would_survive_a_crash(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    node = Node(agents, folder)
    begun, goes_on = hold(monkeypatch, step)
    put(node.mesh, SPACE, chain_of(SPACE, 1))
    assert begun.wait(10)
    unwritten = node.stats()["unwritten_chunks"]
    goes_on.set()
    assert unwritten == 1
    node.wait_written(1)


def test_agent_flushes_memory_cache_to_disk_on_shutdown(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disk_write="asked")
    node.wait_loaded()
    [chain] = prompts(1)
    tensors = put(node.mesh, SPACE, chain)
    assert node.stats()["disks"][0]["written"] == 0, "nobody has asked for it"
    node.stop()
    again = Node(agents, folder)
    again.wait(lambda stats: stats["disks"][0]["loaded"] == PROMPT)
    assert read(again.mesh, chain, tensors) == PROMPT


@pytest.mark.parametrize("disk_write", ["asked", "all"])
def test_disk_smaller_than_memory_keeps_most_recently_used_prompt(
    agents: LocalAgents, folder: Path, disk_write: str
) -> None:
    small = {"disk_write": disk_write, "disks": (f"{folder}:{5 * SPACE.chunk_bytes}",)}
    node = Node(agents, folder, **small)
    node.wait_loaded()
    old, last = prompts(2)
    put(node.mesh, SPACE, old[:6])
    tensors = put(node.mesh, SPACE, last)
    node.wait(lambda stats: not stats["unwritten_chunks"])
    node.stop()
    again = Node(agents, folder, **small)
    again.wait(lambda stats: stats["disks"][0]["loaded"] == 5)
    assert read(again.mesh, last, tensors) == 5


def test_disk_lru_order_survives_restart(agents: LocalAgents, folder: Path) -> None:
    small = {"disk_write": "asked", "disks": (f"{folder}:{15 * SPACE.chunk_bytes}",)}
    node = Node(agents, folder, **small)
    node.wait_loaded()
    old, last, new = (chain[:7] for chain in prompts(3))
    put(node.mesh, SPACE, old)
    put(node.mesh, SPACE, last)
    node.stop()
    again = Node(agents, folder, **small)
    again.wait(lambda stats: stats["disks"][0]["loaded"] == 14)
    put(again.mesh, SPACE, new)
    assert again.mesh.pin(new) == 7
    again.wait(lambda stats: stats["written"] == 7)
    assert [again.mesh.lookup(SPACE, chain).local for chain in (old, last, new)] == [1, 7, 7]


def test_shutdown_during_disk_write_saves_chunks_and_unmaps_arena(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(agents, folder)
    writing, write = threading.Event(), Volume.write

    def write_slowly(volume: Volume, offset: int, chunk: memoryview) -> None:
        writing.set()
        time.sleep(0.1)
        write(volume, offset, chunk)

    monkeypatch.setattr(Volume, "write", write_slowly)
    put(node.mesh, SPACE, prompts(1)[0])
    assert writing.wait(10)
    node.stop()  # tests/support/leaks.py checks that the arena is unmapped
    Node(agents, folder, "b").wait(lambda stats: stats["disks"][0]["loaded"] == PROMPT)


def test_full_disk_does_not_block_shutdown_save_to_other_disk(
    agents: LocalAgents, folder: Path, tmp_path: Path
) -> None:
    (other := tmp_path / "other").mkdir()
    sizes = (f"{folder}:{SPACE.chunk_bytes}", f"{other}:1MiB")
    node = Node(agents, folder, disk_write="asked", disks=sizes)
    node.wait_loaded()
    pinned, chain = prompts(2)
    put(node.mesh, SPACE, pinned[:1])
    assert node.mesh.pin(pinned[:1]) == 1
    node.wait(lambda stats: stats["written"] == 1)
    tensors = put(node.mesh, SPACE, chain)
    node.stop()
    again = Node(agents, folder, disks=sizes)
    again.wait(lambda stats: sum(disk["loaded"] for disk in stats["disks"]) == PROMPT + 1)
    assert read(again.mesh, chain, tensors) == PROMPT


def test_corrupt_namespace_file_loses_no_chunks(agents: LocalAgents, folder: Path) -> None:
    (folder / "kvmesh").mkdir()
    (folder / "kvmesh/spaces").write_text(json.dumps({"00" * 16: {"model": "x"}, "odd": {"tenant": ""}, "11": 5}))
    node = Node(agents, folder)
    put(node.mesh, SPACE, prompts(1)[0])
    node.wait_written(PROMPT)


@pytest.mark.usefixtures("without_free_space")
def test_chunks_requested_twice_are_written_to_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disk_write="asked")
    once, twice = prompts(2)
    for chain in (once, twice):
        assert read(node.mesh, chain, []) == 0
    put(node.mesh, SPACE, once[:5])
    tensors = put(node.mesh, SPACE, twice[:5])
    assert node.stats()["unwritten_chunks"] == 0
    assert read(node.mesh, twice[:5], tensors) == 5
    node.wait_written(5)
    assert read(node.mesh, once, tensors) == 5
    node.wait_written(10)


@pytest.mark.usefixtures("without_free_space")
def test_retained_chunks_are_written_to_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disk_write="asked")
    kept, other = prompts(2)
    put(node.mesh, SPACE, other[:5])
    put(node.mesh, SPACE, kept[:5])
    assert node.mesh.pin(kept[:5], keep_s=60) == 5
    node.wait_written(5)


def test_retained_chunks_survive_disk_eviction_and_restart(agents: LocalAgents, folder: Path) -> None:
    small = {"disks": (f"{folder}:{2 * PROMPT * SPACE.chunk_bytes}",)}
    node = Node(agents, folder, **small)
    kept, *others = prompts(6)
    put(node.mesh, SPACE, kept[:5])
    node.wait_written(5)
    assert node.mesh.pin(kept[:5], keep_s=60, label="handbook") == 5

    def turn_over() -> None:
        for chain in others:
            put(node.mesh, SPACE, chain)
            node.wait(lambda stats: not stats["unwritten_chunks"])

    turn_over()
    node.stop()
    node = Node(agents, folder, **small)
    node.wait_loaded()
    assert node.mesh.pin(kept[:5], keep_s=60) == 5, "they are only on disk"
    assert all(chunk["kept"] for chunk in node.mesh.inspect(kept[:5])["chunks"])
    turn_over()
    assert node.mesh.lookup(SPACE, kept).local == 5
    assert node.mesh.unpin(kept[:5]) == 5
    turn_over()
    assert node.mesh.lookup(SPACE, kept).local == 0


def test_memory_hits_protect_disk_copy_from_eviction(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disks=(f"{folder}:{2 * PROMPT * SPACE.chunk_bytes}",))
    hot, *others = [chain[:3] for chain in prompts(12)]
    tensors = put(node.mesh, SPACE, hot)
    for chain in others:
        node.wait(lambda stats: not stats["unwritten_chunks"])
        assert read(node.mesh, hot, tensors) == 3
        put(node.mesh, SPACE, chain)
    node.wait(lambda stats: not stats["unwritten_chunks"])
    assert agents.do(lambda: [node.agent.disk.get(key) is not None for key in hot]) == [True] * 3


def test_unpin_during_disk_write_also_unpins_the_disk_copy(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(agents, folder)
    begun, goes_on = hold(monkeypatch, "write")
    chain = prompts(1)[0][:1]
    node.mesh.put(SPACE, dict.fromkeys(chain, torch.zeros(SPACE.tensors["kv"].shape)), pin=True)
    assert begun.wait(10)
    assert node.mesh.unpin(chain) == 1
    goes_on.set()
    node.wait_written(1)
    assert [chunk["pinned"] for chunk in node.mesh.inspect(chain)["chunks"]] == [False]


@pytest.mark.virtual_time
def test_extending_ttl_or_pinning_keeps_disk_copy_from_expiring(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    longer, pinned, forgotten = (chain[:3] for chain in prompts(3))
    for chain in (longer, pinned, forgotten):
        node.mesh.put(SPACE, dict.fromkeys(chain, torch.zeros(SPACE.tensors["kv"].shape)), ttl_s=60)
    node.wait_written(9)
    node.mesh.put(SPACE, dict.fromkeys(longer, torch.zeros(SPACE.tensors["kv"].shape)), ttl_s=600)
    assert node.mesh.pin(pinned) == 3
    agents.run(node.agent.held.confirm())
    agents.advance(61)
    node.wait(lambda stats: stats["disks"][0]["chunks"] == 6)
    node.stop()
    node = Node(agents, folder)
    node.wait(lambda stats: stats["disks"][0]["loaded"] == 6)
    assert read(node.mesh, pinned, [torch.zeros(SPACE.tensors["kv"].shape)] * 3) == 3
    chunks = node.mesh.inspect(pinned)["chunks"]
    assert [(chunk["tier"], chunk["pinned"], chunk["maker"]) for chunk in chunks] == [("ram", True, None)] * 3
    assert chunks[0]["age_s"] > 60, "it was made before the restart"


def test_a_deleted_chunk_is_deleted_on_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    [chain] = prompts(1)
    tensors = put(node.mesh, SPACE, chain)
    node.wait_written(PROMPT)
    assert node.mesh.delete(chain[5:]) == 5
    assert read(node.mesh, chain, tensors) == 5
    node.stop()
    again = Node(agents, folder)
    again.wait(lambda stats: stats["disks"][0]["loaded"] == 5)


def test_delete_during_disk_write_leaves_no_disk_copy(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(agents, folder)
    [chain] = prompts(1)
    begun, goes_on = hold(monkeypatch, "write")
    put(node.mesh, SPACE, chain[:1])
    assert begun.wait(10)
    with ThreadPoolExecutor(1) as pool:
        deleted = pool.submit(node.mesh.delete_checked, chain[:1])
        agents.wait_for(lambda: node.agent.store.get(chain[0]) is None)
        goes_on.set()
        assert deleted.result() == (1, [])
    agents.wait_for(lambda: not node.agent.store.stats().leases)
    assert node.stats()["disks"][0]["chunks"] == 0
    assert read(node.mesh, chain, []) == 0


def test_a_pinned_chunk_stays_on_disk_until_it_is_unpinned(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disks=(f"{folder}:{PROMPT * SPACE.chunk_bytes}",))
    pinned, other = prompts(2)
    put(node.mesh, SPACE, pinned[:4])
    node.wait_written(4)
    assert node.mesh.pin(pinned[:4]) == 4
    node.stop()
    again = Node(agents, folder, disks=(f"{folder}:{PROMPT * SPACE.chunk_bytes}",))
    again.wait(lambda stats: stats["disks"][0]["loaded"] == 4)
    put(again.mesh, SPACE, other)
    again.wait(lambda stats: stats["disks"][0]["written"] >= 6)
    assert again.mesh.unpin(pinned[:4]) == 4


@pytest.mark.virtual_time
def test_chunk_read_back_from_disk_keeps_its_ttl(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    expiring, *others = prompts(3)
    node.mesh.put(SPACE, dict.fromkeys(expiring, torch.zeros(SPACE.tensors["kv"].shape)), ttl_s=60)
    node.wait_written(PROMPT)
    for chain in others:
        put(node.mesh, SPACE, chain)
        node.wait(lambda stats: not stats["unwritten_chunks"])
    assert read(node.mesh, expiring, [torch.zeros(SPACE.tensors["kv"].shape)] * PROMPT) == PROMPT
    agents.run(node.agent.held.confirm())
    agents.advance(62)
    assert read(node.mesh, expiring, [torch.zeros(SPACE.tensors["kv"].shape)] * PROMPT) == 0


def test_unreadable_chunk_is_removed_from_disk(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)

    def fail(*_: object) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(Volume, "read", fail)
        assert read(node.mesh, chains[0], tensors) < PROMPT
    assert node.stats()["disks"][0]["chunks"] < 3 * PROMPT


def test_subset_of_kv_heads_can_be_read_from_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    part = SPACE.part(heads=(1, 2))
    with node.mesh.get(SPACE, chains[0], part=part, deadline_s=5) as hit:
        assert hit.count == PROMPT
        assert torch.equal(hit[3], tensors[3][:, :, 1:2])


def test_peers_can_fetch_chunks_from_disk_after_holder_restarts(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    chains = prompts(4)
    tensors = node.fill(chains)
    node.stop()
    node = Node(agents, folder)
    node.wait(lambda stats: stats["disks"][0]["loaded"] == 4 * PROMPT)
    peer = agents.start("peer", memory=64 * SPACE.chunk_bytes, join=("a",))
    agents.wait(peer, lambda: bool(peer.node.discovery.map.runs(chains[0])))
    assert node.mesh.lookup(SPACE, chains[0]).local == PROMPT
    assert [run.tier for run in peer.node.discovery.map.runs(chains[0])] == ["disk"]
    assert [known.description for known in peer.node.discovery.map.summary().namespaces], "its fields were kept, too"
    mesh = agents.mesh("peer")
    for chain in chains:
        with mesh.get(SPACE, chain, deadline_s=5) as hit:
            assert (hit.count, hit.fetched) == (PROMPT, PROMPT)
            assert all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True))


def test_deleting_chunks_from_disk_updates_peer_index(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    peer = agents.start("peer", join=("a",))
    [chain] = prompts(1)
    put(node.mesh, SPACE, chain)
    node.wait_written(PROMPT)
    agents.wait(peer, lambda: [run.run_chunks for run in peer.node.discovery.map.runs(chain)] == [PROMPT])
    assert node.mesh.delete(chain[4:]) == 6
    agents.wait(peer, lambda: [run.run_chunks for run in peer.node.discovery.map.runs(chain)] == [4])


@pytest.mark.long
def test_overfilled_disk_evicts_and_serves_newest_prompt(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disks=(f"{folder}:{25 * SPACE.chunk_bytes}",))
    chains = prompts(6)
    for chain in chains:
        tensors = put(node.mesh, SPACE, chain)
        node.wait(lambda stats: not stats["unwritten_chunks"])
    found = [read(node.mesh, chain, tensors) for chain in chains]
    assert found[-1] == PROMPT
    assert sum(found) <= 25 + MEMORY // SPACE.chunk_bytes
    assert node.stats()["disks"][0]["evicted"] >= 35


def test_disk_can_be_resized_between_restarts(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disks=(f"{folder}:1MiB",))
    [chain] = prompts(1)
    put(node.mesh, SPACE, chain)
    node.wait_written(PROMPT)
    node.stop()
    smaller = Node(agents, folder, disks=(f"{folder}:{5 * SPACE.chunk_bytes}",))
    smaller.wait(lambda stats: stats["disks"][0]["loaded"] == 5)
    assert (folder / "kvmesh/data").stat().st_size == 5 * SPACE.chunk_bytes
    smaller.stop()
    larger = Node(agents, folder, disks=(f"{folder}:1MiB",))
    larger.wait(lambda stats: stats["disks"][0]["loaded"] == 5)
