"""``--disk ROOT/{slot}:SIZE``: which slot an agent takes, and what purges make of slots."""

import errno
import fcntl
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from unittest import mock

import pytest

from kvmesh.agent.disk import holder, opening, slots
from kvmesh.agent.disk import volume as volume_module
from kvmesh.agent.disk.holder import DiskUser
from kvmesh.agent.disk.slots import Members, SlotSearch
from kvmesh.agent.disk.volume import DiskInUseError, Volume
from kvmesh.agent.purge.custodies import DiskCustodies
from kvmesh.base.errors import SettingsError
from kvmesh.cli.doctor.disks import check_file_system, check_folder
from kvmesh.config.settings import AgentSettings
from kvmesh.node.problems.resources import disk_problem
from kvmesh.node.problems.state import ReportedDisk
from tests.mesh.agent.disk.support import PROMPT, Node, folder, prompts, read
from tests.support.chunks import SPACE, put

__all__ = ["folder"]


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(slots, "QUIET_S", 0.0)
    monkeypatch.setattr(holder, "CONFIRMED_FOR_S", 0.1)


def search(folder, name):
    return SlotSearch(folder, 1 << 20, DiskUser(name, 1, 1, writes_holder=True))


@pytest.fixture
def take(folder):
    """Opens a slot for the agent of a name. `dead`: the agents whose locks it waits for."""
    with ExitStack() as stack:

        def take(name, dead=()):
            volume = search(folder, name).open(Members(is_patient=bool(dead)))
            return stack.enter_context(closing(volume))

        yield take


def start(agents, folder, name, *join):
    node = Node(agents, folder, name, disks=(f"{folder}/{{slot}}:1MiB",), join=join)
    node.wait_loaded()
    agents.wait_alive(node.agent, *join)
    agents.wait_for(lambda: not node.agent.disk.opening)
    return node


def problems_of(result):
    return {node["name"]: node["problem"] for node in result["nodes"] if node["problem"]}


def test_agents_that_start_at_once_get_one_slot_each(take, folder):
    with ThreadPoolExecutor(8) as threads:
        volumes = list(threads.map(take, map(str, range(8))))

    assert sorted(volume.path.name for volume in volumes) == sorted(os.listdir(folder)) == list("01234567")


def test_agent_takes_its_own_slot_or_else_the_one_used_last(take):
    for number, volume in enumerate([take(name) for name in "abc"]):
        os.utime(volume.path / "kvmesh/records", (0, [100, 300, 200][number]))
        volume.close()

    assert [take(name).path.name for name in ("a", "new", "b", "newer")] == ["0", "1", "2", "3"]


def test_agent_waits_for_its_own_slot_and_for_that_of_a_dead_host(take, folder):
    take("a")
    with pytest.raises(DiskInUseError):
        take("a")
    with pytest.raises(DiskInUseError, match="'a' seems dead"):
        take("b", dead=["a"])

    assert os.listdir(folder) == ["0"]


def test_unusable_slot_is_passed_over_but_not_replaced(take, folder, caplog):
    for volume in [take("a"), take("b")]:
        volume.close()
    (folder / "1/kvmesh/head").write_text("something else")
    os.utime(folder / "0/kvmesh/records", (0, 0))
    (folder / "lost+found").mkdir()

    assert take("c").path.name == "0"
    with pytest.raises(SettingsError, match=f"--disk {folder}/1: "):
        take("d")
    assert f"--disk {folder}/1: " in caplog.text


def test_missing_share_is_not_created(take, folder):
    folder.rmdir()
    with pytest.raises(SettingsError, match=r"\{slot\}: no such directory"):
        take("a")


def test_new_agent_takes_over_the_cache_and_confirms_purges_in_place_of_the_old(agents, folder):
    chains = prompts(3)
    old = start(agents, folder, "old")
    tensors = old.fill(chains)
    old.stop()

    new = start(agents, folder, "new")

    assert [read(new.mesh, chain, tensors) for chain in chains] == [PROMPT] * 3
    assert (new.stats()["disks"][0]["path"], os.listdir(folder)) == (f"{folder}/0", ["0"])
    assert new.mesh.purge(all=True)["complete"]


