"""Divides a folder on a shared file system between agents: ``--disk /mnt/shared/{slot}:SIZE``.

A slot is a numbered subfolder, and an ordinary disk. An agent takes its own slot, or else the free one that was used
last, or else a new one.

On some file systems a lock stays within a host, so a free lock proves nothing. An agent therefore touches its slot's
``holder`` every second. A slot is free if that has not happened for `QUIET_S`, if nobody has its lock, and if its last
agent is no live member. Agents that still choose the same slot are told apart by their claims: see `holder`.

All calls block.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from kvmesh.agent.disk.holder import DiskUser, read_users
from kvmesh.agent.disk.mounts import mount_of
from kvmesh.agent.disk.volume import FOLDER, DiskInUseError, Volume, why_unusable
from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import SLOT

QUIET_S: Final = 3.0
"""How long an agent watches the slots of others before it takes one."""

log = logging.getLogger(__name__)


class Members(NamedTuple):
    """What an agent knows of the cluster when it looks for a slot."""

    alive: Collection[str] = ()
    suspect: Collection[str] = ()
    gone: Collection[str] = ()
    """The agents that were declared gone."""
    is_patient: bool = True
    """A slot whose agent may have just died is still worth waiting for."""


class Sighting(NamedTuple):
    """A slot at one moment. Two equal sightings show that no agent has used it in between."""

    user: DiskUser | None
    touched_ns: int


class _UncertainError(DiskInUseError):
    """A slot cannot be taken now, but may soon be free."""


class SlotSearch:
    """One try of `agent` to get a slot in `root`. Raises `SettingsError` if the share cannot be used."""

    def __init__(self, root: Path, size_bytes: int, agent: DiskUser) -> None:
        self._root = root
        self._size_bytes = size_bytes
        self._agent = agent
        if mount_of(root).kind == "nfs":  # Linux lists NFS 4 as "nfs4"
            raise SettingsError(
                f"--disk {root / SLOT}: NFS 3 never frees the lock of a lost host, so its slot would stay locked; "
                "mount the share with vers=4.1 or later, or name a folder for each host"
            )

        with self._explained():
            paths = sorted(_slot_paths(root), key=_last_used_ns, reverse=True)
            self._sightings = {path: _sighting_of(path) for path in paths}
        self._own = [path for path, (user, _) in self._sightings.items() if user and user.name == agent.name]

    @property
    def wait_s(self) -> float:
        """The time that must pass before `open`."""
        return QUIET_S if self._sightings and not self._own else 0.0

    def open(self, members: Members) -> Volume:
        """Lock and claim a slot. Raises `DiskInUseError` if the agent should search again, or another `SettingsError`.

        If only unusable slots are free, their error is raised: a new slot would hide it.
        """
        if self._own:
            return Volume(self._own[0], self._size_bytes, self._agent, is_slot=True)

        errors: list[SettingsError] = []
        with self._explained():
            for path in self._sightings:
                try:
                    volume = self._open_if_free(path, members)
                except SettingsError as error:
                    errors.append(error)
                    continue

                if volume is not None:
                    for skipped in (error for error in errors if not isinstance(error, DiskInUseError)):
                        log.warning("%s; the agent has taken another slot", skipped)
                    return volume

            if errors:
                raise errors[0]
            return self._open_new()

    def _open_if_free(self, path: Path, members: Members) -> Volume | None:
        """None if another agent has the slot."""
        sighting = self._sightings[path]
        if _sighting_of(path) != sighting:
            return None

        name = None if sighting.user is None else sighting.user.name

        def before_claim(last_user: DiskUser | None) -> None:
            if last_user != sighting.user:
                raise DiskInUseError("another agent has just taken it")
            if name in members.alive or name in members.suspect:  # it has crashed, or only its mount hangs
                raise _UncertainError(f"its agent {name!r} does not use it, but still counts as a member")

        try:
            return Volume(path, self._size_bytes, self._agent, is_slot=True, before_claim=before_claim)
        except _UncertainError:
            if members.is_patient:
                raise
        except DiskInUseError:  # a server keeps the locks of a lost host for a while
            may_be_dead = name is not None and name not in members.alive and name not in members.gone
            if members.is_patient and may_be_dead and _sighting_of(path) == sighting:
                raise _UncertainError(f"--disk {path}: its agent {name!r} seems dead, but still has the lock") from None
        return None

    def _open_new(self) -> Volume:
        """Agents that start at once go for the same numbers. Only one of them can create a folder."""
        for path in (self._root / str(number) for number in itertools.count()):
            if path not in self._sightings:
                with contextlib.suppress(FileExistsError, DiskInUseError):
                    path.mkdir()
                    return Volume(path, self._size_bytes, self._agent, is_slot=True)
        raise AssertionError("numbers do not end")

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise SettingsError(f"--disk {self._root / SLOT}: {why_unusable(error, self._size_bytes)}") from None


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


def _slot_paths(root: Path) -> list[Path]:
    with os.scandir(root) as entries:
        return [Path(entry.path) for entry in entries if re.fullmatch("0|[1-9][0-9]*", entry.name)]


def _sighting_of(path: Path) -> Sighting:
    try:
        users = read_users(path / FOLDER)  # the open also makes NFS ask its server for the time
    except PermissionError:
        users = []
    return Sighting(users[-1] if users else None, _modified_ns(path / FOLDER / "holder"))


def _last_used_ns(path: Path) -> int:
    return _modified_ns(path / FOLDER / "records")


def _modified_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0
