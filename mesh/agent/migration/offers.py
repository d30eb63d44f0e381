"""The code that drains and spills share: the holder offers a batch of chunks, and the receiver pulls them."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from typing import Final

import msgspec

from kvmesh.agent.fetch.directory import Directory
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.provenance.facts import Named
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.base.units import MIB
from kvmesh.cost.estimates import FetchRequest
from kvmesh.discovery.journal.index import Run
from kvmesh.protocol.queries.migration import ADOPTED_CHUNKS_MAX, AdoptQuery

BATCH_BYTES: Final = 64 * MIB
"""The size limit of one offer, unless a single chunk is larger."""
KEYS_AT_ONCE: Final = 2048
"""The number of chunk keys per message, when a drain verifies its result."""
ANSWER_S: Final = 0.25
"""The part of an offer's time limit that is reserved for its response."""


def continues(batch: Sequence[Chunk], chunk: Chunk, bytes_max: float = BATCH_BYTES) -> bool:
    """Whether `chunk` can be appended to `batch`: it continues the same chain, within the batch's size limits."""
    last = batch[-1]
    count = len(batch)
    is_next = (last.key, last.space_id, last.size_bytes) == (chunk.parent, chunk.space_id, chunk.size_bytes)
    return is_next and count < ADOPTED_CHUNKS_MAX and (count + 1) * chunk.size_bytes <= bytes_max


def facts_of(held: HeldChunks, chunks: Sequence[Chunk]) -> list[bytes]:
    """The provenance that the receiver needs to purge these chunks."""
    names = held.provenance.shown.by_label([bytes(chunk.key) for chunk in chunks])
    facts: list[object] = [Named(name, named_keys) for name, named_keys in names.items()]

    origin = held.provenance.origins.get(chunks[0].space_id)
    if origin is not None:
        facts.append(origin)
    return list(map(msgspec.json.encode, facts))


async def pull(
    fetcher: Fetcher,
    directory: Directory,
    owner: Hashable,
    keys: Sequence[bytes],
    offer: AdoptQuery,
    deadline: float,
    *,
    is_transient: bool,
    evicts_kept: bool,
) -> None:
    """Fetch `keys` from the node that offered them. `owner` must be registered with the store. `is_transient` and
    `evicts_kept`: see `FetchRequest`."""
    request = FetchRequest(
        offer.space_id, offer.chunk_bytes, 1, deadline, is_transient=is_transient, evicts_kept=evicts_kept
    )
    with directory.told(keys, [Run(offer.node, len(keys), "ram", 0)]), directory.crossing_zones():
        flights = fetcher.fetch(owner, keys, request)

    landed = asyncio.Event()
    try:
        for flight in flights.values():
            if not flight.is_done:
                landed.clear()
                flight.watchers.append(landed.set)
                await landed.wait()
    finally:
        for flight in flights.values():
            if not flight.is_done:
                fetcher.flights.leave(owner, flight)
