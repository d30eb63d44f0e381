"""Finds the order of a prompt's documents that has the longest cached prefix.

A document hits the prefix cache only if it follows the same text as when it was cached. Retrievers return documents in
varying order, so the prefixes of such prompts rarely match. For callers that accept any order, this module finds one
that hits the cache. The engine prefills the reordered prompt like any other: nothing is approximate.

Pure functions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from kvmesh.keys.namespace import ROOT_KEY, Namespace

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Tokens

LOOKAHEAD_TRIES_MAX: Final = 2048
"""The maximum number of lookahead steps in one search. A step appends a document to others that are too short to
complete a chunk. The number of such sequences grows exponentially, and the search blocks the agent's event loop."""


def best_order(
    space: Namespace,
    front: Tokens,
    documents: Sequence[Tokens],
    run_of: Callable[[Sequence[bytes]], int],
    *,
    keep_last: int = 0,
) -> tuple[list[int], int]:
    """The indexes of `documents` in the best order after the prefix `front`, and how many chunks are cached then.
    Documents that extend no cached prefix keep their relative order. The last `keep_last` documents stay at the end.

    `run_of` returns how many leading chunks of a chain are cached.
    """
    movable = len(documents) - keep_last
    search = _Search(space, front, documents, run_of, movable)
    while search.unplaced and search.cached_chunks == len(search.chain):
        extensions = search.extensions()
        if not extensions:
            break
        search.place(max(extensions, key=lambda extension: extension.cached_chunks))

    return [*search.placed, *search.unplaced, *range(movable, len(documents))], search.cached_chunks


class _Extension(NamedTuple):
    """Documents that make the cached prefix longer if they come next."""

    cached_chunks: int
    indexes: list[int]
    keys: list[bytes]
    """The keys of the chunks that they complete."""
    tail: list[int]


class _Search:
    """The state of a greedy search that builds a prompt by appending documents, chosen from the first `movable`."""

    def __init__(
        self,
        space: Namespace,
        front: Tokens,
        documents: Sequence[Tokens],
        run_of: Callable[[Sequence[bytes]], int],
        movable: int,
    ) -> None:
        self._space = space
        self._documents = documents
        self._run_of = run_of
        self._tries = 0

        self.placed: list[int] = []
        self.unplaced = list(range(movable))
        self.chain = list(space.chain(front))
        self._tail = list(front[len(self.chain) * space.chunk_tokens :])
        """The tokens after the last whole chunk."""
        self.cached_chunks = run_of(self.chain)

    def extensions(self) -> list[_Extension]:
        """Search breadth first for the next documents: a short one may complete no chunk without others after it."""
        space = self._space
        needed_tokens = space.chunk_tokens + space.lookahead_tokens
        parent = self.chain[-1] if self.chain else ROOT_KEY
        extensions: list[_Extension] = []
        # Each entry has documents that complete no chunk, and the tail with their tokens.
        queue: deque[tuple[list[int], list[int]]] = deque([([], self._tail)])

        while queue and not extensions:
            before, tail = queue.popleft()
            if before and self._tries >= LOOKAHEAD_TRIES_MAX:
                break

            for index in self.unplaced:
                if index in before:
                    continue
                if before:
                    self._tries += 1

                first_chunk = [*tail, *self._documents[index][: needed_tokens - len(tail)]]
                if len(first_chunk) < needed_tokens:
                    queue.append(([*before, index], first_chunk))
                elif self._run_of(space.extend(parent, first_chunk)):
                    extension = self._extension(parent, [*before, index], [*tail, *self._documents[index]])
                    if extension.cached_chunks > self.cached_chunks:
                        extensions.append(extension)
        return extensions

    def place(self, extension: _Extension) -> None:
        """Append the documents of `extension` to the prompt."""
        self.cached_chunks = extension.cached_chunks
        self.chain += extension.keys
        self._tail = extension.tail
        self.placed += extension.indexes
        self.unplaced = [index for index in self.unplaced if index not in extension.indexes]

    def _extension(self, parent: bytes, indexes: list[int], tokens: list[int]) -> _Extension:
        keys = self._space.extend(parent, tokens)
        cached_chunks = self._run_of([*self.chain, *keys])
        return _Extension(cached_chunks, indexes, keys, tokens[len(keys) * self._space.chunk_tokens :])
