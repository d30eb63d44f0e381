"""Disks that fail, hang, corrupt data or are unusable: the agent keeps running and never serves a corrupt chunk."""

from __future__ import annotations

import asyncio
import errno
import mmap
import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import kvmesh
from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.disk.health import DISK_HANG_S
from kvmesh.agent.disk.volume import Volume
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.retention import RetentionTable
from kvmesh.base.errors import SettingsError
from kvmesh.transport.checksum import checksum
from kvmesh.transport.interface import Outcome, Want
from tests.mesh.agent.disk.fake_drive import FakeDrive
from tests.mesh.agent.disk.support import PROMPT, Node, folder, hold, prompts, read
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put

__all__ = ["folder"]


@pytest.mark.parametrize("corrupt_head", [0, 1])
@pytest.mark.parametrize("heads", [None, (1, 2)], ids=["whole", "slice"])
@pytest.mark.parametrize("reader", ["local", "peer"])
def test_chunk_corrupted_on_disk_is_never_returned(
    agents: LocalAgents, folder: Path, caplog: pytest.LogCaptureFixture, reader, heads, corrupt_head
) -> None:
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    [disk] = node.agent.disk.disks
    offset = agents.do(lambda: disk.index.get(chains[0][6]).offset)
    with (folder / "kvmesh/data").open("r+b") as data:
        data.seek(offset + 100 + corrupt_head * tensors[0][0, 0, 0].nbytes)
        data.write(b"\x5a\xa5")

    mesh = node.mesh
    if reader == "peer":
        peer = agents.start("peer", join=("a",))
        agents.wait(peer, lambda: peer.node.discovery.map.has("a", chains[0][-1]))
        mesh = agents.mesh("peer")

    first, end = heads or (0, SPACE.kv_heads)
    with mesh.get(SPACE, chains[0], part=heads and SPACE.part(heads=heads), deadline_s=5) as hit:
        assert hit.count == 6
        assert all(torch.equal(hit[index], tensors[index][:, :, first:end]) for index in range(6))
    assert node.stats()["disks"][0]["corrupt"] == 1
    assert "dropped a corrupt chunk" in caplog.text