def test_purge_names_an_idle_slot_until_its_agent_is_declared_gone(agents, folder):
    a = start(agents, folder, "a")
    b = start(agents, folder, "b", "a")
    b.fill(prompts(1))
    agents.wait_for(lambda: len(a.agent.node.purges.log.custodies) == 2)
    a.stop()
    b.stop()
    for state in agents.directory.glob("?.p*"):  # all that the fleet knows
        state.unlink()

    a = start(agents, folder, "a")
    for dry_run in (True, False):
        [problem] = problems_of(a.mesh.purge(all=True, dry_run=dry_run)).values()
        assert problem.endswith(f"remove {folder}/1, and pass --gone b")

    shutil.rmtree(folder / "1")
    assert a.mesh.purge(all=True, gone=["b"])["complete"]


@pytest.mark.slow  # waits for a sweep
def test_purge_succeeds_beside_an_agent_that_has_lost_its_slot(agents, folder):
    [chain] = prompts(1)
    a = start(agents, folder, "a")
    a.fill([chain])
    fcntl.flock(a.agent.disk.disks[0]._volume._head, fcntl.LOCK_UN)

    with mock.patch.object(DiskCustodies, "members", return_value=Members()):  # as during a partition
        b = start(agents, folder, "b", "a")
    a.wait(lambda stats: "restart this agent" in stats["disks"][0]["reason"])
    b.mesh.keep(chain, None, label="x")
    result = a.mesh.purge(label="x")

    assert (result["complete"], result["confirmed"], result["chunks"]) == (True, ["a", "b"], 2 * PROMPT)
    assert not any((folder / "0/kvmesh/data").read_bytes())


def test_folder_that_is_really_named_slot_keeps_its_data(agents, folder):
    [chain] = prompts(1)
    (folder / "plain").mkdir()
    node = Node(agents, folder / "plain")
    tensors = node.fill([chain])
    node.stop()
    (folder / "plain").rename(folder / "{slot}")

    node = Node(agents, folder / "{slot}", has_ephemeral_disks=True)
    node.wait_loaded()

    assert (read(node.mesh, chain, tensors), os.listdir(folder)) == (PROMPT, ["{slot}"])


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"disks": ("/nowhere/{slot}:1GiB", "/other:1GiB")}, "only disk"),
        ({"disks": ("/nowhere/{slot}:1GiB",), "has_ephemeral_disks": True}, "drop --ephemeral-disks"),
        ({"disks": ("/nowhere/{slot}/cache:1GiB",)}, "whole last part"),
        ({"disks": ("/nowhere/cache-{slot}:1GiB",)}, "whole last part"),
    ],
)
def test_settings_that_cannot_work_with_slots_are_refused(settings, said):
    with pytest.raises(SettingsError, match=said):
        AgentSettings(**settings)


def test_doctor_checks_the_shared_folder_and_its_room_for_another_slot(take, folder):
    slots = folder / "{slot}"
    assert [check_folder(slots, size).status for size in (SPACE.chunk_bytes, 1 << 60)] == ["ok", "problem"]
    assert check_folder(folder / "missing/{slot}", 1 << 20).what == f"{folder}/missing is not a directory"

    take("a")
    finding = check_folder(slots, 1 << 60)
    assert (finding.status, "has 1 slot," in finding.what) == ("warning", True)


@pytest.mark.parametrize(
    ("mount", "for_a_folder", "for_a_slot"),
    [
        ("fuse.rclone rw", "warning", "warning"),
        ("fuse rw", "warning", "warning"),
        ("nfs4 rw,vers=4.2,local_lock=none", None, None),
        ("nfs4 rw,vers=4.1,local_lock=none", "note", "note"),
        ("nfs rw,vers=3,nolock,local_lock=all", "note", "problem"),
        ("lustre rw,localflock", None, None),
        ("lustre rw,flock", None, None),
        ("gpfs rw", None, None),
    ],
)
def test_doctor_knows_mounts_that_lose_writes_or_never_free_a_lock(tmp_path, mount, for_a_folder, for_a_slot):
    (mounts := tmp_path / "mounts").write_text(f"a / ext4 rw\nb /shared {mount} 0 0")
    found = [check_file_system("/shared/0", mounts, is_slot=is_slot) for is_slot in (False, True)]
    assert [finding and finding.status for finding in found] == [for_a_folder, for_a_slot]


