"""The eviction policy. To try another one, implement `EvictionOrder`, and return it from `new_order`.

Memory, disks, each tenant under ``--quota`` and `kvmesh replay` all use `new_order`. A policy only ranks chunks, and is
free to choose any order. `kvmesh.store.eviction` skips the chunks that must stay, evicts a chunk only after its
children, and applies the rules for quotas and duplicates.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Protocol

from kvmesh.store.chunk import Chunk


class EvictionOrder(Protocol):
    """The chunks of a store that are neither pinned nor retained, in the order of their eviction."""

    def add(self, chunk: Chunk) -> None:
        """Start ranking a chunk that was just admitted, or whose pin or retention has ended."""

    def remove(self, chunk: Chunk) -> None:
        """Stop ranking a chunk that was removed, pinned or retained."""

    def used(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        """These chunks are in use; a prompt's last chunk comes first.

        `is_hit`: a request has found them in the cache. Otherwise they were just written, or are the prefix of chunks
        that must stay, which says nothing about their popularity.
        """

    def victims(self) -> Iterator[Chunk]:
        """All chunks, the next victim first. Called for each eviction. Nothing changes while the iterator is used."""


class LruOrder:
    """Evicts the least recently used chunk first. Within a prompt, the last chunk is evicted first."""

    def __init__(self) -> None:
        self._chunks: OrderedDict[Chunk, None] = OrderedDict()

    def add(self, chunk: Chunk) -> None:
        self._chunks[chunk] = None

    def remove(self, chunk: Chunk) -> None:
        del self._chunks[chunk]

    def used(self, chunks: Sequence[Chunk], *, is_hit: bool) -> None:
        for chunk in chunks:
            self._chunks.move_to_end(chunk)

    def victims(self) -> Iterator[Chunk]:
        return iter(self._chunks)


def new_order() -> EvictionOrder:
    """An empty order of the policy in use."""
    return LruOrder()
