"""The held chunks of one store by key, and the parent-child links between them. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

from kvmesh.store.chunk import Chunk

WALKED_MAX: Final = 32
"""When a piece of a chain is used, at most this many of its ancestors are marked as used immediately."""


class Chains:
    """Indexes the held chunks by key, and maintains each chunk's number of children (`Chunk.followers`)."""

    def __init__(self) -> None:
        self.chunks: dict[bytes, Chunk] = {}
        self._orphans: Counter[bytes] = Counter()
        """For each parent key that is not held itself, the number of its held children."""

    def followers(self, key: bytes) -> int:
        """How many held chunks have `key` as their parent, whether or not that is held."""
        chunk = self.chunks.get(key)
        return self._orphans[key] if chunk is None else chunk.followers

    def add(self, chunk: Chunk) -> None:
        """Index a newly admitted chunk, and link it to its parent."""
        if self._closes_cycle(chunk):
            chunk.parent = b""

        chunk.followers = self._orphans.pop(chunk.key, 0)
        self.chunks[chunk.key] = chunk

        parent = self.chunks.get(chunk.parent)
        if parent is None:
            self._orphans[chunk.parent] += 1
        else:
            parent.followers += 1
            chunk.parent = parent.key  # sharing the parent's key object saves 80 bytes per chunk

    def remove(self, chunk: Chunk) -> None:
        """Remove a chunk from the index, and unlink it from its parent."""
        del self.chunks[chunk.key]
        if chunk.followers:
            self._orphans[chunk.key] = chunk.followers

        parent = self.chunks.get(chunk.parent)
        if parent is not None:
            parent.followers -= 1
        elif self._orphans[chunk.parent] > 1:
            self._orphans[chunk.parent] -= 1
        else:
            del self._orphans[chunk.parent]

    def with_prefixes(self, keys: Iterable[bytes]) -> list[Chunk]:
        """The held chunks of `keys` and their prefixes, each before its parent."""
        chunks, _ = self._walk(keys, None)
        return chunks

    def with_near_prefixes(self, keys: Iterable[bytes], piece: Container[bytes]) -> tuple[list[Chunk], bool]:
        """As `with_prefixes`, but a prefix ends after `WALKED_MAX` chunks that are not in `piece`. Also returns
        whether one was cut short."""
        return self._walk(keys, piece)

    def _walk(self, keys: Iterable[bytes], piece: Container[bytes] | None) -> tuple[list[Chunk], bool]:
        met: set[bytes] = set()
        found: list[Chunk] = []
        is_cut = False
        for key in keys:
            if key in met or (chunk := self.chunks.get(key)) is None:
                continue
            if chunk.parent in met:  # the usual case, for keys in prompt order
                met.add(key)
                found.append(chunk)
                continue

            line = []
            walked = 0
            for ancestor in lineage(self.chunks, key, met):
                line.append(ancestor)
                if piece is not None and ancestor.key not in piece:
                    walked += 1
                if walked > WALKED_MAX:
                    is_cut = True
                    break
            found += reversed(line)

        found.reverse()
        return found, is_cut

    def _closes_cycle(self, chunk: Chunk) -> bool:
        """Whether adding `chunk` would create a cycle of parent links.

        Clients choose the keys, so that is possible. No chunk in a cycle could be evicted, since each has a child.
        """
        if chunk.parent == chunk.key:
            return True
        if chunk.key not in self._orphans:
            return False
        return any(ancestor.parent == chunk.key for ancestor in lineage(self.chunks, chunk.parent, set()))


def lineage(chunks: Mapping[bytes, Chunk], key: bytes, met: set[bytes]) -> Iterator[Chunk]:
    """Yield the chunk `key` and then its ancestors, stopping at a chunk that is missing or already in `met`.

    Adds the yielded keys to `met`.
    """
    while key not in met and (chunk := chunks.get(key)) is not None:
        met.add(key)
        yield chunk
        key = chunk.parent
