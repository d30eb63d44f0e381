"""Which agent has opened a disk last. docs/internals/formats.md describes the file ``holder``.

The lock alone does not keep a second agent out: on some shared file systems it stays within a host, and NFS revokes it
during a long partition. So an agent writes its name into ``holder`` once it has the lock, and reads the file again
every second. The later holder wins, and waits for `CONFIRMED_FOR_S` before it uses the disk: by then the earlier one
has stopped. All calls block, and may run on several threads.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from pathlib import Path
from typing import Final, Literal

import msgspec

CONFIRMED_FOR_S: Final = 2.0
"""I/O reads ``holder`` first if the checks in the background have not done so for this long."""
RESERVED_BYTES: Final = 4096
"""``holder`` is padded to one block, and overwritten in place. That also works on a full file system."""
USERS_MAX: Final = 32
HOLDER_BYTES_MAX: Final = 64 << 10
USER_LINE_BYTES_MAX: Final = 4096
"""The ``user`` record is at the start of a provenance file, within so many bytes."""


class DiskUser(msgspec.Struct, tag="user", frozen=True, omit_defaults=True):
    """An agent that has opened a disk, and how many disks it had."""

    name: str
    epoch: int
    disks: int
    writes_holder: bool = False
    """False for releases up to 0.6.0, which leave their name only in the disk's provenance."""


NO_AGENT: Final = DiskUser("", 0, 1, writes_holder=True)
"""The user of a disk that a tool opens."""


class _HolderFile(msgspec.Struct):
    format: Literal["kvmesh holder"]
    version: Literal[1]
    holder: DiskUser
    earlier: list[DiskUser]


class Claim:
    """The claim of `agent` to a disk's `folder`, whose lock it has just taken. Raises `OSError`.

    `is_watched`: each check touches ``holder``, which shows other agents that this one lives.
    """

    def __init__(self, folder: Path, agent: DiskUser, *, is_watched: bool = False) -> None:
        self.earlier = read_users(folder)
        """The agents that have opened the disk before, the latest last."""
        self.taken_by: DiskUser | None = None
        """An agent that has opened the disk since. It never becomes None again."""
        self.confirmed_at_s = time.monotonic()
        """When the folder was last seen to be this agent's."""

        self._folder = folder
        self._agent = agent
        self._is_watched = is_watched
        self._is_written = False

    def write(self) -> None:
        """Write ``holder``, unless that is done. Raises `OSError`, such as on a full file system."""
        if self._is_written or self.taken_by is not None:
            return

        others = [user for user in self.earlier if user.name != self._agent.name or not user.writes_holder]
        others = others[-USERS_MAX:]
        while len(line := msgspec.json.encode(_HolderFile("kvmesh holder", 1, self._agent, others))) >= RESERVED_BYTES:
            del others[0]

        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        with open(os.open(self._folder / "holder", flags, 0o600), "wb") as file:
            file.write(line.ljust(RESERVED_BYTES - 1) + b"\n")
            file.truncate()
            os.fsync(file.fileno())
        self._is_written = True

    def check(self) -> None:
        """Find out whether another agent has opened the disk since. Raises `OSError`."""
        users = _listed_users(self._folder)
        if users and users[-1] != self._agent and users[-1] not in self.earlier:
            self.taken_by = users[-1]
        elif users or not self._is_written:
            self.confirmed_at_s = time.monotonic()
        else:  # two agents have written it at once
            self._is_written = False

        if self._is_watched and self.taken_by is None:
            os.utime(self._folder / "holder", follow_symlinks=False)

    def guard(self) -> None:
        """Call this before any I/O in the folder. Raises `OSError` if another agent has opened it."""
        if self.taken_by is None and time.monotonic() - self.confirmed_at_s > CONFIRMED_FOR_S:
            with contextlib.suppress(OSError):  # a failing drive is left to the I/O itself
                self.check()

        if self.taken_by is not None:
            raise OSError(errno.ESTALE, f"the agent {self.taken_by.name!r} has opened it")


def read_users(folder: Path) -> list[DiskUser]:
    """The agents that have opened the disk with this `folder`, the latest last. Raises `OSError`."""
    users = _listed_users(folder)
    recorded = _user_in_provenance(folder)
    if recorded is None or recorded in users:
        return users

    # An agent that writes ``holder`` and is not in it has lost a race for the disk, or is from long ago.
    return [recorded, *users] if recorded.writes_holder else [*users, recorded]


def _listed_users(folder: Path) -> list[DiskUser]:
    try:
        content = msgspec.json.decode(_read_start(folder / "holder", HOLDER_BYTES_MAX), type=_HolderFile)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return []
    return [*content.earlier, content.holder]


def _user_in_provenance(folder: Path) -> DiskUser | None:
    for line in _read_start(folder / "provenance", USER_LINE_BYTES_MAX).splitlines()[1:2]:
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
            return msgspec.json.decode(line, type=DiskUser)
    return None


def _read_start(path: Path, size_bytes: int) -> bytes:
    """Empty if there is no such regular file. It is opened anew, since only that makes NFS ask its server."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            return os.read(file, size_bytes)
        finally:
            os.close(file)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EISDIR):
            return b""
        raise
