"""Writes the admissions and evictions of an agent's tiers to its journal, from which peers build their cluster indexes.

Chunks are listed under their namespace without its salt. Their keys already cover the salt, and with a salt for each
user, a page of a snapshot would have a namespace for every few keys, which is several times slower to send and apply.

Changes to the memory tier are deferred to the next event loop iteration, so that pending get requests are served first.
Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Callable, Sequence
from operator import itemgetter

from kvmesh.agent.store.chunk import Chunk
from kvmesh.discovery.journal.journal import Journal
from kvmesh.keys.namespace import Namespace


class JournalWriter:
    """The writer of one agent's journal.

    `base_of`: maps a namespace id to the id of the same namespace without its salt.
    `on_corrupt`: called with the key of each chunk evicted as corrupt.
    """

    def __init__(
        self, journal: Journal, base_of: Callable[[bytes], bytes], on_corrupt: Callable[[bytes], None]
    ) -> None:
        self.unwritten: list[tuple[Chunk, bool]] = []
        """Chunks in memory that are not in the journal yet, and whether they were admitted or evicted."""
        self._journal = journal
        self._base_of = base_of
        self._on_corrupt = on_corrupt

    def memory_changed(self, chunk: Chunk, *, admitted: bool) -> None:
        """Queue an admission or eviction. Slices are left out, since only this node can use them."""
        if chunk.whole:
            return

        if not self.unwritten:
            asyncio.get_running_loop().call_soon(self._flush)
        self.unwritten.append((chunk, admitted))

    def added_to_disk(self, chunks: Sequence[Chunk]) -> None:
        """Record chunks that a disk has stored."""
        self._admit_all(chunks, "disk")

    def removed_from_disks(self, keys: Sequence[bytes]) -> None:
        """Record chunks that no disk has any more."""
        self._journal.evict_all(keys, "disk")

    def added_to_gpu(self, key: bytes, space: Namespace) -> None:
        """Record a chunk that an engine has in its GPU's cache."""
        self._journal.admit(key, self._base_of(space.id_bytes), space.chunk_bytes, "gpu")

    def removed_from_gpu(self, key: bytes) -> None:
        """Record a chunk that has left the GPU's cache."""
        self._journal.evict(key, "gpu")

    def _flush(self) -> None:
        changes = self.unwritten
        self.unwritten = []

        for admitted, group in itertools.groupby(changes, itemgetter(1)):
            chunks = [chunk for chunk, _ in group]
            if admitted:
                self._admit_all(chunks, "ram")
                continue

            self._journal.evict_all([chunk.key for chunk in chunks], "ram")
            for chunk in chunks:
                if chunk.corrupt:
                    self._on_corrupt(chunk.key)

    def _admit_all(self, chunks: Sequence[Chunk], tier: str) -> None:
        keys_by_space: defaultdict[tuple[bytes, int], list[bytes]] = defaultdict(list)
        for chunk in chunks:
            keys_by_space[chunk.space_id, chunk.size_bytes].append(chunk.key)

        for (space_id, size_bytes), keys in keys_by_space.items():
            self._journal.admit_all(keys, self._base_of(space_id), size_bytes, tier)
