"""Caches the position ids (`Chunk.place`) of a prompt's prefix, while a prompt with several chains is being saved.

Making room for a new chunk must not evict its own prompt's prefix in another shard or layer type. So the victim search
needs the position ids of the whole prefix. Collecting them for each put would make a save quadratic in the
prompt's length. So the set is built once, and passed on from each chunk to the next. Sans-IO.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from kvmesh.agent.store.chains import lineage
from kvmesh.agent.store.chunk import Chunk

CHAINS_MAX: Final = 128
"""The maximum number of chains whose sets are cached: 16 concurrent saves at TP 8. A set that is dropped is rebuilt."""


class Position(NamedTuple):
    """Where a new chunk is in its prompt."""

    place: int
    """See `Chunk.place`."""
    prefix_places: Collection[int]
    """The position ids up to it, as far as the held chunks of its own chain may not show them."""


UNKNOWN_POSITION: Final = Position(0, ())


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
        """The position ids of the chunk `key` and its ancestors.

        `held_end`: the nearest ancestor that is committed, not merely reserved.
        `named`: the position ids that the writer has sent. They cover at least the chunks after `held_end`.
        """
        places = self._by_end.get(key)
        if places is None:
            places = self._by_end[key] = {*named, *(chunk.place for chunk in lineage(self._chunks, held_end, set()))}

        if len(self._by_end) > CHAINS_MAX:
            del self._by_end[next(iter(self._by_end))]
        return places
