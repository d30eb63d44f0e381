"""Eviction victim search: filters a ranking of chunks down to those that may be evicted, in order. No I/O.

A chunk is useless without its prefix. So whatever the ranking says, a chunk is yielded only after all its children, and
the ancestors of a chunk that must stay are never yielded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping

from kvmesh.agent.store.chains import lineage
from kvmesh.agent.store.chunk import Chunk


class VictimSearch:
    """The state of one search. Leased chunks are never victims.

    `held_back`: chunks that an earlier search skipped because they still had children.
    `prefix_end`: the key of a chunk that must stay, along with its ancestors.
    `places`: prompt positions (`Chunk.place`) whose chunks must stay.
    """

    def __init__(
        self, chunks: Mapping[bytes, Chunk], held_back: Container[Chunk], prefix_end: bytes, places: Container[int]
    ) -> None:
        self.spared: list[bytes] = []
        """The keys that were passed over because they must stay."""
        self.waiting: dict[Chunk, None] = {}
        """Chunks whose turn in the ranking has come, but that have a child which was not yielded yet."""
        self._held_back = held_back
        self._chunks = chunks
        self._prefix_end = prefix_end
        self._places = places
        self._needed: set[bytes] = set()
        self._prefix: set[Chunk] | None = None
        self._seen: set[Chunk] = set()
        self._listed_followers: Counter[bytes] = Counter()

    def victims(self, ranking: Iterable[Chunk]) -> Iterator[Chunk]:
        """Yield the evictable chunks of `ranking`, children before their parents. `ranking` may contain duplicates."""
        for chunk in ranking:
            if chunk in self._seen:
                continue
            self._seen.add(chunk)

            if chunk.copies:  # a chunk that is being copied is about to go, so it does not hold back its prefix
                yield from self._freed_prefix(chunk)
            elif self._must_stay(chunk):
                continue
            elif chunk.followers > self._listed_followers[chunk.key] and not chunk.is_transient:
                self.waiting[chunk] = None
            else:
                yield chunk
                yield from self._freed_prefix(chunk)

    def _freed_prefix(self, chunk: Chunk) -> Iterator[Chunk]:
        """Count `chunk` as yielded, and yield the ancestors that were waiting only for it."""
        while True:
            self._listed_followers[chunk.parent] += 1
            parent = self._chunks.get(chunk.parent)
            if parent is None or parent.followers > self._listed_followers[parent.key]:
                return

            is_due = parent in self.waiting or (parent in self._held_back and parent not in self._seen)
            if not is_due or parent.copies or self._must_stay(parent):
                return

            self.waiting.pop(parent, None)
            self._seen.add(parent)
            yield parent
            chunk = parent

    def _must_stay(self, chunk: Chunk) -> bool:
        if chunk.key in self._needed:
            return True
        if not chunk.is_evictable or (chunk.place and chunk.place in self._places):
            self._spare(chunk.key)
            return True

        may_be_in_prefix = chunk.followers or chunk.key == self._prefix_end
        if may_be_in_prefix and self._is_in_prefix(chunk):
            self._spare(self._prefix_end)
        return chunk.key in self._needed

    def _is_in_prefix(self, chunk: Chunk) -> bool:
        if self._prefix is None:
            self._prefix = set(lineage(self._chunks, self._prefix_end, set()))
        return chunk in self._prefix

    def _spare(self, key: bytes) -> None:
        self.spared.append(key)
        for _ in lineage(self._chunks, key, self._needed):
            pass
        self._needed.add(key)
