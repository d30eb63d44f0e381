"""The batches of reads and writes that a disk's threads run. Handing work to a thread and back costs the event loop
more than the bookkeeping of a chunk, so each call takes several chunks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from kvmesh.agent.disk.record_writer import RecordWriter
from kvmesh.agent.disk.volume import Volume, aligned_buffer
from kvmesh.agent.store.chunk import Chunk
from kvmesh.base.units import MIB
from kvmesh.transport.checksum import checksum
from kvmesh.transport.interface import Want
from kvmesh.transport.slices import extract_slice

WRITE_CHUNKS_MAX: Final = 64
WRITE_BYTES_MAX: Final = 64 * MIB
WRITE_SHARE_MAX: Final = 1 / 16
"""The largest write batch, as a fraction of the memory cache or the disk, whichever is smaller. The extents of a batch
cannot be evicted from either while it is being written."""
READ_CHUNKS_MAX: Final = 16
READ_BYTES_MAX: Final = 32 * MIB
"""The size limit of a read batch. A batch delivers its chunks only at its end, and cannot be cancelled once started."""

type Found = int | OSError | None
"""The result of reading a chunk: the checksum of the bytes read, the I/O error, or None if it is corrupt on disk."""


def batched[T](items: Iterable[T], size_of: Callable[[T], int], items_max: int, bytes_max: float) -> Iterator[list[T]]:
    """Split `items` into batches of at most `items_max` items and `bytes_max` bytes. A larger item goes alone."""
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        if batch and (len(batch) >= items_max or batch_bytes + size_of(item) > bytes_max):
            yield batch
            batch = []
            batch_bytes = 0

        batch.append(item)
        batch_bytes += size_of(item)

    if batch:
        yield batch


def write_chunks(volume: Volume, records: RecordWriter, writes: Sequence[tuple[int, memoryview]]) -> OSError | None:
    """Write each view to its offset, and sync. Returns None, or an error: then no chunk may get a record."""
    try:
        records.sync()
        for offset, view in writes:
            volume.write(offset, view)
        volume.sync_data()
    except OSError as error:
        return error.with_traceback(None)  # the traceback would keep a view of the arena alive
    return None


def read_chunks(volume: Volume, reads: Sequence[tuple[Chunk, Want]]) -> list[Found]:
    """Read each chunk, or the requested slice of it, into the destination buffer of its `Want` (read request)."""
    results: list[Found] = []
    for chunk, want in reads:
        try:
            results.append(_read(volume, chunk, want))
        except OSError as error:
            results.append(error.with_traceback(None))
    return results


def verify_chunks(volume: Volume, chunks: Sequence[Chunk]) -> list[Found]:
    """Read each chunk only to compare its checksum."""
    buffer = aligned_buffer(max(chunk.size_bytes for chunk in chunks))
    return read_chunks(volume, [(chunk, Want(chunk.key, buffer[: chunk.size_bytes])) for chunk in chunks])


def _read(volume: Volume, chunk: Chunk, want: Want) -> int | None:
    part = want.part
    whole = want.into if part is None else aligned_buffer(chunk.size_bytes)
    for _ in range(2):  # a second read tells corruption on disk from a transient read error
        volume.read(chunk.offset, whole)
        if checksum(whole) != chunk.checksum:
            continue
        if part is None:
            return chunk.checksum

        want.into[:] = extract_slice(whole, part)
        return checksum(want.into)
    return None
