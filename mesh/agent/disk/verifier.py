"""Tracks the chunks of one disk that were loaded after an unclean stop, and have not been read since.

A checksum mismatch of such a chunk is no sign of a failing drive. If the disk's writes were not ordered, its extent may
even have the bytes of another tenant's chunk, so a purge has to read all of them.

Runs on the agent's event loop; one of the disk's reader threads does the I/O.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from operator import attrgetter
from typing import Final

from kvmesh.agent.disk.batches import READ_BYTES_MAX, Found, batched, verify_chunks
from kvmesh.agent.disk.record import Consistency
from kvmesh.agent.disk.volume import Volume
from kvmesh.agent.store.chunk import Chunk
from kvmesh.base.turns import in_turns

VERIFIED_AT_ONCE: Final = 512


class Verifier:
    """The unverified chunks of `volume`, which was loaded with the consistency `found`."""

    def __init__(self, volume: Volume, readers: Executor, found: Consistency, table_length: int) -> None:
        self._volume = volume
        self._readers = readers
        self._found = found
        self._unverified = bytearray(table_length)
        """A flag for each record number. A set would take 30 times the memory."""

    def __contains__(self, chunk: Chunk) -> bool:
        return chunk.record < len(self._unverified) and bool(self._unverified[chunk.record])

    @property
    def consistency(self) -> Consistency:
        """What is known of the chunks that the disk still has."""
        return self._found if 1 in self._unverified else Consistency.CLEAN

    def loaded(self, chunks: Sequence[Chunk]) -> None:
        """Note chunks that an earlier run has left."""
        if self._found is not Consistency.CLEAN:
            for chunk in chunks:
                self._unverified[chunk.record] = 1

    def discard(self, chunk: Chunk) -> None:
        """Note that a chunk has matched its checksum, or is being removed."""
        if chunk in self:
            self._unverified[chunk.record] = 0

    async def verify(self, chunks: Sequence[Chunk], on_read: Callable[[Chunk, Found], object]) -> None:
        """Read the unverified ones of `chunks`, up to the first I/O error.

        They are not leased, so `on_read` may get one that has been removed.
        """
        loop = asyncio.get_running_loop()
        async for some in in_turns(chunks, VERIFIED_AT_ONCE):
            unverified = (chunk for chunk in some if chunk in self)
            for batch in batched(unverified, attrgetter("size_bytes"), VERIFIED_AT_ONCE, READ_BYTES_MAX):
                results = await loop.run_in_executor(self._readers, verify_chunks, self._volume, batch)
                for chunk, found in zip(batch, results, strict=True):
                    on_read(chunk, found)
                    if isinstance(found, OSError):
                        return  # or a drive that fails for a moment would lose all its chunks
