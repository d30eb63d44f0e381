"""Checks the folder of a ``--disk``, and the file system that it is on."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

from kvmesh.agent.disk.mounts import MOUNTS, mount_of
from kvmesh.agent.disk.slots import count_slots
from kvmesh.agent.disk.volume import FOLDER
from kvmesh.base.units import GIB
from kvmesh.base.wording import counted
from kvmesh.cli.doctor.finding import Finding
from kvmesh.config.settings import has_slots

OLD_NFS: Final = "NFS before 4.2 cannot reserve space, so it can fill up later"
NO_RESERVATION: Final = {
    "zfs": "ZFS does not reserve space, so it can fill up later",
    "btrfs": "btrfs copies on write, so it can fill up later",
    "nfs": OLD_NFS,
    "nfs4": OLD_NFS,
}
"""File system types that do not guarantee preallocated space, and why."""
IN_MEMORY: Final = ("tmpfs", "ramfs")


def check_folder(path: Path, size_bytes: int) -> Finding:
    """Whether an agent could open a disk of this size at `path`."""
    is_slot = has_slots(path)
    if is_slot:
        path = path.parent

    if not os.path.isdir(path):
        return Finding("disk", "problem", f"{path} is not a directory", "create it, or mount the disk first")
    folder = path / FOLDER if os.path.isdir(path / FOLDER) and not is_slot else path
    if not os.access(folder, os.W_OK | os.X_OK):
        return Finding("disk", "problem", f"this user cannot write to {path}", "give it to the agent's user")

    room_bytes = shutil.disk_usage(path).free
    if is_slot:
        return _check_room_for_a_slot(path, room_bytes, size_bytes)

    data = path / FOLDER / "data"
    if os.path.isfile(data):
        status = data.stat()
        room_bytes += max(status.st_size, status.st_blocks * 512)  # space may be reserved beyond its end

    what = f"{path} has room for {room_bytes / GIB:.1f} GiB"
    if room_bytes < size_bytes:
        return Finding("disk", "problem", f"{what}, not {size_bytes / GIB:.1f}", "use a smaller size")
    return Finding("disk", "ok", what)


def check_file_system(path: str, mounts: Path = MOUNTS, *, is_slot: bool = False) -> Finding | None:
    """A finding if the file system of a disk may not keep its writes, its reserved space, or a slot's lock."""
    mount = mount_of(Path(path), mounts)
    if mount.kind in IN_MEMORY:
        what = f"{path} is on {mount.kind}: it takes memory beyond --memory, and its chunks are lost at a reboot"
        return Finding("disk", "warning", what, "use a folder on an NVMe drive, or add its size to --memory instead")

    if is_slot and mount.kind == "nfs":
        what = f"{path}: NFS 3 never frees the lock of a lost host, so an agent takes no slot there"
        return Finding("disk", "problem", what, "mount it with vers=4.1 or later, or name a folder for each host")

    if mount.kind.partition(".")[0] == "fuse":
        what = f"{path} is on {mount.kind}: a mount that uploads files only when they are closed, as rclone's, "
        what += "loses all chunks in a crash, and keeps purged ones"
        return Finding("disk", "warning", what, "use it only if it keeps synced writes, and leave free space there")

    why = NO_RESERVATION.get(mount.kind)
    if why is None or "vers=4.2" in mount.options:
        return None
    return Finding("disk", "note", f"{path}: {why}", "leave free space there, or use ext4 or XFS")


def _check_room_for_a_slot(root: Path, room_bytes: int, size_bytes: int) -> Finding:
    try:
        count = count_slots(root)
    except OSError as error:
        return Finding("disk", "problem", f"{root} cannot be listed: {error.strerror}", "give it to the agent's user")

    what = f"{root} has {counted(count, 'slot')}, and room for {room_bytes / GIB:.1f} GiB more"
    if room_bytes >= size_bytes:
        return Finding("disk", "ok", what)

    what += f", not {size_bytes / GIB:.1f}"
    if count:
        return Finding("disk", "warning", what, "unless a slot is free, add space or use a smaller size")
    return Finding("disk", "problem", what, "use a smaller size")
