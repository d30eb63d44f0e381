"""The results of puts and lookups, as plain data."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class PutResult:
    """What happened to the chunks of one put."""

    stored: int
    """New in this node."""
    existed: int
    """Held already, or just being written by another client. Nothing was copied."""
    refused: int
    """No room: the arena is full of chunks that are leased, pinned or being written. This is no error."""
    bytes_stored: int


@dataclass(frozen=True, slots=True)
class Lookup:
    """What a get of a chain would probably give, in chunks from its front."""

    local: int
    """Held by this node."""
    chunks: int
    """The same, with the chunks that can be fetched from peers in time, if that is worth it. A get may give fewer."""
    there: Sequence[bool] = ()
    """With `each`: for every chunk of the chain, whether this node or a peer has it, whatever it costs to fetch."""
    fetch_s: Sequence[float] = field(default=(), compare=False)
    """With `each`: for every chunk, the seconds that it adds to a fetch. 0: it is here, or its peer's bandwidth was not
    measured yet. Infinite: no node has it."""