def test_slot_gets_no_advice_on_drive_wear():
    disks = [ReportedDisk("/a/0", "used", writes_a_day=30, is_slot=is_slot) for is_slot in (False, True)]
    assert [disk_problem("n", disk) is None for disk in disks] == [False, True]


def lock_within_a_host(monkeypatch):
    monkeypatch.setattr(volume_module.fcntl, "flock", lambda *_: None)


def test_slot_that_its_agent_keeps_touching_is_not_taken_without_a_lock_or_gossip(take, folder, monkeypatch):
    lock_within_a_host(monkeypatch)
    first = take("a")
    os.utime(first.path / "kvmesh/holder", (0, 0))

    looking = search(folder, "b")
    first.check()

    with closing(looking.open(Members())) as second:
        assert (second.path.name, first.check(), first.claim.taken_by) == ("1", True, None)


@pytest.mark.parametrize("state", ["alive", "suspect"])
def test_slot_of_a_member_whose_mount_hangs_is_waited_for_and_never_taken(take, folder, monkeypatch, state):
    lock_within_a_host(monkeypatch)
    take("a")
    members = Members(**{state: ["a"]})

    with pytest.raises(DiskInUseError, match="still counts as a member"):
        search(folder, "b").open(members)
    with closing(search(folder, "b").open(members._replace(is_patient=False))) as second:
        assert second.path.name == "1"


def test_loser_of_a_race_for_a_slot_takes_another_by_itself(agents, folder, monkeypatch):
    lock_within_a_host(monkeypatch)
    monkeypatch.setattr(opening, "DISK_WAIT_S", 0.01)
    rivals = []

    def open_and_lose(self, members, real=SlotSearch.open):
        volume = real(self, members._replace(alive=["rival"], is_patient=False))
        if not rivals:
            rivals.append(Volume(volume.path, 1 << 20, DiskUser("rival", 1, 1, writes_holder=True), is_slot=True))
        return volume

    monkeypatch.setattr(SlotSearch, "open", open_and_lose)
    node = start(agents, folder, "a")

    with closing(rivals[0]) as rival:
        assert (node.stats()["disks"][0]["path"], rival.check(), rival.claim.taken_by) == (f"{folder}/1", True, None)


def test_each_agent_gets_a_slot_where_a_held_lock_is_reported_as_on_smb(take, monkeypatch):
    def flock(file, operation, real=fcntl.flock):
        try:
            real(file, operation)
        except BlockingIOError:
            raise OSError(errno.EACCES, os.strerror(errno.EACCES)) from None

    monkeypatch.setattr(volume_module.fcntl, "flock", flock)
    assert [take(name).path.name for name in "abc"] == ["0", "1", "2"]


def test_agent_serves_from_memory_while_its_share_stalls(agents, folder, monkeypatch):
    resume = threading.Event()

    def stat(path, *arguments, real=os.stat, **named):
        if str(path).startswith(str(folder)):
            assert resume.wait(20)
        return real(path, *arguments, **named)

    def isdir(path, real=os.path.isdir):
        return (not str(path).startswith(str(folder)) or resume.wait(20)) and real(path)

    monkeypatch.setattr(os, "stat", stat)
    monkeypatch.setattr(os.path, "isdir", isdir)
    [chain] = prompts(1)
    try:
        node = Node(agents, folder, disks=(f"{folder}/{{slot}}:1MiB",))
        tensors = put(node.mesh, SPACE, chain)
        assert (read(node.mesh, chain, tensors), node.stats()["disks"][0]["state"]) == (PROMPT, "loading")
    finally:
        resume.set()
    node.wait_written(PROMPT)
