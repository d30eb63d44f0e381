"""One disk: its files, and the reads and writes of chunks there. `record` has the format.

Chunks bypass the page cache (direct I/O), straight from and into the arena: buffered I/O takes six to twenty times as
much CPU, and evicts other programs' pages. Where the file system has no direct I/O, chunks go through the page cache,
and are dropped from it at once.

Every file is opened relative to the folder, and never through a symlink. All I/O fails once another agent has opened
the folder (`holder`). All calls block, so they run in threads.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import mmap
import os
import re
import secrets
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from kvmesh.agent.disk import record
from kvmesh.agent.disk.holder import NO_AGENT, Claim, DiskUser
from kvmesh.agent.disk.mounts import mount_of
from kvmesh.base import syscalls
from kvmesh.base.errors import SettingsError
from kvmesh.base.limits import EXTENT_ALIGNMENT_BYTES as PAGE
from kvmesh.base.units import GIB, KIB, MIB
from kvmesh.protocol.arena import page_aligned

FOLDER: Final = "kvmesh"
BYTES_PER_RECORD: Final = 64 * KIB
"""Space for one record is reserved per this many bytes, which adds 0.4 %. With smaller chunks the table grows."""
SPARE_BYTES: Final = 256 * KIB
"""The free space that the file system must still have after the data and records, for the disk's other files."""
ERASED_AT_ONCE_BYTES: Final = 4 * MIB
NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)


class DiskInUseError(SettingsError):
    """Another process has locked the disk. That process may be about to exit."""


