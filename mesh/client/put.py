"""The client's side of a put: fills the extents that the agent has reserved in the arena, and computes their checksums.

Sends nothing to the agent: `Mesh.put` reserves before, and commits afterwards. Needs torch. Runs in the caller's
thread.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence

import torch

from kvmesh.client import tensors
from kvmesh.client.checksums import start_put_checksums
from kvmesh.client.gpu import cuda
from kvmesh.client.gpu.pinned_arena import Mappings
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.arena import Arena


class PutValues:
    """The tensors or fill functions passed to one `Mesh.put`. Validates them, and writes them into the arena."""

    def __init__(self, space: Namespace, chunks: Mapping[bytes, tensors.Value | tensors.BatchWriter]) -> None:
        """Raises `TensorError` if a value does not fit the chunks of `space`."""
        self._space = space
        self._values = {key: value for key, value in chunks.items() if not isinstance(value, tensors.BatchWriter)}
        self._writer = next((value for value in chunks.values() if isinstance(value, tensors.BatchWriter)), None)
        for value in self._values.values():
            tensors.check(space, value)

    def gpus(self) -> set[torch.device]:
        """The GPUs that hold tensors of the put."""
        return set().union(*map(tensors.gpus_of, self._values.values()))

    def write(self, reservation: Reservation, mappings: Mappings) -> None:
        """Fill the reserved extents in order. If a value's function raises, the chunks before it stay complete."""
        space = self._space
        writer = self._writer
        batch_chunks = writer.chunks_max if writer else 1
        arena, _, pinned = mappings

        while batch := reservation.next_batch(batch_chunks):
            is_registered = max(batch.values()) + space.chunk_bytes <= pinned.registered_bytes
            checksummed = pinned if is_registered else arena
            for key, offset in batch.items():
                if not is_registered:  # registering has mapped the pages
                    checksummed.map_pages(offset, space.chunk_bytes)
                if writer is None:
                    tensors.write(tensors.views(arena, offset, space), self._values[key])
            if writer is not None:
                writer.write(self._views(arena, batch, is_flat=writer.is_flat))

            if writer is not None and writer.checksum_of is not None:
                reservation.checksums += [functools.partial(writer.checksum_of, key) for key in batch]
            else:
                written = [checksummed.view(offset, space.chunk_bytes) for offset in batch.values()]
                reservation.checksums += start_put_checksums(written, is_last=reservation.unwritten == len(batch))

    def _views(self, arena: Arena, offsets: Mapping[bytes, int], *, is_flat: bool) -> dict[bytes, tensors.Views]:
        space = self._space
        if not is_flat:
            return {key: tensors.views(arena, offset, space) for key, offset in offsets.items()}

        memory = cuda.flat_bytes(arena)
        return {key: memory[offset : offset + space.chunk_bytes] for key, offset in offsets.items()}


class Reservation:
    """The extents that the agent has reserved for the new chunks of a put, and how many of them are written."""

    def __init__(self, keys: Sequence[bytes], offsets: Sequence[int]) -> None:
        """`offsets`: the agent's reply, which is negative for each key that got no extent."""
        self._extents = [(key, offset) for key, offset in zip(keys, offsets, strict=True) if offset >= 0]
        self.checksums: list[Callable[[], int]] = []
        """For each written chunk, a function that waits for its checksum."""

    @property
    def unwritten(self) -> int:
        """How many chunks are left to write."""
        return len(self._extents) - len(self.checksums)

    def next_batch(self, chunks_max: int) -> dict[bytes, int]:
        """The offsets of the next chunks to write, by key."""
        written = len(self.checksums)
        return dict(self._extents[written : written + chunks_max])

    def written_keys(self) -> list[bytes]:
        """The keys to commit."""
        return [key for key, _ in self._extents[: len(self.checksums)]]

    def unwritten_keys(self) -> list[bytes]:
        """The keys to abandon."""
        return [key for key, _ in self._extents[len(self.checksums) :]]
