"""Chunks on disk: more than memory holds, after a restart, too, and never a wrong one."""

from __future__ import annotations

import asyncio
import errno
import json
import mmap
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch

import kvmesh
from kvmesh.client.mesh import Mesh
from kvmesh.disk.asked import AskedKeys
from kvmesh.disk.disk import Disk
from kvmesh.disk.record import HEAD, Record, pack, unpack_all
from kvmesh.disk.volume import Volume
from kvmesh.node.agent import Agent
from kvmesh.store.chunk import Chunk
from kvmesh.store.retention import RetentionTable
from kvmesh.store.store import Store
from kvmesh.transport.checksum import checksum
from kvmesh.transport.errors import SettingsError
from kvmesh.transport.interface import Outcome, Want
from tests.support.agents import MIB, LocalAgents
from tests.support.chunks import SPACE, chain_of, put

MEMORY = 16 * SPACE.chunk_bytes
PROMPT = 10
"""Chunks. Two such prompts do not fit into memory."""


class Node:
    """An agent with a disk, and a client of it."""

    def __init__(self, agents: LocalAgents, folder: Path, name: str = "a", **more: Any) -> None:
        more = {"disk_write": "all", "disks": (f"{folder}:1MiB",)} | more
        self._agents, self._name = agents, name
        self.agent: Agent = agents.start(name, memory=MEMORY, **more)
        self.mesh: Mesh = agents.mesh(name)

    def stats(self) -> dict[str, Any]:
        found: dict[str, Any] = self._agents.do(self.agent.stats)["disk"]
        return found

    def wait(self, seen: Callable[[dict[str, Any]], bool]) -> None:
        end = time.monotonic() + 10
        while not seen(self.stats()):
            assert time.monotonic() < end, self.stats()
            time.sleep(0.005)

    def fill(self, chains: list[list[bytes]]) -> list[torch.Tensor]:
        """Put prompts, and wait for each until it is on disk. All have the same tensors."""
        for written, chain in enumerate(chains, 1):
            tensors = put(self.mesh, SPACE, chain)
            self.wait_written(written * PROMPT)
        return tensors

    def wait_loaded(self) -> None:
        self.wait(lambda stats: all(disk["state"] == "used" for disk in stats["disks"]))

    def wait_written(self, chunks: int) -> None:
        self.wait(lambda stats: not stats["unwritten_chunks"] and stats["disks"][0]["chunks"] == chunks)

    def stop(self) -> None:
        self._agents.stop(self._name)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


def prompts(count: int) -> list[list[bytes]]:
    return [SPACE.chain([number, *range(PROMPT * SPACE.chunk_tokens - 1)]) for number in range(count)]


def read(mesh: Mesh, chain: list[bytes], expected: list[torch.Tensor]) -> int:
    """How many chunks of a prompt there are. All of them are right, and none came from another node."""
    with mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert all(torch.equal(hit[index], expected[index]) for index in range(hit.count))
        assert (hit.fetched, hit.bytes_moved) == (0, 0)
        return hit.count


def hold(monkeypatch: pytest.MonkeyPatch, method: str) -> tuple[threading.Event, threading.Event]:
    """Calls of this method of `Volume` set the first event, and wait for the second."""
    begun, goes_on, call = threading.Event(), threading.Event(), getattr(Volume, method)

    def wait(*arguments: Any) -> None:
        begun.set()
        assert goes_on.wait(10)
        call(*arguments)

    monkeypatch.setattr(Volume, method, wait)
    return begun, goes_on


# --- a node ----------------------------------------------------------------------------------------------------------
def test_what_memory_has_no_room_for_comes_from_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    chains = prompts(5)
    tensors = node.fill(chains)
    assert [read(node.mesh, chain, tensors) for chain in chains] == [PROMPT] * 5
    assert node.stats()["disks"][0]["read"] >= 3 * PROMPT
    assert node.stats()["lost_chunks"] == 0


def test_all_that_was_on_disk_is_there_after_a_crash(agents: LocalAgents, folder: Path, tmp_path: Path) -> None:
    """The files as they are while the agent runs are those that ``kill -9`` leaves."""
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    [disk] = node.agent.disk.disks
    unfinished = shutil.ignore_patterns(".provenance*")  # a temporary file: it may be renamed during the copy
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


def test_an_agent_that_is_stopped_saves_its_memory(agents: LocalAgents, folder: Path) -> None:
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
def test_a_disk_smaller_than_memory_gets_what_was_used_last(agents: LocalAgents, folder: Path, disk_write: str) -> None:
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


def test_after_a_restart_what_was_used_last_is_evicted_last(agents: LocalAgents, folder: Path) -> None:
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


