"""Release 0.4.0, which does not order its writes, opens a disk of today's agent and removes its marker."""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvmesh.disk.disk import Disk
from kvmesh.disk.record import is_marker, unpack_all
from kvmesh.store.retention import RetentionTable
from tests.compat import old

DISK_BYTES = 1 << 20
LOAD = f"""
import asyncio, pathlib
from kvmesh.disk.disk import Disk, RetentionTable

async def load():
    disk = Disk(pathlib.Path(), {DISK_BYTES}, RetentionTable())
    await disk.load()
    await disk.close()
    print(disk.stats()["chunks"])

asyncio.run(load())
"""


def markers(folder):
    return sum(is_marker(record) for _, record in unpack_all((folder / "kvmesh/records").read_bytes()))


async def verify(folder):
    disk = Disk(folder, DISK_BYTES, RetentionTable())
    await disk.load()
    disk.erase_free()
    while disk.is_erasing:
        await asyncio.wrap_future(disk.flush(syncs=False))
    await disk.close()


@pytest.mark.slow  # starts a process
def test_release_loads_all_chunks_and_clears_the_marker(tmp_path):
    folder = tmp_path / "disk"
    shutil.copytree(Path(__file__).with_name("disk-121deb4f"), folder / "kvmesh")
    asyncio.run(verify(folder))
    assert markers(folder) == 1

    environment = os.environ | old.environment(tmp_path / "released", "121deb4f")
    # -P: the disk's folder is named like the package.
    loaded = subprocess.check_output([sys.executable, "-P", "-c", LOAD], cwd=folder, env=environment)

    assert (int(loaded), markers(folder)) == (8, 0)
