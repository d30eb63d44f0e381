"""Caches the digests of weight files, so that a host reads each file once, and not in every rank at every start.

Each digest has a file in ``digests`` in the state folder, private to this user. It is named by the weight file's
device, inode, size, mtime and ctime, and holds ``kvmesh-digest 1 DIGEST CHECKSUM``. The process that computes a digest
locks that file, and the others wait. The kernel unlocks it if the process is killed.

A wrong digest would let different models share a KV cache. So when in doubt, the weights are read again. This module
does not know how a digest is computed. Thread-safe.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import time
from collections.abc import Callable
from typing import Final

import xxhash

from kvmesh.base.units import KIB, MIB
from kvmesh.config.settings import state_dir_default

FILE_BYTES_MIN: Final = 1 * MIB
"""Smaller files bypass the cache: hashing them is as fast as looking up their digest."""
AGE_NS_MIN: Final = 3 * 10**9
"""Files changed less than this long ago bypass the cache. Within one tick of the file system's clock, a file can change
again and keep its timestamps (git's "racy" files). The longest tick is 2 s."""
ENTRIES_MAX: Final = 4096
"""Beyond this many entries, the least recently used digests are evicted."""
WAIT_S_MIN: Final = 30.0
READ_BYTES_PER_S_MIN: Final = 50 * MIB
"""A process waits for another one's digest for `WAIT_S_MIN`, plus the time to read the file at this rate. Then it reads
the file itself."""
POLL_S: Final = 0.05
_SUFFIX: Final = ".digest"


def cached_digest(fd: int, compute: Callable[[], str]) -> str:
    """The digest of the open file `fd`, from the cache or else from `compute`. Raises only what `compute` raises."""
    status = os.fstat(fd)
    name = _entry_name(status)

    with contextlib.ExitStack() as stack:
        entry = None
        if status.st_size >= FILE_BYTES_MIN and _has_reliable_times(status):
            with contextlib.suppress(OSError):
                entry = _lock_entry(stack, name, WAIT_S_MIN + status.st_size / READ_BYTES_PER_S_MIN)
        if entry is None:
            return compute()

        digest = _read(entry)
        if digest is not None and _entry_name(os.fstat(fd)) == name:
            return digest

        digest = compute()
        with contextlib.suppress(OSError):
            if _entry_name(os.fstat(fd)) == name:
                os.ftruncate(entry, os.pwrite(entry, _encode(digest), 0))
        return digest


def _entry_name(status: os.stat_result) -> str:
    return f"{status.st_dev}-{status.st_ino}-{status.st_size}-{status.st_mtime_ns}-{status.st_ctime_ns}{_SUFFIX}"


def _has_reliable_times(status: os.stat_result) -> bool:
    """Whether the file's timestamps can be trusted to change whenever its content does.

    A ctime in whole seconds may be synthetic: images such as SquashFS can give all files the same time, and two images
    can have the same device and inode numbers.
    """
    is_old = time.time_ns() - max(status.st_mtime_ns, status.st_ctime_ns) >= AGE_NS_MIN
    return is_old and status.st_ctime_ns % 10**9 != 0


def _lock_entry(stack: contextlib.ExitStack, name: str, wait_s: float) -> int:
    """Open or create the cache entry `name`, lock it until `stack` exits, and return its file descriptor.

    Raises `OSError` on failure, including when the lock is not acquired within `wait_s` seconds.
    """
    path = state_dir_default() / "digests"
    for directory in (path.parent, path):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    folder = _open_private(stack, str(path), os.O_RDONLY, stat.S_IFDIR)
    entry = _open_private(stack, name, os.O_RDWR | os.O_CREAT, stat.S_IFREG, folder)
    os.utime(entry)
    with contextlib.suppress(FileNotFoundError):  # another process may be evicting the same entries
        _evict(folder)

    ends_s = time.monotonic() + wait_s
    while True:
        try:
            fcntl.flock(entry, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= ends_s:
                raise
            time.sleep(POLL_S)
        else:
            stack.callback(_unlock, entry)
            return entry


def _unlock(entry: int) -> None:
    """Unlock explicitly. Closing is not enough: a child that was forked meanwhile has the descriptor, too."""
    with contextlib.suppress(OSError):
        fcntl.flock(entry, fcntl.LOCK_UN)


def _open_private(stack: contextlib.ExitStack, path: str, flags: int, kind: int, folder: int | None = None) -> int:
    """Open `path` until `stack` ends, without blocking on a pipe. Raises `OSError` unless it has the file type `kind`
    and is private to this user."""
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=folder)
    stack.callback(_close, fd)
    status = os.fstat(fd)
    if stat.S_IFMT(status.st_mode) != kind or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise PermissionError(f"{path} has the wrong file type or owner, or is accessible to other users")
    return fd


def _close(fd: int) -> None:
    with contextlib.suppress(OSError):  # NFS reports a full disk here
        os.close(fd)


def _evict(folder: int) -> None:
    names = [name for name in os.listdir(folder) if name.endswith(_SUFFIX)]
    if len(names) > ENTRIES_MAX:
        names.sort(key=lambda name: os.lstat(name, dir_fd=folder).st_mtime_ns)
        for name in names[:-ENTRIES_MAX]:
            os.unlink(name, dir_fd=folder)


def _encode(digest: str) -> bytes:
    return f"kvmesh-digest 1 {digest} {xxhash.xxh3_64_hexdigest(digest.encode())}\n".encode()


def _read(entry: int) -> str | None:
    """The digest in an entry. None if the entry is new, corrupt, or of another version."""
    try:
        data = os.pread(entry, KIB, 0)
        digest = data.decode().split()[2]
    except (OSError, ValueError, IndexError):
        return None
    return digest if data == _encode(digest) else None
