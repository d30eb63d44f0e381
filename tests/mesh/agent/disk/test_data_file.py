"""Where a file system cannot report holes, the data file grows with its writes, so a purge reads only those."""

import errno
import os
from contextlib import closing

import pytest

from kvmesh.agent.disk import slots
from kvmesh.agent.disk.holder import NO_AGENT
from kvmesh.agent.disk.mounts import Mount
from kvmesh.agent.disk.volume import Volume
from kvmesh.base import syscalls
from kvmesh.base.errors import SettingsError
from tests.mesh.agent.disk.support import PROMPT, Node, folder, prompts, read
from tests.support.chunks import SPACE

__all__ = ["folder"]

SIZE_BYTES = 16 << 20


@pytest.fixture(params=["cannot reserve", "can reserve"])
def share(request, monkeypatch, folder):
    """A file system whose ``SEEK_DATA`` takes a whole file for data, which lseek(2) permits."""

    def lseek(file, offset, whence):
        if whence == os.SEEK_DATA and offset < os.fstat(file).st_size:
            return offset
        return real_lseek(file, offset, whence)

    def refuse(*_):
        raise OSError(errno.EOPNOTSUPP, "not supported")

    real_lseek = os.lseek
    monkeypatch.setattr(os, "lseek", lseek)
    if request.param == "cannot reserve":
        monkeypatch.setattr(syscalls, "reserve_space", refuse)
    return folder


def start(agents, share):
    node = Node(agents, share, disks=(f"{share}:{SIZE_BYTES}",))
    node.wait_loaded()
    return node


@pytest.mark.slow(reason="an agent restarts, and purges twice")
def test_purge_reads_only_what_was_written_also_after_a_restart(agents, share, monkeypatch):
    def counted_read(volume, offset, into):
        ends.append(offset + len(into))
        real_read(volume, offset, into)

    ends = []
    real_read = Volume.read
    monkeypatch.setattr(Volume, "read", counted_read)

    node = start(agents, share)
    chains = prompts(2)
    tensors = node.fill(chains)
    assert node.mesh.purge(tenant="nobody")["complete"]
    node.stop()

    node = start(agents, share)
    assert [read(node.mesh, chain, tensors) for chain in chains] == [PROMPT, PROMPT]
    assert node.mesh.purge(model=SPACE.model)["complete"]
    assert max(ends) == 2 * PROMPT * SPACE.chunk_bytes
    assert not any((share / "kvmesh/data").read_bytes())


@pytest.mark.slow(reason="an agent restarts")
def test_data_file_of_full_size_keeps_its_chunks_and_is_erased_to_its_end(agents, share):
    node = start(agents, share)
    [chain] = prompts(1)
    tensors = node.fill([chain])
    node.stop()
    with (share / "kvmesh/data").open("r+b") as data:
        data.seek(SIZE_BYTES - 6)
        data.write(b"secret")

    node = start(agents, share)
    assert node.mesh.purge(tenant="nobody")["complete"]
    assert b"secret" not in (share / "kvmesh/data").read_bytes()
    assert read(node.mesh, chain, tensors) == PROMPT


def test_write_that_ended_within_a_page_is_erased(share):
    with closing(Volume(share, SIZE_BYTES)) as volume:
        volume.load()
        (share / "kvmesh/data").write_bytes(b"x" * 5000)
        assert volume.erase(0, SIZE_BYTES) == 8192
        assert volume.erase(8192, SIZE_BYTES - 8192) == SIZE_BYTES - 8192
    assert not any((share / "kvmesh/data").read_bytes())


def test_short_data_file_opens_on_a_full_file_system(share, monkeypatch):
    with closing(Volume(share, SIZE_BYTES)) as volume:
        volume.load()

    monkeypatch.setattr(os, "fstatvfs", lambda _: os.statvfs_result((4096, 4096, 100, 0, 0, 0, 0, 0, 0, 255)))
    with closing(Volume(share, SIZE_BYTES)) as volume:
        volume.load()


def test_slots_are_refused_on_nfs_3(folder, monkeypatch):
    monkeypatch.setattr(slots, "mount_of", lambda _: Mount("nfs", ("rw", "vers=3")))
    with pytest.raises(SettingsError, match=r"NFS 3 never frees the lock.*vers=4\.1"):
        slots.SlotSearch(folder, SIZE_BYTES, NO_AGENT)
    assert not os.listdir(folder)
