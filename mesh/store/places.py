"""The positions of a prompt's prefix, for a prompt that has several chains (`Chunk.place`).

A new chunk must not evict the prefix of another shard or kind of layers of its own prompt, so its eviction needs the
places of its whole prefix. Collecting them for each put would make a save quadratic in the prompt's length. So the set
is built once, and passed on from each chunk to the next. Sans-IO.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from kvmesh.store.chains import lineage
from kvmesh.store.chunk import Chunk

CHAINS_MAX: Final = 128
"""Chains that are being saved at once: 16 prompts at TP 8. A further one has its places collected again."""


class PrefixPlaces:
    """The prefix positions of the chains being saved to one store, whose held chunks are `chunks`."""

    def __init__(self, chunks: Mapping[bytes, Chunk]) -> None:
        self._chunks = chunks
        self._by_end: dict[bytes, set[int]] = {}

    def extend(self, parent: bytes, key: bytes, place: int) -> None:
        """Record that the chunk `key`, at `place`, follows `parent`."""
        places = self._by_end.pop(parent, None)
        if places is not None:
            places.add(place)
            self._by_end[key] = places

    def up_to(self, key: bytes, held_end: bytes, named: Collection[int]) -> set[int]:
        """The places of the chunk `key` and its prefix. `held_end`: the last chunk of that prefix that is not merely
        reserved. `named`: the places that the writer has named, at least those after `held_end`."""
        places = self._by_end.get(key)
        if places is None:
            places = self._by_end[key] = {*named, *(chunk.place for chunk in lineage(self._chunks, held_end, set()))}

        if len(self._by_end) > CHAINS_MAX:
            del self._by_end[next(iter(self._by_end))]
        return places
