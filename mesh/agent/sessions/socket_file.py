"""The files of an agent's socket: the folder, the lock and the unix socket at one path, and which users may connect.

Two agents never share a path: each holds a lock on a file beside the socket. The kernel removes the lock however the
agent ends. So a socket that a killed agent left behind can simply be replaced.

| socket group | folder, if the agent makes it | socket | who may connect |
|---|---|---|---|
| none | 0700 | 0600 | the agent's own user, and root |
| given | 0750, of the group | 0660, of the group | the members of the group as well |

Temp-file cleaners and user logouts can remove directories that a running agent uses. `SocketFile.restore` then
recreates the files. This module does not accept connections. It runs on the agent's event loop, and no call blocks.
"""

from __future__ import annotations

import contextlib
import fcntl
import grp
import logging
import os
import socket
import stat
from pathlib import Path
from typing import Final

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import check_socket_path

BACKLOG_MAX: Final = 256
"""Connections that may wait to be accepted."""

log = logging.getLogger(__name__)


class SocketFile:
    """Exclusive ownership of one socket path, until closed. `listening` is the socket that is bound to it."""

    def __init__(self, path: Path, group: str = "") -> None:
        """Claims `path`. Raises `SettingsError` if that is not possible."""
        check_socket_path(path)
        self.path = path
        self._group = _group_id(group) if group else None
        _make_folder(path.parent, self._group)
        if self._group is not None:
            _look_for_closed_folders(path, self._group, group)

        self._lock = _lock(path)
        try:
            self.listening = _bind(path, self._group)
        except BaseException:
            os.close(self._lock)
            raise
        self._socket_inode = _inode(path)

    def is_there(self) -> bool:
        """Whether clients find the socket at the path, and no other agent can claim it."""
        return self._has_lock() and _inode(self.path) == self._socket_inode

    def restore(self) -> None:
        """Recreate the folder, lock and socket if they were removed.

        This may replace `listening`, so the caller must stop accepting on it first. Raises `SettingsError` if the path
        is currently unusable.
        """
        if not self._has_lock():
            _make_folder(self.path.parent, self._group)
            lock = _lock(self.path)
            os.close(self._lock)
            self._lock = lock
        if _inode(self.path) == self._socket_inode:
            return

        listening = _bind(self.path, self._group)
        self.listening.close()
        self.listening = listening
        self._socket_inode = _inode(self.path)

    def close(self) -> None:
        """Remove the socket, unless another agent has claimed the path since."""
        self.listening.close()
        if self.is_there():
            self.path.unlink(missing_ok=True)

    def unlock(self) -> None:
        """Let another agent use the path. The lock file stays. If it were removed, two agents could lock two different
        files of the same name."""
        os.close(self._lock)

    def _has_lock(self) -> bool:
        """Whether the locked file is still the one at the path. While it is open, no other file gets its inode."""
        held = os.fstat(self._lock)
        return _inode(_lock_path(self.path)) == (held.st_dev, held.st_ino)


def check_free(path: Path) -> None:
    """Raises `SettingsError` if an agent serves `path`. Does not check whether the path can be used."""
    with contextlib.suppress(OSError):
        if path.is_socket() and listens(path):
            raise SettingsError(_taken(path))


def listens(path: Path) -> bool:
    """Whether a process accepts connections at the socket. Returns True if that cannot be determined."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except (ConnectionRefusedError, FileNotFoundError):
            return False
        except OSError:
            return True  # most likely the listen backlog is full
    return True


def _inode(path: Path) -> tuple[int, int] | None:
    try:
        status = path.lstat()
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _group_id(group: str) -> int:
    try:
        return int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
    except KeyError:
        raise SettingsError(f"--socket-group {group}: there is no such group; `getent group` lists them") from None


def _make_folder(folder: Path, group: int | None) -> None:
    try:
        is_new = not folder.exists()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if is_new and group is not None:
            _give(folder, group, 0o750)
        status = folder.stat()
    except OSError as error:
        raise SettingsError(f"--socket: the directory {folder} cannot be used: {error.strerror}") from None

    shared = bool(status.st_mode & stat.S_ISVTX)  # like /tmp: others may create files, but not replace ours
    if status.st_uid not in (os.getuid(), 0) and not shared:
        raise SettingsError(f"--socket: the directory {folder} belongs to another user; use one of your own")


def _give(path: Path, group: int, mode: int) -> None:
    """Set the group and the permissions of `path`."""
    try:
        os.chown(path, -1, group, follow_symlinks=False)
    except PermissionError:
        raise SettingsError(
            f"--socket-group: user {os.getuid()}, who runs this agent, is not in group {group}: add it to the group, "
            "and restart the agent"
        ) from None
    path.chmod(mode)


def _look_for_closed_folders(path: Path, group: int, name: str) -> None:
    """Warn if the group's members cannot reach the socket. Not an error, since an ACL may grant access."""
    for folder in path.absolute().parents:
        status = folder.stat()
        enter_bits = stat.S_IXOTH
        if status.st_gid == group:
            enter_bits |= stat.S_IXGRP

        if not status.st_mode & enter_bits:
            log.warning(
                "the members of group %s cannot enter %s: run `chgrp %s %s && chmod g+x %s`, or use --socket in a "
                "directory that they can enter",
                name,
                folder,
                name,
                folder,
                folder,
            )
            return


def _lock_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.lock")


def _lock(path: Path) -> int:
    lock = -1
    try:
        lock = os.open(_lock_path(path), os.O_CREAT | os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        raise SettingsError(_taken(path)) from None
    except OSError as error:
        raise SettingsError(f"--socket {path} cannot be used: {error.strerror}") from None
    return lock


def _taken(path: Path) -> str:
    return f"another agent serves {path}: stop it, or give this one another --socket, --mesh-port and --gossip-port"


def _bind(path: Path, group: int | None) -> socket.socket:
    """Listen at `path`. The caller holds the lock, but another agent may still listen here, if a cleaner has removed
    the lock file and left the socket."""
    check_free(path)
    if path.exists() and not path.is_socket():
        raise SettingsError(f"--socket {path}: the path exists and is not a socket; use another path")

    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        path.unlink(missing_ok=True)  # left by an agent that was killed
        listening.setblocking(False)
        previous = os.umask(0o177)
        try:
            listening.bind(str(path))
        finally:
            os.umask(previous)
        if group is not None:
            _give(path, group, 0o660)
        listening.listen(BACKLOG_MAX)
    except OSError as error:
        listening.close()
        raise SettingsError(f"--socket {path} cannot be used: {error.strerror}") from None
    except BaseException:
        listening.close()
        path.unlink(missing_ok=True)
        raise
    return listening
