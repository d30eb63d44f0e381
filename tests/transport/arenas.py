"""A source of chunks in an arena that another process can map, for the tests of one-sided reads."""

from __future__ import annotations

from dataclasses import dataclass

from kvmesh.store.arena import Arena
from kvmesh.transport.interface import Region
from kvmesh.transport.limits import MIB
from tests.transport.ends import Chunks, CountedLease

ARENA_BYTES = 512 * MIB
"""Large enough for every test. Pages use memory only once they are written."""


@dataclass
class ArenaLease:
    """Wraps a `CountedLease` with the chunk's location in the arena."""

    behind: CountedLease
    buffer: memoryview
    offset: int

    @property
    def checksum(self) -> int:
        return self.behind.checksum

    def release(self) -> None:
        self.behind.release()


class MappedChunks:
    """Wraps a `Chunks` source, and copies each chunk into an arena on first use."""

    def __init__(self, behind: Chunks, size_bytes: int = ARENA_BYTES) -> None:
        self.behind = behind
        self.arena = Arena.create(size_bytes)
        self.region = Region(self.arena.fileno(), self.arena.address, size_bytes)
        self._placed: dict[bytes, tuple[int, int]] = {}
        self._next = 0
        if hasattr(behind, "bring"):
            self.bring = behind.bring

    def view(self, key: bytes) -> memoryview:
        """A view of the chunk `key` in the arena, where it is copied on first use."""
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