def test_failing_disk_pauses_writes_and_still_serves_reads(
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


@pytest.mark.parametrize("call", ["read data", "write data", "sync data", "write records", "sync records"])
def test_io_error_in_a_purge_counts_against_the_disk_and_the_next_purge_erases_the_rest(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    drive = FakeDrive(folder)
    monkeypatch.setattr("kvmesh.agent.disk.volume.os", drive)
    node = Node(agents, folder)
    node.fill(prompts(1))

    drive.failing = {call}
    for _ in range(2):
        assert not node.mesh.purge(all=True)["complete"]
    assert node.stats()["disks"][0]["state"] == "read only"
    assert node.stats()["errors"]

    # A purge leaves a retry running in the background. Its error must arrive before the drive recovers.
    [disk] = node.agent.disk.disks
    agents.wait_for(lambda: not disk.is_erasing)

    drive.failing = set()
    assert node.mesh.purge(all=True)["complete"]
    assert not any(drive.synced.data)


@pytest.fixture
def hanging(agents, monkeypatch):
    """A function that makes every `read` or `write` on the disk in a given folder hang until the test ends."""
    monkeypatch.setattr("kvmesh.agent.disk.disk.DISK_END_S", 0.2)
    answers = threading.Event()

    def hang(folder: Path, name: str) -> threading.Event:
        do, begun = getattr(Volume, name), threading.Event()

        def wait(volume: Volume, *arguments: Any) -> Any:
            if volume.path == folder:
                begun.set()
                assert answers.wait(60)
            return do(volume, *arguments)

        monkeypatch.setattr(Volume, name, wait)
        return begun

    yield hang
    answers.set()
    for thread in threading.enumerate():
        if thread.name.startswith("kvmesh-disk"):
            thread.join(10)
    agents.do(lambda: None)  # run the callbacks that waited for the disk threads
    agents.entered.clear()  # drop the last reference to the agent and its disk's files


@pytest.mark.virtual_time
def test_hung_disk_blocks_no_request(
    agents: LocalAgents, folder: Path, tmp_path: Path, hanging: Callable[[Path, str], threading.Event],
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    (other := tmp_path / "other").mkdir()
    node = Node(agents, folder, disks=(f"{folder}:1MiB", f"{other}:1MiB"))
    begun = hanging(folder, "write")
    chains = prompts(3)
    for chain in chains:
        tensors = put(node.mesh, SPACE, chain)
        if chain is chains[0]:
            assert begun.wait(10)
            agents.advance(DISK_HANG_S + 2)
        node.wait(lambda stats: stats["unwritten_chunks"] == 1)  # the chunk whose write hangs
    node.wait(lambda stats: [disk["state"] for disk in stats["disks"]] == ["hangs", "used"])
    assert sum(read(node.mesh, chain, tensors) for chain in chains) >= 3 * PROMPT - 1
    node.stop()
    assert "does not respond; the agent exits without it" in caplog.text


@pytest.mark.virtual_time
def test_hung_disk_is_skipped_until_it_recovers(
    agents: LocalAgents, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(agents, folder)
    chains = prompts(3)
    tensors = node.fill(chains)
    begun, answers = hold(monkeypatch, "read")
    with node.mesh.get(SPACE, chains[0], deadline_s=0.1) as hit:
        assert hit.count == 0
    assert begun.wait(10)
    agents.advance(DISK_HANG_S + 2)
    assert node.stats()["disks"][0]["state"] == "hangs"
    assert node.mesh.lookup(SPACE, chains[0]).local == 0
    answers.set()
    node.wait_loaded()
    assert read(node.mesh, chains[0], tensors) == PROMPT


def test_disk_that_hangs_on_open_does_not_block_agent_startup(agents, folder, hanging, caplog):
    begun = hanging(folder, "_open")
    node = Node(agents, folder)
    assert begun.wait(10)
    put(node.mesh, SPACE, chain_of(SPACE, 2))
    assert node.stats()["disks"][0]["state"] == "loading"
    node.stop()
    assert "does not respond; the agent exits without it" in caplog.text


@pytest.mark.long
def test_injected_bit_flips_on_disk_are_all_detected(folder: Path, rng: Any) -> None:
    """A bit that flips on a disk never reaches a client."""
    size = 5000  # not a multiple of the page size

    async def scene() -> None:
        disk = Disk(folder, 1 << 20, RetentionTable())
        await disk.load()
        page, room = memoryview(mmap.mmap(-1, 8192))[:size], memoryview(mmap.mmap(-1, 8192))[:size]
        page[:] = rng.randbytes(size)
        for number in range(500):
            key = number.to_bytes(32, "little")
            assert await disk.write([(Chunk(key, b"s" * 16, 0, size, checksum(page)), page)])
            at = disk.index.get(key).offset + rng.randrange(size)
            flip(folder / "kvmesh/data", at, rng.randrange(8))
            landed = asyncio.get_running_loop().create_future()
            disk.read([Want(key, room)], landed.set_result)
            assert await landed == [(Outcome.CORRUPT, 0)]
            assert disk.index.get(key) is None
        assert disk.stats()["corrupt"] == 500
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
def test_agent_runs_without_unusable_disk_and_leaves_its_files_untouched(
    agents: LocalAgents, folder: Path, caplog: pytest.LogCaptureFixture, spoil: Callable[[Path], Any], message: str
) -> None:
    spoil(folder)
    before = sorted((path, path.is_file() and path.read_bytes()) for path in folder.parent.rglob("disk/**/*"))
    node = Node(agents, folder)
    node.wait(lambda stats: stats["disks"][0]["state"] == "out of use")
    assert message in caplog.text
    assert "the agent runs without this disk" in caplog.text
    after = sorted((path, path.is_file() and path.read_bytes()) for path in folder.parent.rglob("disk/**/*"))
    assert [entry for entry in after if entry[1]] == [entry for entry in before if entry[1]]
    put(node.mesh, SPACE, chain_of(SPACE, 2))


def head(folder: Path, text: str) -> None:
    (folder / "kvmesh").mkdir()
    (folder / "kvmesh/head").write_text(text)


def test_agent_waits_for_a_disk_locked_by_another_agent(
    agents: LocalAgents, folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens in a restart, while the old agent is still saving its memory to the disk."""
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


def test_disk_size_above_free_space_is_rejected(folder: Path) -> None:
    with pytest.raises(SettingsError, match=r"not enough free space for .* GiB: use a smaller size"):
        Volume(folder, shutil.disk_usage(folder).total + (1 << 30)).load()


def test_disk_size_above_the_file_size_limit_is_named_as_such(folder: Path) -> None:
    with pytest.raises(SettingsError, match=r"file size limit .* is below"):
        Volume(folder, 1 << 60).load()


@pytest.mark.parametrize(
    ("given", "message"),
    [("/mnt", "write PATH:SIZE"), ("/mnt:big", "--disk 'big' is not a size"), ("/mnt:1KiB", "too small")],
)
def test_invalid_disk_setting_is_rejected(given: str, message: str) -> None:
    with pytest.raises(kvmesh.KVMeshError, match=message):
        kvmesh.config.settings.AgentSettings(disks=(given,))


@pytest.mark.parametrize("call", ["load", "write"])
def test_stalled_disk_does_not_hold_up_the_writes_of_another(agents, tmp_path, monkeypatch, call):
    stalled, healthy = (tmp_path / name for name in ("stalled", "healthy"))
    resume = threading.Event()
    real = getattr(Volume, call)

    def stall(volume, *arguments):
        assert volume.path != stalled or resume.wait(30)
        return real(volume, *arguments)

    for path in (stalled, healthy):
        path.mkdir()
    monkeypatch.setattr(Volume, call, stall)
    monkeypatch.setattr("kvmesh.agent.disk.disk.STALL_S", 0.2)
    try:
        node = Node(agents, tmp_path, disks=(f"{stalled}:1MiB", f"{healthy}:1MiB"))
        node.wait(lambda stats: stats["states"]["used"] == (1 if call == "load" else 2))
        for chain in prompts(4):
            put(node.mesh, SPACE, chain[:3])
        node.wait(lambda stats: stats["disks"][1]["chunks"] >= 11)  # one may be in the stalled write
    finally:
        resume.set()
