"""A client's mappings of the arena, one of which it registers with CUDA. They need no torch: every client has them."""

from __future__ import annotations

import mmap
import os
from typing import NamedTuple

from kvmesh.protocol.arena import Arena


class PinnedArena(Arena):
    """A writable mapping that knows how much of the arena is allocated, and in which pages."""

    def __init__(self, fd: int, size_bytes: int) -> None:
        super().__init__(fd, size_bytes, writable=True, tracks_allocation=True)
        self.huge_page_bytes = huge_page_bytes(fd)


def huge_page_bytes(fd: int) -> int:
    """The size of a memfd's huge pages; 0 if it has ordinary ones.

    This queries the kernel, so it works with agents of every release. It takes the file system's block size: the file's
    own is also that of transparent huge pages, which can be registered in parts.
    """
    try:
        page_bytes = os.fstatvfs(fd).f_bsize
    except OSError:  # a sandbox may refuse it
        return 0
    return page_bytes if page_bytes > mmap.PAGESIZE else 0


class Mappings(NamedTuple):
    """A client's three memory mappings of the agent's arena (its shared-memory cache)."""

    writable: Arena
    """The read-write mapping, through which a put fills its reserved chunks."""
    readable: Arena
    """The read-only mapping, which backs the tensors that a get returns."""
    pinned: PinnedArena
    """The mapping for GPU copies (`kvmesh.client.gpu.cuda`). It uses only address space until the first copy."""
