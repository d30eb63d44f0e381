"""Divides a folder on a shared file system between agents: ``--disk /mnt/shared/{slot}:SIZE``.

A slot is a numbered subfolder, and an ordinary disk. An agent takes its own slot, or else the free one that was used
last, or else a new one. All calls block.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import re
from collections.abc import Callable
from pathlib import Path

from kvmesh.disk.holder import DiskUser, read_users
from kvmesh.disk.mounts import mount_of
from kvmesh.disk.volume import FOLDER, DiskInUseError, Volume, why_unusable
from kvmesh.settings import SLOT
from kvmesh.transport.errors import SettingsError

log = logging.getLogger(__name__)


def open_slot(root: Path, size_bytes: int, agent: DiskUser, may_be_dead: Callable[[str], bool]) -> Volume:
    """Lock a slot in `root` for `agent`. Raises `DiskInUseError` if it should try again, or another `SettingsError`.

    `may_be_dead`: whether the agent of a name may have lost its host. A server keeps such a host's locks for a while,
    and its slot is worth waiting for.
    """
    if mount_of(root).kind == "nfs":  # Linux lists NFS 4 as "nfs4"
        raise SettingsError(
            f"--disk {root / SLOT}: NFS 3 never frees the lock of a lost host, so its slot would stay locked; mount "
            "the share with vers=4.1 or later, or name a folder for each host"
        )

    try:
        paths = sorted(_slot_paths(root), key=_last_used_ns, reverse=True)
        for path in paths:
            if (user := _last_user(path)) and user.name == agent.name:
                return Volume(path, size_bytes, agent, is_slot=True)

        volume = _open_free_slot(paths, size_bytes, agent)
        if volume is not None:
            return volume

        for path in paths:
            if (user := _last_user(path)) and may_be_dead(user.name):
                raise DiskInUseError(f"--disk {path}: its agent {user.name!r} seems dead, but still has the lock")
        return _open_new_slot(root, paths, size_bytes, agent)
    except OSError as error:
        raise SettingsError(f"--disk {root / SLOT}: {why_unusable(error, size_bytes)}") from None


def count_slots(root: Path) -> int:
    """How many slots in `root` may have chunks. Raises `OSError`."""
    count = 0
    for path in _slot_paths(root):
        try:
            (path / FOLDER / "data").stat()
        except (FileNotFoundError, NotADirectoryError):
            continue
        except PermissionError:
            pass  # another user's slot
        count += 1
    return count


def _open_free_slot(paths: list[Path], size_bytes: int, agent: DiskUser) -> Volume | None:
    """None if all are locked. If only unusable ones are free, their error is raised: a new slot would hide it."""
    errors = []
    for path in paths:
        try:
            volume = Volume(path, size_bytes, agent, is_slot=True)
        except DiskInUseError:
            continue
        except SettingsError as error:
            errors.append(error)
            continue

        for skipped in errors:
            log.warning("%s; the agent has taken another slot", skipped)
        return volume

    if errors:
        raise errors[0]
    return None


def _open_new_slot(root: Path, locked: list[Path], size_bytes: int, agent: DiskUser) -> Volume:
    """Agents that start at once go for the same numbers, and the locks decide between them."""
    for number in itertools.count():
        path = root / str(number)
        if path not in locked:
            path.mkdir(exist_ok=True)
            with contextlib.suppress(DiskInUseError):
                return Volume(path, size_bytes, agent, is_slot=True)
    raise AssertionError("numbers do not end")


def _slot_paths(root: Path) -> list[Path]:
    with os.scandir(root) as entries:
        return [Path(entry.path) for entry in entries if re.fullmatch("0|[1-9][0-9]*", entry.name)]


def _last_user(path: Path) -> DiskUser | None:
    try:
        users = read_users(path / FOLDER)
    except PermissionError:
        return None
    return users[-1] if users else None


def _last_used_ns(path: Path) -> int:
    try:
        return (path / FOLDER / "records").stat().st_mtime_ns
    except OSError:
        return 0
