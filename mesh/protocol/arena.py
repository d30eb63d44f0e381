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
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import numpy as np

from kvmesh.base import syscalls
from kvmesh.base.errors import SettingsError
from kvmesh.base.limits import EXTENT_ALIGNMENT_BYTES
from kvmesh.base.units import MIB
from kvmesh.transport import numa

FAULT_AROUND_BYTES: Final = 64 * 1024
"""How much Linux maps with one read fault, by default."""


class Arena:
    """`size_bytes` bytes of shared memory, mapped into this process."""

    def __init__(self, fd: int, size_bytes: int, *, writable: bool, tracks_allocation: bool = False) -> None:
        """Maps `fd`, which the caller closes. `tracks_allocation`: keep a duplicate of `fd`, for `allocated_bytes`."""
        self.size_bytes = size_bytes
        self._fd = self._tracked_fd = -1
        self._allocated_bytes = 0
        self.registered_bytes = 0
        """The number of leading bytes of this mapping that are registered with CUDA, and thus already faulted in."""

        try:
            self._map = syscalls.map_arena(fd, size_bytes, writable=writable)
            if tracks_allocation:
                self._tracked_fd = os.dup(fd)
                weakref.finalize(self, os.close, self._tracked_fd).atexit = False
        except OSError as error:
            raise SettingsError(_no_room(size_bytes, error)) from error

        self.address = int(np.frombuffer(self._map, np.uint8).ctypes.data)
        """Where the mapping begins in this process."""
        self._bytes = memoryview(self._map)

    @classmethod
    def create(cls, size_bytes: int, *, huge_pages: bool = False) -> Arena:
        """A new arena. Its pages take memory when they are first written. Huge pages are allocated at once, and the
        size is rounded up to whole ones. Raises `SettingsError` if the kernel has no room for it."""
        flags = syscalls.MFD_CLOEXEC | syscalls.MFD_ALLOW_SEALING
        if huge_pages:
            flags |= syscalls.MFD_HUGETLB

        with contextlib.ExitStack() as stack:
            try:
                fd = syscalls.memfd_create("kvmesh-arena", flags)
                stack.callback(os.close, fd)
                if huge_pages:
                    size_bytes = _allocate_huge_pages(fd, size_bytes)
                os.ftruncate(fd, size_bytes)
                syscalls.seal_size(fd)
            except OSError as error:
                if huge_pages:
                    raise SettingsError(f"--huge-pages does not work here ({error.strerror}): omit it") from None
                raise SettingsError(_no_room(size_bytes, error)) from None
            arena = cls(fd, size_bytes, writable=True)
            stack.pop_all()

        arena._fd = fd
        numa.interleave(arena.address, size_bytes, numa.read_layout())
        return arena

    def fileno(self) -> int:
        """The memfd, to pass it to a client. Only an arena that this process created has one."""
        assert self._fd >= 0
        return self._fd

    def allocated_bytes(self) -> int:
        """The number of leading bytes that are backed by physical memory.

        A later page is charged to the memory usage of the first process that touches it.

        This queries the kernel, not the agent, so it works with agents of every release. Huge pages have no holes.
        """
        assert self._tracked_fd >= 0
        if self._allocated_bytes < self.size_bytes:
            try:
                self._allocated_bytes = os.lseek(self._tracked_fd, self._allocated_bytes, os.SEEK_HOLE)
            except OSError:  # some sandboxes do not support SEEK_HOLE
                self._allocated_bytes = self.size_bytes
        return self._allocated_bytes

    def view(self, offset: int, size_bytes: int) -> memoryview:
        """The bytes of one extent, without a copy."""
        assert 0 <= offset <= self.size_bytes - size_bytes
        return self._bytes[offset : offset + size_bytes]

    def copy(self, source: int, target: int, size_bytes: int) -> None:
        """Copy bytes from one offset to another."""
        self._map.move(target, source, size_bytes)

    def zero(self, offset: int, size_bytes: int) -> None:
        """Overwrite bytes with zeros. Releases the GIL, unless they are few."""
        np.frombuffer(self.view(offset, size_bytes), np.uint8).fill(0)

    def map_pages(self, offset: int, size_bytes: int) -> None:
        """Prefault the pages of an extent before they are written.

        Otherwise the first write to each page faults, which costs four times as much as copying the page. This uses
        reads, since a read fault also maps the neighbouring pages (fault-around).
        """
        if size_bytes >= 2 * FAULT_AROUND_BYTES:
            np.frombuffer(self.view(offset, size_bytes), np.uint8)[::FAULT_AROUND_BYTES].max()

    def close(self) -> None:
        """Unmap. If views are still alive, the mapping is removed with the last of them."""
        # A memoryview or mmap cannot be closed while it has exported buffers. The last of them frees the mapping.
        with contextlib.suppress(BufferError):
            self._bytes.release()
            self._map.close()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _allocate_huge_pages(fd: int, size_bytes: int) -> int:
    """Preallocate huge pages for `size_bytes`, and return their total size in bytes.

    The reservation that mmap makes is not enough: a cgroup limit is enforced only at the first write, where it would
    kill an engine with SIGBUS.
    """
    page_bytes = os.fstat(fd).st_blksize
    pages = -(-size_bytes // page_bytes)

    try:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(_spread_huge_pages, fd, pages * page_bytes, page_bytes).result()
    except OSError as error:
        raise SettingsError(
            f"--huge-pages: the host memory cache needs {pages} huge pages of {page_bytes // MIB} MiB, and got "
            f"{os.fstat(fd).st_blocks * 512 // page_bytes} ({error.strerror}): raise the sysctl vm.nr_hugepages and "
            "the container's limits of huge pages and of memory, or use a smaller --memory"
        ) from None
    return pages * page_bytes


def _spread_huge_pages(fd: int, size_bytes: int, page_bytes: int) -> None:
    """Allocate huge pages, from the sockets in turn. Changes the calling thread's NUMA policy, which they follow."""
    layout = numa.read_layout()
    stripe_bytes = max(numa.STRIPE_BYTES, page_bytes)

    if layout.must_bind or layout.needs_stripes:
        for stripe, offset in enumerate(range(0, size_bytes, stripe_bytes)):
            if layout.must_bind:
                numa.bind_thread([layout.socket_of(stripe)])
            with numa.on_socket_of(stripe, layout), contextlib.suppress(OSError):  # that socket has no more
                os.posix_fallocate(fd, offset, min(stripe_bytes, size_bytes - offset))

    # The pages that are still missing may come from any node.
    numa.interleave_thread(layout)
    os.posix_fallocate(fd, 0, size_bytes)


def _no_room(size_bytes: int, error: OSError) -> str:
    if error.errno in (errno.ENOMEM, errno.EINVAL, errno.EFBIG, errno.ENOSPC):
        return f"cannot allocate {size_bytes} bytes of host memory cache ({error.strerror}): use a smaller --memory"
    return f"cannot create the host memory cache: {error.strerror}"


def page_aligned(size_bytes: int) -> int:
    """`size_bytes` rounded up to whole pages, which is the size of the extent that stores that many bytes."""
    return -(-size_bytes // EXTENT_ALIGNMENT_BYTES) * EXTENT_ALIGNMENT_BYTES
