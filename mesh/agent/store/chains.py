"""The held chunks of one store by key, and the parent-child links between them. No I/O.

A conversation is not one chain. Nearly every turn leaves *short branches* on it: its tail, and a response that the next
prompt does not repeat. They are useless without the conversation, and must not be taken for other prompts that share
its prefix. `Chains.short_branches` tells them apart.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

from kvmesh.agent.store.chunk import Chunk
from kvmesh.base.bounded import BoundedDict

WALKED_MAX: Final = 32
"""When a piece of a chain is used, at most this many of its ancestors are marked as used immediately."""
BRANCH_SHARE_MAX: Final = 1 / 4
BRANCH_CHUNKS_MAX: Final = 256
"""The short branches of one chunk have at most this share of their prefix's bytes, and this many chunks."""
PROMPT_ENDS_MAX: Final = 1 << 16
"""How many prompt ends wait for their chunks: those of 8,000 requests at TP 8."""


class Chains:
    """Indexes the held chunks by key, and maintains each chunk's list and number of children (`Chunk.followers`)."""

    def __init__(self) -> None:
        self.chunks: dict[bytes, Chunk] = {}
        self._orphans: Counter[bytes] = Counter()
        """For each parent key that is not held itself, the number of its held children."""
        self._first_orphans: dict[bytes, bytes] = {}
        """For the same keys, what would be their `Chunk.first_child`."""
        self._prompt_ends: BoundedDict[bytes, None] = BoundedDict(PROMPT_ENDS_MAX)

    def followers(self, key: bytes) -> int:
        """How many held chunks have `key` as their parent, whether or not that is held."""
        chunk = self.chunks.get(key)
        return self._orphans[key] if chunk is None else chunk.followers

    def children(self, key: bytes) -> Iterator[Chunk]:
        """The held chunks that have `key` as their parent, the newest first."""
        parent = self.chunks.get(key)
        child_key = self._first_orphans.get(key, b"") if parent is None else parent.first_child
        while child_key:
            child = self.chunks[child_key]
            yield child
            child_key = child.next_sibling

    def add(self, chunk: Chunk) -> None:
        """Index a newly admitted chunk, and link it to its parent."""
        if self._closes_cycle(chunk):
            chunk.parent = b""

        if chunk.key in self._prompt_ends:
            del self._prompt_ends[chunk.key]
            chunk.may_end_prompt = True

        chunk.followers = self._orphans.pop(chunk.key, 0)
        chunk.first_child = self._first_orphans.pop(chunk.key, b"")
        self.chunks[chunk.key] = chunk
        self._link(chunk)

    def remove(self, chunk: Chunk) -> None:
        """Remove a chunk from the index, and unlink it from its parent."""
        del self.chunks[chunk.key]
        if chunk.followers:
            self._orphans[chunk.key] = chunk.followers
            self._first_orphans[chunk.key] = chunk.first_child
        self._unlink(chunk)

    def set_parent(self, chunk: Chunk, parent: bytes) -> None:
        """Give a held chunk another parent."""
        self.remove(chunk)
        chunk.parent = parent
        self.add(chunk)

    def note_prompt_end(self, key: bytes) -> None:
        """Record that a request's prompt ends with the chunk `key`, which may be saved later."""
        if key in self.chunks:
            self.chunks[key].may_end_prompt = True
        else:
            self._prompt_ends.put(key, None)

    def short_branches(
        self, fork: bytes, trunk: Container[bytes] = (), *, unused_since_s: float = math.inf
    ) -> list[Chunk] | None:
        """The descendants of the chunk `fork`, except through its children in `trunk`, each before its parent.

        None unless they are short branches: no prompt ends in them, none is pinned or retained, and they are small
        beside their prefix. Chunks that were used after `unused_since_s` count neither as short nor as that prefix.
        """
        if self.followers(fork) > BRANCH_CHUNKS_MAX:
            return None

        branches = [child for child in self.children(fork) if child.key not in trunk]
        for chunk in branches:
            is_wanted = chunk.may_end_prompt or chunk.pinned or chunk.is_kept or chunk.used_s > unused_since_s
            if is_wanted or len(branches) + chunk.followers > BRANCH_CHUNKS_MAX:
                return None
            branches += self.children(chunk.key)

        lacking_bytes = sum(chunk.size_bytes for chunk in branches) / BRANCH_SHARE_MAX
        for ancestor in lineage(self.chunks, fork, set()):
            if lacking_bytes <= 0 or ancestor.used_s > unused_since_s:
                break
            lacking_bytes -= ancestor.size_bytes
        return branches[::-1] if lacking_bytes <= 0 else None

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

    def _link(self, chunk: Chunk) -> None:
        """Make a chunk its parent's first child."""
        parent = self.chunks.get(chunk.parent)
        if parent is None:
            chunk.next_sibling = self._first_orphans.get(chunk.parent, b"")
            self._first_orphans[chunk.parent] = chunk.key
            self._orphans[chunk.parent] += 1
        else:
            chunk.next_sibling = parent.first_child
            parent.first_child = chunk.key
            parent.followers += 1
            chunk.parent = parent.key  # sharing the parent's key object saves 80 bytes per chunk

        chunk.previous_sibling = b""
        if chunk.next_sibling:
            self.chunks[chunk.next_sibling].previous_sibling = chunk.key

    def _unlink(self, chunk: Chunk) -> None:
        parent = self.chunks.get(chunk.parent)
        if chunk.next_sibling:
            self.chunks[chunk.next_sibling].previous_sibling = chunk.previous_sibling

        if chunk.previous_sibling:
            self.chunks[chunk.previous_sibling].next_sibling = chunk.next_sibling
        elif parent is not None:
            parent.first_child = chunk.next_sibling
        else:
            self._first_orphans[chunk.parent] = chunk.next_sibling

        if parent is not None:
            parent.followers -= 1
        elif self._orphans[chunk.parent] > 1:
            self._orphans[chunk.parent] -= 1
        else:
            del self._orphans[chunk.parent]
            del self._first_orphans[chunk.parent]

    def _closes_cycle(self, chunk: Chunk) -> bool:
        """Whether adding `chunk` would create a cycle of parent links.

        Clients choose the keys, so that is possible. No chunk in a cycle could be evicted, since each has a child.
        """
        if chunk.parent == chunk.key:
            return True
        if chunk.key not in self._orphans:
            return False

        # The ancestors in a cycle are also descendants. A chunk that its children have overtaken in a fetch has few of
        # those, so the walk ends with them, and not at the start of the prompt.
        pairs = zip(lineage(self.chunks, chunk.parent, set()), self._descendants(chunk.key), strict=False)
        return any(ancestor.parent == chunk.key for ancestor, _ in pairs)

    def _descendants(self, key: bytes) -> Iterator[Chunk]:
        parents = [key]
        while parents:
            for child in self.children(parents.pop()):
                yield child
                parents.append(child.key)


def lineage(chunks: Mapping[bytes, Chunk], key: bytes, met: set[bytes]) -> Iterator[Chunk]:
    """Yield the chunk `key` and then its ancestors, stopping at a chunk that is missing or already in `met`.

    Adds the yielded keys to `met`.
    """
    while key not in met and (chunk := chunks.get(key)) is not None:
        met.add(key)
        yield chunk
        key = chunk.parent
