"""The arena: the node's shared memory, one memfd that the agent and its engines map.

The agent creates it and passes the file descriptor to each client. The transport sends the very bytes that an engine
wrote there. The memfd is sealed against growing and shrinking: if a process could shrink it, the others would crash.

Clients map it twice: writable, to fill reserved extents, and read-only, for the views of a hit. A chunk never changes.
So a stray write to a view must crash the engine that made it, and not change the cache for all others.

Owns the mapping. Knows nothing of chunks, and does not control which bytes a process may use.
"""

from __future__ import annotations

import contextlib
import errno
import os

import numpy as np

from kvmesh.transport import syscalls
from kvmesh.transport.errors import SettingsError


class Arena:
    """`size_bytes` bytes of shared memory, mapped into this process."""

    def __init__(self, fd: int, size_bytes: int, *, writable: bool) -> None:
        """Maps `fd`. The caller closes it."""
        self.size_bytes = size_bytes
        self._fd = -1
        try:
            self._map = syscalls.map_arena(fd, size_bytes, writable=writable)
        except OSError as error:
            raise SettingsError(_no_room(size_bytes, error)) from error
        self.address = int(np.frombuffer(self._map, np.uint8).ctypes.data)
        """Where the mapping begins in this process."""
        self._bytes = memoryview(self._map)

    @classmethod
    def create(cls, size_bytes: int) -> Arena:
        """A new arena. Its pages take memory when they are first written. Raises `SettingsError` if the kernel has no
        room for it."""
        fd = -1
        try:
            fd = syscalls.memfd_create("kvmesh-arena", syscalls.MFD_CLOEXEC | syscalls.MFD_ALLOW_SEALING)
            os.ftruncate(fd, size_bytes)
            syscalls.seal_size(fd)
            arena = cls(fd, size_bytes, writable=True)
        except OSError as error:
            if fd >= 0:
                os.close(fd)
            raise SettingsError(_no_room(size_bytes, error)) from None
        except SettingsError:
            os.close(fd)
            raise
        arena._fd = fd
        syscalls.interleave(arena.address, size_bytes)
        return arena

    def fileno(self) -> int:
        """The memfd, to pass it to a client. Only an arena that this process created has one."""
        assert self._fd >= 0
        return self._fd

    def view(self, offset: int, size_bytes: int) -> memoryview:
        """The bytes of one extent, without a copy."""
        assert 0 <= offset <= self.size_bytes - size_bytes
        return self._bytes[offset : offset + size_bytes]

    def close(self) -> None:
        """Unmap. If views are still alive, the mapping is removed with the last of them."""
        # A memoryview or mmap with exports refuses to close. The exports keep the mapping, and free it at their end.
        with contextlib.suppress(BufferError):
            self._bytes.release()
            self._map.close()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _no_room(size_bytes: int, error: OSError) -> str:
    if error.errno in (errno.ENOMEM, errno.EINVAL, errno.EFBIG, errno.ENOSPC):
        return f"the kernel has no room for an arena of {size_bytes} bytes ({error.strerror}): use a smaller --memory"
    return f"the arena cannot be made: {error.strerror}"
