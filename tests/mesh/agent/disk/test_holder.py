"""Two agents on one folder: the later one keeps it, and the other says why."""

import errno
import fcntl
import os
import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvmesh.agent.disk import holder
from kvmesh.agent.disk.holder import CONFIRMED_FOR_S, DiskUser, read_users
from kvmesh.agent.disk.volume import Volume
from kvmesh.base.errors import SettingsError
from tests.mesh.agent.disk.support import PROMPT, Node, folder, prompts, read
from tests.support.chunks import SPACE, put

__all__ = ["folder"]
SIZE = 1 << 20
RELEASED_DISK = Path(__file__).parents[3] / "compat/disk-819b89d2"


def user(name, epoch=1):
    return DiskUser(name, epoch, 1, writes_holder=True)


def lose_lock(volume):
    fcntl.flock(volume._head, fcntl.LOCK_UN)


def files_of(folder):
    return {path.name: path.read_bytes() for path in (folder / "kvmesh").iterdir()}


@pytest.fixture(autouse=True)
def _every_call_reads_the_holder(monkeypatch):
    monkeypatch.setattr(holder, "CONFIRMED_FOR_S", -1)


@pytest.mark.slow  # waits for a sweep
def test_loser_changes_no_file_and_names_the_cause(agents, folder):
    chains = prompts(4)
    first = Node(agents, folder, "first")
    tensors = first.fill(chains[:1])
    lose_lock(first.agent.disk.disks[0]._volume)

    second = Node(agents, folder, "second")
    second.wait_loaded()
    put(second.mesh, SPACE, chains[1])
    second.wait_written(2 * PROMPT)
    second.stop()
    before = files_of(folder)

    put(first.mesh, SPACE, chains[2])
    first.mesh.tell_load(0, serves={"a new name": SPACE})
    first.wait(lambda stats: stats["disks"][0]["state"] == "out of use")
    [disk] = first.stats()["disks"]
    first.stop()

    assert files_of(folder) == before
    assert ("'second' has opened it too" in disk["reason"], disk["corrupt"], disk["errors"]) == (True, 0, 1)
    third = Node(agents, folder, "third")
    third.wait_loaded()
    assert [read(third.mesh, chain, tensors) for chain in chains[:2]] == [PROMPT, PROMPT]


@pytest.mark.slow  # waits for a sweep
def test_idle_loser_finds_out_and_keeps_its_memory(agents, folder, caplog):
    [chain] = prompts(1)
    first = Node(agents, folder)
    tensors = first.fill([chain])
    lose_lock(first.agent.disk.disks[0]._volume)

    Volume(folder, SIZE, user("second")).close()
    agents.wait_for(lambda: "has opened it too" in caplog.text)

    assert read(first.mesh, chain, tensors) == len(chain)
    assert not first.mesh.purge(all=True)["complete"], "nobody answers for an ordinary disk that it has lost"


@pytest.mark.parametrize("call", ["read", "write", "write_record", "save_spaces"])
def test_all_io_fails_once_another_agent_has_opened_the_disk(folder, call):
    arguments = {"write_record": (0, bytes(256)), "save_spaces": ({},)}.get(call, (0, memoryview(bytearray(100))))
    first = Volume(folder, SIZE, user("first"))
    first.load()
    getattr(first, call)(*arguments)

    lose_lock(first)
    Volume(folder, SIZE, user("second")).close()
    with pytest.raises(OSError, match="'second' has opened it"):
        getattr(first, call)(*arguments)
    first.close()


def test_agent_of_a_release_without_holder_counts_as_an_earlier_one(folder):
    shutil.copytree(RELEASED_DISK, folder / "kvmesh")
    for epoch in range(1, 2 * holder.USERS_MAX):
        volume = Volume(folder, SIZE, user("crashes early", epoch))
        volume.check()
        volume.close()

    assert volume.claim.taken_by is None
    assert [each.name for each in read_users(folder / "kvmesh")] == ["a", "crashes early"]


@pytest.mark.parametrize("content", [b"", b"\xff{", b'{"format": "kvmesh holder", "version": 2}'])
def test_unreadable_holder_is_replaced_and_takes_nothing(folder, content):
    volume = Volume(folder, SIZE, user("first"))
    (folder / "kvmesh/holder").write_bytes(content)
    volume.check()
    volume.close()
    Volume(folder, SIZE, user("second")).close()

    assert (volume.claim.taken_by, read_users(folder / "kvmesh")) == (None, [user("first"), user("second")])


def test_disk_opens_without_room_for_holder_and_writes_it_later(folder, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    Volume(folder, SIZE, user("earlier")).close()
    with monkeypatch.context() as patch:
        patch.setattr(holder.Claim, "write", no_space)
        volume = Volume(folder, SIZE, user("later"))
        volume.load()
        assert volume.check()
        volume.write_record(0, bytes(256))

    volume.check()
    volume.close()
    assert read_users(folder / "kvmesh") == [user("earlier"), user("later")]


@pytest.mark.needs_root("to give a folder to another user")
def test_another_users_folder_is_refused_even_if_everyone_may_write_to_it(folder):
    (folder / "kvmesh").mkdir()
    (folder / "kvmesh").chmod(0o777)
    os.chown(folder / "kvmesh", 50000, 50000)

    with pytest.raises(SettingsError, match=r"belongs to user 50000.*chown it"):
        Volume(folder, SIZE)
    assert files_of(folder) == {}


def test_writes_open_no_file_however_slow_an_open_is(folder, monkeypatch):
    clock = SimpleNamespace(now=0.0, opens=0)

    def slow_read(*arguments, real=holder._read_start):
        clock.now += 5
        clock.opens += 1
        return real(*arguments)

    monkeypatch.setattr(holder, "CONFIRMED_FOR_S", CONFIRMED_FOR_S)
    monkeypatch.setattr(holder, "time", SimpleNamespace(monotonic=lambda: clock.now))
    with closing(Volume(folder, SIZE, user("first"))) as volume:
        volume.load()
        monkeypatch.setattr(holder, "_read_start", slow_read)
        clock.now += 100
        for number in range(1000):
            clock.now += 0.001
            volume.write_record(number, bytes(256))

    assert clock.opens == 1


def test_erasure_is_not_confirmed_on_a_disk_that_another_agent_has_just_opened(folder, monkeypatch):
    monkeypatch.setattr(holder, "CONFIRMED_FOR_S", 1000)
    with closing(Volume(folder, SIZE, user("first"))) as first:
        lose_lock(first)
        Volume(folder, SIZE, user("second")).close()
        with pytest.raises(OSError, match="'second' has opened it"):
            first.sync_zeros()