class Volume:
    """The folder ``kvmesh`` in `path`, with room for `size_bytes` of chunks."""

    def __init__(
        self,
        path: Path,
        size_bytes: int,
        agent: DiskUser = NO_AGENT,
        *,
        is_slot: bool = False,
        before_claim: Callable[[DiskUser | None], None] = lambda _last_user: None,
    ) -> None:
        """Open and lock the files for `agent`, without changing their content. Raises `SettingsError` if this disk
        cannot be used. `before_claim` is called with the disk's last agent, and may raise that too."""
        self.path = path
        self.is_slot = is_slot
        self.size_bytes = size_bytes // PAGE * PAGE
        self.is_direct = False
        """Whether chunk I/O bypasses the page cache (``O_DIRECT``)."""
        self._files: list[int] = []
        self._locks_all_files = False
        self._with_lost_writes: set[int] = set()
        """The files that were opened anew after writes that no sync has reported as lost yet."""
        with self.explained():
            self._open()

            self.claim = Claim(path / FOLDER, agent, is_watched=is_slot)
            last_user = self.claim.earlier[-1] if self.claim.earlier else None
            before_claim(last_user)
            try:
                self.claim.write()
            except OSError:
                # A disk that fills its file system must still open, but a slot is found by the name of its holder.
                if is_slot and (last_user is None or last_user.name != agent.name):
                    raise

    def load(self) -> tuple[memoryview, int]:
        """Preallocate the space, which takes minutes on some file systems. Returns all records, and the previous size
        of the data file. Raises `SettingsError`."""
        with self.explained():
            old_bytes = os.fstat(self._data).st_size
            self._take_room(old_bytes)

            # Unlike a bytearray, a mapping is not zeroed first, which would hold the GIL.
            size_bytes = os.fstat(self._records).st_size
            table = memoryview(mmap.mmap(-1, size_bytes + 1, mmap.MAP_PRIVATE))[:size_bytes]
            _read(self._records, 0, table)
            return table, old_bytes

    def cut(self) -> None:
        """Truncate the data file to the configured size. Raises `OSError`."""
        if os.fstat(self._data).st_size > self.size_bytes:
            self.claim.guard()
            os.ftruncate(self._data, self.size_bytes)

    def check(self) -> bool:
        """Update `claim`. Returns whether all of the disk's files still exist. Raises `OSError`."""
        with contextlib.suppress(OSError):
            self.claim.check()
        with contextlib.suppress(OSError):
            self.claim.write()

        try:
            return all(os.fstat(file).st_nlink for file in self._files)
        except OSError as error:
            if error.errno == errno.ESTALE:  # another host has removed it
                return False
            raise

    def lock_again(self) -> None:
        """After an I/O error on NFS 4, where that may mean that the locks have expired: open the files anew, since only
        that ends the errors. Raises `OSError`, also if another agent has the lock."""
        if not self._locks_all_files:
            return

        self.claim.guard()
        reopened = {self._records: ("records", 0), self._data: ("data", 0)}
        if self._direct != self._data:
            reopened[self._direct] = "data", os.O_DIRECT

        self._reopen(self._head, "head", 0)
        fcntl.flock(self._head, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self.claim.check()
        self.claim.guard()

        for file, (name, flags) in reopened.items():
            self._reopen(file, name, flags)
            self._share_lock(file)

    def read(self, offset: int, into: memoryview) -> None:
        """Read from `offset` into `into`, which must be page-aligned. Raises `OSError`."""
        self.claim.guard()
        end = len(into) // PAGE * PAGE if self.is_direct else 0
        _read(self._direct, offset, into[:end])
        _read(self._data, offset + end, into[end:])
        if not self.is_direct:
            os.posix_fadvise(self._data, offset, len(into), os.POSIX_FADV_DONTNEED)

    def write(self, offset: int, chunk: memoryview) -> None:
        """Write `chunk`, which must be page-aligned, to `offset`. Raises `OSError`."""
        self.claim.guard()
        end = len(chunk) // PAGE * PAGE if self.is_direct else 0
        _write(self._direct, offset, chunk[:end])
        if end < len(chunk):  # zero the rest of the last page, which may have bytes of an earlier chunk
            _write(self._data, offset + end, chunk[end:])
            _write(self._data, offset + len(chunk), memoryview(bytes(-len(chunk) % PAGE)))
        if not self.is_direct:
            os.posix_fadvise(self._data, offset, len(chunk), os.POSIX_FADV_DONTNEED)

    def erase(self, offset: int, size_bytes: int) -> int:
        """Zero up to `ERASED_AT_ONCE_BYTES` at the start of a range, skipping file holes and data that is zero already.

        Returns how many bytes from `offset` on are known to be zero or beyond the file's end; call it again for the
        rest. Raises `OSError`.
        """
        try:
            hole_bytes = (os.lseek(self._data, offset, os.SEEK_DATA) - offset) // PAGE * PAGE
            if hole_bytes:
                return hole_bytes
        except OSError as error:
            if error.errno == errno.ENXIO:  # nothing was ever written from here on
                return size_bytes

        written_bytes = os.fstat(self._data).st_size - offset
        if written_bytes <= 0:
            return size_bytes

        size_bytes = min(size_bytes, written_bytes, ERASED_AT_ONCE_BYTES)
        found = aligned_buffer(size_bytes)
        is_zero = False
        try:
            self.read(offset, found)
            is_zero = found.tobytes() == bytes(size_bytes)
        finally:
            if not is_zero:  # also after a failed read: a bad sector stays unreadable until it is written
                self.write(offset, aligned_buffer(size_bytes))
        return page_aligned(size_bytes)

    def table_length(self) -> int:
        """The number of record slots in the file. Raises `OSError`."""
        return os.fstat(self._records).st_size // record.RECORD_BYTES

    def write_record(self, number: int, packed: bytes) -> None:
        """Write one or more consecutive packed records, starting at slot `number`. Raises `OSError`."""
        self.claim.guard()
        _write(self._records, number * record.RECORD_BYTES, memoryview(packed))

    def clear_record(self, number: int) -> None:
        """Zero the record `number`, whose chunk is gone. Raises `OSError`."""
        self.write_record(number, bytes(record.RECORD_BYTES))

    def load_spaces(self) -> dict[str, Any]:
        """The descriptions of namespaces, by id. Empty if unreadable, since they are only for display."""
        with contextlib.suppress(OSError, ValueError, TypeError, AttributeError, SettingsError):
            file = os.open("spaces", os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._folder)
            with open(file, "rb") as stream:
                spaces = json.loads(stream.read()).items()
            return {
                name: fields for name, fields in spaces if re.fullmatch("[0-9a-f]{32}", name) and "tenant" in fields
            }
        return {}

    def save_spaces(self, spaces: dict[str, Any]) -> None:
        """Replace the file of namespace descriptions. Raises `OSError`."""
        self.claim.guard()
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        with open(os.open("spaces.new", flags, 0o600, dir_fd=self._folder), "w") as file:
            json.dump(spaces, file)
            file.flush()
            os.fdatasync(file.fileno())
        os.replace("spaces.new", "spaces", src_dir_fd=self._folder, dst_dir_fd=self._folder)

    def sync_data(self) -> None:
        """Make the writes of chunks and zeros survive a power cut. Raises `OSError`."""
        try:
            self._sync(self._data)
        except OSError:
            # Linux keeps the pages that it could not write, as clean ones. `erase` must not take them for the disk's.
            os.posix_fadvise(self._data, 0, 0, os.POSIX_FADV_DONTNEED)
            raise

    def sync_zeros(self) -> None:
        """As `sync_data`, after an erasure. That counts only if the disk is still this agent's. Raises `OSError`."""
        self.sync_data()
        self.claim.check()
        self.claim.guard()

    def sync_records(self) -> None:
        """Make the writes of records survive a power cut. Raises `OSError`; they must then be written again."""
        self._sync(self._records)

    def close(self) -> None:
        """Close all files, which releases the lock so that another agent can use the folder."""
        while self._files:
            with contextlib.suppress(OSError):
                os.close(self._files.pop())

    def __del__(self) -> None:
        """Close when a thread that was stuck on a hung disk drops the last reference."""
        self.close()

    @contextlib.contextmanager
    def explained(self) -> Iterator[None]:
        """On an error in the block, close the files and raise a `SettingsError` that says why the disk is unusable."""
        try:
            yield
        except SettingsError as error:
            self.close()
            raise type(error)(f"--disk {self.path}: {error}") from None
        except OSError as error:
            self.close()
            raise SettingsError(f"--disk {self.path}: {why_unusable(error, self.size_bytes)}") from None

    # --- internals -------------------------------------------------------------------------------------------------
    def _open(self) -> None:
        with contextlib.suppress(FileExistsError):
            os.mkdir(self.path / FOLDER, 0o700)
        self._folder = os.open(self.path / FOLDER, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        self._files.append(self._folder)
        owner = os.fstat(self._folder).st_uid
        if owner != os.getuid() and owner != self._owner_of_new_files():
            raise SettingsError(
                f"its directory {FOLDER!r} belongs to user {owner}, not to the agent's user: chown it, or use another"
            )

        head = self._head = self._file("head")
        try:
            fcntl.flock(head, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):  # SMB reports a held lock as EACCES
            raise DiskInUseError("another agent uses it: give each agent its own directory") from None

        header = os.pread(head, 4096, 0).rstrip(b"\0")  # a power cut may keep a new file's size without its bytes
        record.check_head(header)
        self._records = self._file("records")
        self._data = self._direct = self._file("data")
        self._locks_all_files = mount_of(self.path).kind == "nfs4"
        self._share_lock(self._records)
        self._share_lock(self._data)

        if not header:
            _write(head, 0, memoryview(record.HEAD))
            os.fdatasync(head)
            with contextlib.suppress(OSError):  # not every file system can sync a directory
                os.fsync(self._folder)

    def _owner_of_new_files(self) -> int | None:
        """A file server may map the agent's user to another. None if the agent may not create a file."""
        name = f".owner.{secrets.token_hex(8)}"
        try:
            file = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=self._folder)
        except PermissionError:
            return None

        try:
            return os.fstat(file).st_uid
        finally:
            os.close(file)
            os.unlink(name, dir_fd=self._folder)

    def _share_lock(self, file: int) -> None:
        """NFS 4 fails the I/O of a file whose lock has expired (fcntl(2), "Lost locks"). That also stops the writes
        that were under way when a partition began, which no check of `claim` can."""
        if self._locks_all_files:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def _reopen(self, file: int, name: str, flags: int) -> None:
        """Open a file anew under the same descriptor, which other threads may be using."""
        try:
            os.fdatasync(file)
        except OSError:
            self._with_lost_writes.add(file)

        opened = os.open(name, flags | os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._folder)
        try:
            os.dup2(opened, file, inheritable=False)
        finally:
            os.close(opened)

    def _sync(self, file: int) -> None:
        if file in self._with_lost_writes:
            self._with_lost_writes.remove(file)
            raise OSError(errno.EIO, "writes were lost with the lock")
        os.fdatasync(file)

    def _take_room(self, old_bytes: int) -> None:
        """Preallocate all space, so that a full file system is noticed at startup and not under load."""
        records_bytes = self.size_bytes // BYTES_PER_RECORD * record.RECORD_BYTES + PAGE
        if max(old_bytes, os.fstat(self._data).st_blocks * 512) < self.size_bytes:
            try:
                # A file that grows with its writes is short at every start, and must open on a full file system too.
                if self._allocate(old_bytes) or not old_bytes:
                    self._check_spare_room(records_bytes)
            except OSError:
                os.ftruncate(self._data, old_bytes)  # free a partial allocation
                raise

        with contextlib.suppress(OSError):  # a folder that fills its file system to the last byte must still open
            syscalls.reserve_space(self._records, records_bytes)

        with contextlib.suppress(OSError):
            self._direct = self._file("data", os.O_DIRECT)
            self._share_lock(self._direct)
            self._try_direct()
            self.is_direct = True

    def _allocate(self, old_bytes: int) -> bool:
        """Reserve the data file's space. Returns False if the file system cannot: glibc would write to every block.

        The file gets its full size only where `erase` can skip the unwritten part. Elsewhere it grows with its writes.
        """
        if old_bytes < PAGE:
            os.ftruncate(self._data, PAGE)  # for `_try_direct`

        try:
            syscalls.reserve_space(self._data, PAGE)
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP:
                self._check_size_limit()
                return False

        if self._reports_holes():
            os.posix_fallocate(self._data, 0, self.size_bytes)
        else:
            self._check_size_limit()
            syscalls.reserve_space(self._data, self.size_bytes)
        return True

    def _check_size_limit(self) -> None:
        """A file that grows with its writes would otherwise reach the limit only under load."""
        try:
            with self._probe_file() as file:
                os.ftruncate(file, self.size_bytes)
        except OSError as error:
            if error.errno == errno.EFBIG:
                raise

    def _reports_holes(self) -> bool:
        """Whether ``SEEK_DATA`` skips space that is reserved but unwritten. Without support, all of a file is data."""
        try:
            with self._probe_file() as file:
                os.posix_fallocate(file, 0, PAGE)
                os.lseek(file, 0, os.SEEK_DATA)
        except OSError as error:
            return error.errno == errno.ENXIO
        return False

    @contextlib.contextmanager
    def _probe_file(self) -> Iterator[int]:
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        file = os.open(".probe", flags, 0o600, dir_fd=self._folder)
        try:
            yield file
        finally:
            os.close(file)
            os.unlink(".probe", dir_fd=self._folder)

    def _check_spare_room(self, records_bytes: int) -> None:
        system = os.fstatvfs(self._data)
        taken_bytes = os.fstat(self._records).st_blocks * 512
        needed_bytes = max(records_bytes - taken_bytes, 0) + SPARE_BYTES
        if system.f_blocks and system.f_bavail * system.f_frsize < needed_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _file(self, name: str, flags: int = 0) -> int:
        flags |= os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        file = os.open(name, flags, 0o600, dir_fd=self._folder)
        self._files.append(file)
        if not stat.S_ISREG(os.fstat(file).st_mode):
            raise SettingsError(f"its {name!r} is not a regular file")
        return file

    def _try_direct(self) -> None:
        """Some file systems accept ``O_DIRECT`` but refuse the I/O. So test it by rewriting the first page."""
        page = aligned_buffer(PAGE)
        _read(self._direct, 0, page)
        self.claim.guard()
        _write(self._direct, 0, page)


def aligned_buffer(size_bytes: int) -> memoryview:
    """Zeroed memory for direct I/O, which is freed with its last view.

    Closing it explicitly would turn an I/O error into a `BufferError`, because the error's traceback holds a view.
    """
    return memoryview(mmap.mmap(-1, size_bytes))


def _read(file: int, offset: int, into: memoryview) -> None:
    while len(into):
        count = os.preadv(file, [into], offset)
        if not count:
            raise OSError(errno.EIO, "the file was truncated")
        into = into[count:]
        offset += count


def _write(file: int, offset: int, data: memoryview) -> None:
    while len(data):
        count = os.pwrite(file, data, offset)
        data = data[count:]
        offset += count


def why_unusable(error: OSError, size_bytes: int) -> str:
    """What an error while opening a disk means, and what to do."""
    if error.errno == errno.EFBIG:
        limit = "its file size limit (ulimit -f, or max_file_size of CephFS)"
        return f"{limit} is below {size_bytes / GIB:.1f} GiB: raise that limit, or use a smaller size"
    if error.errno in NO_SPACE:
        return f"not enough free space for {size_bytes / GIB:.1f} GiB: use a smaller size"
    if error.errno == errno.ENOENT:
        return "no such directory: create it, or mount the disk first"
    if error.errno in (errno.ELOOP, errno.ENOTDIR):
        return f"its {FOLDER!r} is a symlink or a file, and must be a directory"
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return f"this user cannot write there ({error.strerror})"
    if error.errno in (errno.ENOLCK, errno.ENOSYS):
        return "its file system grants no lock: mount it with flock, or use another"
    return f"it cannot be used: {error.strerror}"
