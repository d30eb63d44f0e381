"""Serves test chunks from an arena (a shared-memory region), for tests of one-sided reads, in which the reader copies
directly from its peer's memory."""

from __future__ import annotations

from dataclasses import dataclass

from kvmesh.base.units import MIB
from kvmesh.protocol.arena import Arena
from kvmesh.transport.interface import Region
from tests.transport.ends import Chunks, CountedLease

ARENA_BYTES = 512 * MIB
"""The size of the shared-memory region for test chunks, enough for every test. Pages use RAM only once written."""


@dataclass
class ArenaLease:
    """A read lease on a chunk in shared memory: a `CountedLease` plus the chunk's buffer and offset in that memory."""

    behind: CountedLease
    buffer: memoryview
    offset: int

    @property
    def checksum(self) -> int:
        return self.behind.checksum

    def release(self) -> None:
        self.behind.release()


class MappedChunks:
    """A fake chunk store that peers can map: it copies each chunk of `behind` into shared memory on first use."""

    def __init__(self, behind: Chunks, size_bytes: int = ARENA_BYTES) -> None:
        self.behind = behind
        self.arena = Arena.create(size_bytes)
        self.region = Region(self.arena.fileno(), self.arena.address, size_bytes)
        self._placed: dict[bytes, tuple[int, int]] = {}
        self._next = 0
        if hasattr(behind, "bring"):
            self.bring = behind.bring

    def view(self, key: bytes) -> memoryview:
        """A view of the chunk `key` in shared memory. The first call copies the chunk there."""
        if key not in self._placed:
            content = self.behind.held[key]
            self._placed[key] = self._next, len(content)
            self.arena.view(*self._placed[key])[:] = content
            self._next += len(content)
        return self.arena.view(*self._placed[key])

    def lend(self, key: bytes) -> ArenaLease | None:
        lease = self.behind.lend(key)
        if lease is None:
            return None
        return ArenaLease(lease, self.view(key), self._placed[key][0])

    def suspect(self, key: bytes) -> None:
        self.behind.suspect(key)

    def close(self) -> None:
        self.arena.close()