def test_an_agent_that_is_stopped_while_it_writes_frees_its_memory(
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
    node.stop()  # that its arena is unmapped is seen after each test (tests/support/leaks.py)
    Node(agents, folder, "b").wait(lambda stats: stats["disks"][0]["loaded"] == PROMPT)


def test_what_one_disk_refuses_does_not_keep_the_rest_from_being_saved(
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


def test_a_damaged_list_of_namespaces_costs_nothing_else(agents: LocalAgents, folder: Path) -> None:
    (folder / "kvmesh").mkdir()
    (folder / "kvmesh/spaces").write_text(json.dumps({"00" * 16: {"model": "x"}, "odd": {"tenant": ""}, "11": 5}))
    node = Node(agents, folder)
    put(node.mesh, SPACE, prompts(1)[0])
    node.wait_written(PROMPT)


def test_what_two_requests_have_asked_for_is_written(agents: LocalAgents, folder: Path) -> None:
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


def test_what_is_kept_for_a_time_is_written(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disk_write="asked")
    kept, other = prompts(2)
    put(node.mesh, SPACE, other[:5])
    put(node.mesh, SPACE, kept[:5])
    assert node.mesh.pin(kept[:5], keep_s=60) == 5
    node.wait_written(5)


def test_what_is_kept_stays_on_disk_and_over_a_restart(agents: LocalAgents, folder: Path) -> None:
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


def test_what_is_got_from_memory_stays_on_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disks=(f"{folder}:{2 * PROMPT * SPACE.chunk_bytes}",))
    hot, *others = [chain[:3] for chain in prompts(12)]
    tensors = put(node.mesh, SPACE, hot)
    for chain in others:
        node.wait(lambda stats: not stats["unwritten_chunks"])
        assert read(node.mesh, hot, tensors) == 3
        put(node.mesh, SPACE, chain)
    node.wait(lambda stats: not stats["unwritten_chunks"])
    assert agents.do(lambda: [node.agent.disk.get(key) is not None for key in hot]) == [True] * 3


def test_a_chunk_that_is_unpinned_while_it_is_written_is_unpinned_there(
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


def test_a_longer_life_counts_on_disk_too(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    longer, pinned, forgotten = (chain[:3] for chain in prompts(3))
    for chain in (longer, pinned, forgotten):  # over 2 s, also when an age is rounded to a tenth
        node.mesh.put(SPACE, dict.fromkeys(chain, torch.zeros(SPACE.tensors["kv"].shape)), ttl_s=2.2)
    node.wait_written(9)
    node.mesh.put(SPACE, dict.fromkeys(longer, torch.zeros(SPACE.tensors["kv"].shape)), ttl_s=600)
    assert node.mesh.pin(pinned) == 3
    node.wait(lambda stats: stats["disks"][0]["chunks"] == 6)
    node.stop()
    node = Node(agents, folder)
    node.wait(lambda stats: stats["disks"][0]["loaded"] == 6)
    assert read(node.mesh, pinned, [torch.zeros(SPACE.tensors["kv"].shape)] * 3) == 3
    chunks = node.mesh.inspect(pinned)["chunks"]
    assert [(chunk["tier"], chunk["pinned"], chunk["maker"]) for chunk in chunks] == [("ram", True, None)] * 3
    assert chunks[0]["age_s"] > 2, "it was made before the restart"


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


def test_a_chunk_that_is_deleted_while_it_is_written_is_deleted(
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


def test_a_chunk_that_expires_does_so_after_it_came_back_from_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    expiring, *others = prompts(3)
    node.mesh.put(SPACE, dict.fromkeys(expiring, torch.zeros(SPACE.tensors["kv"].shape)), ttl_s=3)
    node.wait_written(PROMPT)
    for chain in others:
        put(node.mesh, SPACE, chain)
        node.wait(lambda stats: not stats["unwritten_chunks"])
    assert read(node.mesh, expiring, [torch.zeros(SPACE.tensors["kv"].shape)] * PROMPT) == PROMPT
    node.wait(lambda _: read(node.mesh, expiring, [torch.zeros(SPACE.tensors["kv"].shape)] * PROMPT) == 0)


def test_a_chunk_that_cannot_be_read_is_taken_out(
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


def test_a_part_of_a_chunk_is_read_from_disk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    part = SPACE.part(heads=(1, 2))
    with node.mesh.get(SPACE, chains[0], part=part, deadline_s=5) as hit:
        assert hit.count == PROMPT
        assert torch.equal(hit[3], tensors[3][:, :, 1:2])


def test_peers_read_from_a_disk_also_after_a_restart(agents: LocalAgents, folder: Path) -> None:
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


def test_a_peer_is_told_when_a_disk_has_lost_a_chunk(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder)
    peer = agents.start("peer", join=("a",))
    [chain] = prompts(1)
    put(node.mesh, SPACE, chain)
    node.wait_written(PROMPT)
    agents.wait(peer, lambda: [run.run_chunks for run in peer.node.discovery.map.runs(chain)] == [PROMPT])
    assert node.mesh.delete(chain[4:]) == 6
    agents.wait(peer, lambda: [run.run_chunks for run in peer.node.discovery.map.runs(chain)] == [4])


# --- what goes wrong -------------------------------------------------------------------------------------------------
def test_a_changed_chunk_is_never_given_out(
    agents: LocalAgents, folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    [disk] = node.agent.disk.disks
    offset = agents.do(lambda: disk.index.get(chains[0][6]).offset)
    with (folder / "kvmesh/data").open("r+b") as data:
        data.seek(offset + 100)
        data.write(b"\x5a\xa5")
    assert read(node.mesh, chains[0], tensors) == 6
    assert node.stats()["disks"][0]["corrupt"] == 1
    assert "dropped a corrupt chunk" in caplog.text


def test_a_disk_that_fails_takes_nothing_for_a_while_and_is_still_read(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node = Node(agents, folder)
    first, second, third = prompts(3)
    tensors = put(node.mesh, SPACE, first)
    node.wait_written(PROMPT)

    def fail(*_: object) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(Volume, "write", fail)
    for chain in (second, third):
        put(node.mesh, SPACE, chain)
    node.wait(lambda stats: stats["disks"][0]["state"] == "read only")
    assert caplog.text.count("Input/output error; writes are paused for 60 s") == 1
    assert read(node.mesh, third, tensors) == PROMPT
    assert read(node.mesh, first, tensors) == PROMPT


@pytest.fixture
def hanging(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Path, str], None]]:
    """Call it with a folder and `read` or `write`, and no such call on this disk returns before the test ends."""
    monkeypatch.setattr("kvmesh.disk.disk.DISK_HANG_S", 0.2)
    monkeypatch.setattr("kvmesh.disk.disk.DISK_END_S", 0.2)
    answers = threading.Event()

    def hang(folder: Path, name: str) -> None:
        do = getattr(Volume, name)

        def wait(volume: Volume, *arguments: Any) -> Any:
            if volume.path == folder:
                assert answers.wait(60)
            return do(volume, *arguments)

        monkeypatch.setattr(Volume, name, wait)

    yield hang
    answers.set()
    for thread in threading.enumerate():
        if thread.name.startswith("kvmesh-disk"):
            thread.join(10)
    agents.do(lambda: None)  # what waited for these threads goes on
    agents.entered.clear()  # nobody else has the agent any more, and with it the files of the disk


def test_a_disk_that_never_answers_holds_up_nobody(
    agents: LocalAgents, folder: Path, tmp_path: Path, hanging: Callable[[Path, str], None],
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    (other := tmp_path / "other").mkdir()
    node = Node(agents, folder, disks=(f"{folder}:1MiB", f"{other}:1MiB"))
    hanging(folder, "write")
    chains = prompts(3)
    for chain in chains:
        tensors = put(node.mesh, SPACE, chain)
        node.wait(lambda stats: stats["unwritten_chunks"] == 1)  # the one whose write hangs
    node.wait(lambda stats: [disk["state"] for disk in stats["disks"]] == ["hangs", "used"])
    assert sum(read(node.mesh, chain, tensors) for chain in chains) >= 3 * PROMPT - 1
    node.stop()
    assert "does not respond; the agent exits without it" in caplog.text


def test_what_a_hanging_disk_has_is_not_asked_for_until_it_answers(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvmesh.disk.disk.DISK_HANG_S", 0.2)
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    answers, read_volume = threading.Event(), Volume.read

    def wait(*arguments: Any) -> None:
        assert answers.wait(60)
        read_volume(*arguments)

    monkeypatch.setattr(Volume, "read", wait)
    with node.mesh.get(SPACE, chains[0], deadline_s=0.1) as hit:
        assert hit.count == 0
    node.wait(lambda stats: stats["disks"][0]["state"] == "hangs")
    assert node.mesh.lookup(SPACE, chains[0]).local == 0
    answers.set()
    node.wait_loaded()
    assert read(node.mesh, chains[0], tensors) == PROMPT


def test_an_agent_starts_without_a_disk_that_does_not_answer(
    agents: LocalAgents, folder: Path, hanging: Callable[[Path, str], None], caplog: pytest.LogCaptureFixture
) -> None:
    hanging(folder, "_open")
    node = Node(agents, folder)
    put(node.mesh, SPACE, chain_of(SPACE, 2))
    assert node.stats()["disks"][0]["state"] == "loading"
    node.stop()
    assert "does not respond; the agent exits without it" in caplog.text


def test_the_end_of_a_prompt_is_evicted_first_although_it_was_written_last(folder: Path) -> None:
    page = memoryview(mmap.mmap(-1, 4096))
    first, second = ([f"{name}{number}" for number in range(10)] for name in "ab")

    async def scene() -> None:
        disk = Disk(folder, 15 * 4096, RetentionTable())
        await disk.load()
        for chain in (first, second):
            for parent, name in zip(["", *chain], chain, strict=False):
                chunk = Chunk(
                    name.ljust(32).encode(), b"s" * 16, 0, 4096, checksum(page), parent=parent.ljust(32).encode()
                )
                assert await disk.write(chunk, page)
            disk.sweep()
        held = {chunk.key.decode().strip() for chunk in disk.index.hottest()}
        await disk.close()
        assert held == {*first[:5], *second}

    asyncio.run(scene())


def test_no_flipped_bit_gets_through(folder: Path, rng: Any) -> None:
    """Row 7 of the fault table, on a disk."""
    size = 5000  # its end does not fill a page

    async def scene() -> None:
        disk = Disk(folder, 1 << 20, RetentionTable())
        await disk.load()
        page, room = memoryview(mmap.mmap(-1, 8192))[:size], memoryview(mmap.mmap(-1, 8192))[:size]
        page[:] = rng.randbytes(size)
        for number in range(500):
            key = number.to_bytes(32, "little")
            assert await disk.write(Chunk(key, b"s" * 16, 0, size, checksum(page)), page)
            at = disk.index.get(key).offset + rng.randrange(size)
            flip(folder / "kvmesh/data", at, rng.randrange(8))
            landed = asyncio.get_running_loop().create_future()
            disk.read(Want(key, room), lambda outcome, _, landed=landed: landed.set_result(outcome))
            assert await landed is Outcome.CORRUPT
            assert disk.index.get(key) is None
        assert disk.counts["corrupt"] == 500
        await disk.close()

    asyncio.run(scene())


def flip(file: Path, at: int, bit: int) -> None:
    with file.open("r+b", buffering=0) as data:
        byte = os.pread(data.fileno(), 1, at)[0]
        os.pwrite(data.fileno(), bytes([byte ^ 1 << bit]), at)


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda folder: folder.rmdir(), "no such directory"),
        (lambda folder: (folder / "kvmesh").write_text("mine"), "is a symlink or a file"),
        (lambda folder: (folder / "kvmesh").symlink_to(folder.parent), "is a symlink or a file"),
        (lambda folder: head(folder, '{"format": "kvmesh disk", "version": 2}'), "a newer kvmesh wrote it"),
        (lambda folder: head(folder, "my notes"), "were not written by kvmesh"),
        (lambda folder: (folder / "kvmesh/data").mkdir(parents=True), "cannot be used: Is a directory"),
    ],
    ids=["no folder", "a file", "a link", "newer", "not ours", "a folder as a file"],
)
def test_an_agent_goes_on_without_a_disk_that_it_cannot_use(
    agents: LocalAgents, folder: Path, caplog: pytest.LogCaptureFixture, spoil: Callable[[Path], Any], message: str
) -> None:
    spoil(folder)
    before = sorted((path, path.is_file() and path.read_bytes()) for path in folder.parent.rglob("disk/**/*"))
    node = Node(agents, folder)
    node.wait(lambda stats: stats["disks"][0]["state"] == "out of use")
    assert message in caplog.text
    assert "the agent runs without this disk" in caplog.text
    after = sorted((path, path.is_file() and path.read_bytes()) for path in folder.parent.rglob("disk/**/*"))
    assert [one for one in after if one[1]] == [one for one in before if one[1]]
    put(node.mesh, SPACE, chain_of(SPACE, 2))


def head(folder: Path, text: str) -> None:
    (folder / "kvmesh").mkdir()
    (folder / "kvmesh/head").write_text(text)


def test_an_agent_waits_for_the_disk_of_another_one(
    agents: LocalAgents, folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """As after a restart: the first one is still saving its memory."""
    first = Node(agents, folder)
    tensors = put(first.mesh, SPACE, prompts(1)[0])
    first.wait_written(PROMPT)
    second = Node(agents, folder, "b")
    second.wait(lambda stats: stats["disks"][0]["state"] == "waits")
    assert caplog.text.count("another agent uses it") == 1
    assert second.mesh.delete(prompts(1)[0][5:]) == 0, "it does not have them yet"
    first.stop()
    second.wait_loaded()
    assert read(second.mesh, prompts(1)[0], tensors) == 5


def test_a_disk_that_is_too_small_is_said(folder: Path) -> None:
    with pytest.raises(SettingsError, match=r"not enough free space for .* GiB: use a smaller size"):
        Volume(folder, 1 << 60).load()


# --- the parts -------------------------------------------------------------------------------------------------------
def test_a_torn_record_counts_as_free() -> None:
    record = Record(b"k" * 32, b"p" * 32, b"s" * 16, 8192, 4096, 7, 1.5, 0.0, 1)
    packed = pack(record)
    assert len(packed) == 256
    assert list(unpack_all(bytes(256) + packed + packed[:100] + bytes(156))) == [(1, record)]


def test_the_first_format_is_what_it_was() -> None:
    """Later releases must open it."""
    assert json.loads(HEAD) == {"format": "kvmesh disk", "version": 1}
    packed = pack(Record(b"k" * 32, b"p" * 32, b"s" * 16, 8192, 4096, 7, 1.5, 0.0, 1))
    assert packed[:80] == b"k" * 32 + b"p" * 32 + b"s" * 16
    assert (
        packed[80:124].hex()
        == "0020000000000000001000000000000007000000000000" + "00000000000000f83f" + "00" * 8 + "01000000"
    )


def test_a_disk_of_the_first_format_opens(agents: LocalAgents, folder: Path) -> None:
    """``tests/compat/disk-1`` is what the first release with disks has written, and is never written again."""
    shutil.copytree(Path(__file__).parents[2] / "compat/disk-1", folder / "kvmesh")
    node = Node(agents, folder, disks=(f"{folder}:24KiB",))
    node.wait(lambda stats: stats["disks"][0]["loaded"] == 2)
    chain = SPACE.chain(range(32))
    with node.mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert [view.unique().tolist() for view in hit] == [[1.0], [2.0]]
    assert agents.do(lambda: [chunk.pinned for chunk in node.agent.disk.disks[0].index.hottest()]) == [True, True]


def test_keys_are_counted_to_two(rng: Any) -> None:
    asked = AskedKeys()
    keys = [rng.randbytes(32) for _ in range(1000)]
    assert len(asked.add(keys)) < 10
    assert not any(map(asked.is_wanted, keys[:10]))
    assert len(asked.add(keys)) > 990
    assert all(map(asked.is_wanted, keys[:10]))


def test_a_copy_is_no_use_of_a_chunk() -> None:
    evicted: list[bytes] = []
    store = Store(4 * 4096, on_admit=lambda _: None, on_evict=lambda chunk: evicted.append(chunk.key))
    store.add_owner("w")

    def write(key: bytes) -> None:
        store.reserve("w", key, b"", 4096)
        store.commit("w", key, 0)

    for key in (b"a", b"b", b"c", b"d"):
        write(key)
    copied = store.begin_copy(b"a")
    assert copied is not None
    write(b"e")
    assert evicted == [b"b"], "what is being copied is not evicted"
    store.end_copy(copied)
    write(b"f")
    assert evicted == [b"b", b"a"], "and it is as cold as before"


def test_nothing_is_lost_when_more_is_put_than_the_disk_holds(agents: LocalAgents, folder: Path) -> None:
    node = Node(agents, folder, disks=(f"{folder}:{25 * SPACE.chunk_bytes}",))
    chains = prompts(6)
    for chain in chains:
        tensors = put(node.mesh, SPACE, chain)
        node.wait(lambda stats: not stats["unwritten_chunks"])
    found = [read(node.mesh, chain, tensors) for chain in chains]
    assert found[-1] == PROMPT
    assert sum(found) <= 25 + MEMORY // SPACE.chunk_bytes
    assert node.stats()["disks"][0]["evicted"] >= 35


def test_a_disk_may_be_given_another_size(agents: LocalAgents, folder: Path) -> None:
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


@pytest.mark.parametrize(
    ("given", "message"),
    [("/mnt", "write PATH:SIZE"), ("/mnt:big", "--disk 'big' is not a size"), ("/mnt:1KiB", "too small")],
)
def test_a_wrong_disk_is_refused_at_once(given: str, message: str) -> None:
    with pytest.raises(kvmesh.KVMeshError, match=message):
        kvmesh.settings.AgentSettings(disks=(given,))


assert 25 * SPACE.chunk_bytes < MIB
