"""Copies blocks between a GPU's paged cache and chunks in memory.

The blocks of a chunk are gathered on the GPU, so that few large copies cross the bus. vLLM spaces the caches of all
layers evenly in one address range. So one call gathers or scatters the blocks of all layers: a call for each of 80
layers took 25 to 50 times as much CPU time. After a fallback (`kvmesh.client.cuda`) each layer has its own call.

Each direction has a stream of its own beside the model's, so a load does not wait behind saves. Its staging buffers are
allocated at startup: while the engine serves, the GPU may be out of memory.

Nothing here waits for the model. `MeshConnectorWorker` does, before it starts a copy.
"""

from __future__ import annotations

import itertools
import math
import queue
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final

import torch

from kvmesh.client import cuda

LOAD_BUFFERS: Final = 2
"""One is filled over the bus while the blocks of the other are written."""

_Parts = list[tuple[slice, torch.Tensor, int]]
"""For each call: which layers of a chunk, their caches ``[heads, layers, blocks, …]``, and their row of block ids."""


class GpuBlocks(cuda.CopyPath):
    """The blocks of all layers of one kind in one GPU. Any thread may use it."""

    def __init__(
        self,
        layers: Sequence[torch.Tensor],
        rows: Sequence[int],
        chunk_blocks: int,
        awake: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """`layers`: a view ``[blocks, heads, kernel blocks, tokens, bytes]`` for each. `rows`: see `PagedCache`.
        `chunk_blocks`: the most blocks that a chunk has. `awake` keeps the engine from sleeping during a self-test."""
        layers = [_words(layer).transpose(0, 1) for layer in layers]  # heads come first in a chunk
        self._each: _Parts = [
            (slice(index, index + 1), layer[:, None], row)
            for index, (layer, row) in enumerate(zip(layers, rows, strict=True))
        ]
        together = _together(layers) if not any(rows) else None
        self._fewest: _Parts = self._each if together is None else [(slice(None), together, 0)]
        self._awake = awake
        block_bytes = layers[0][:, 0].nbytes * len(layers)
        test_blocks = min(chunk_blocks, -(-2 * cuda.STEP_BYTES // block_bytes))  # enough for a whole step
        self._test_shape = (layers[0].shape[0], len(layers), test_blocks)
        super().__init__(layers[0].device, block_bytes * test_blocks)
        self._saves = _Way(self.device, 1, block_bytes * chunk_blocks)
        self._loads = _Way(self.device, LOAD_BUFFERS, block_bytes * chunk_blocks)

    def read(self, block_ids: Sequence[Sequence[int]], into: torch.Tensor) -> None:
        """See `PagedCache.read`."""
        self.run(into, lambda host: self._gather(host, self._parts, into.shape, block_ids))

    def write(self, chunk: torch.Tensor, heads: tuple[int, int], skip: int, block_ids: Sequence[Sequence[int]]) -> None:
        """See `PagedCache.write`."""
        self.run(chunk, lambda host: self._scatter(host, self._parts, chunk.shape, block_ids, slice(*heads), skip))

    # --- the self-test: a staging buffer stands in for the engine's blocks -----------------------------------------
    @contextmanager
    def scratch(self) -> Iterator[torch.Tensor]:
        """See `CopyPath`."""
        with self._awake(), self._loads.borrow() as buffer:
            yield buffer[: self._test_bytes]

    def upload(self, host: cuda.HostBytes, into: torch.Tensor) -> None:
        """See `CopyPath`."""
        self._scatter(host, *self._as_cache(into), slice(None), 0)

    def download(self, host: cuda.HostBytes, source: torch.Tensor) -> None:
        """See `CopyPath`."""
        self._gather(host, *self._as_cache(source))

    def _as_cache(self, scratch: torch.Tensor) -> tuple[_Parts, Sequence[int], Sequence[Sequence[int]]]:
        cache = self._chunk(scratch, self._test_shape)
        parts = [(layers, cache[:, layers], 0) for layers, _, _ in self._parts]
        return parts, self._test_shape, [range(self._test_shape[2])]

    # --- inside ----------------------------------------------------------------------------------------------------
    @property
    def _parts(self) -> _Parts:
        return self._each if self.error else self._fewest

    def _gather(
        self, host: cuda.HostBytes, parts: _Parts, shape: Sequence[int], block_ids: Sequence[Sequence[int]]
    ) -> None:
        wanted = torch.tensor(block_ids)
        with self._saves.buffer(host) as buffer:
            rows = wanted.to(self.device, non_blocking=host.is_pinned)
            for layers, cache, row in parts:
                torch.index_select(cache, 2, rows[row], out=self._chunk(buffer, shape)[:, layers])
            host.download(buffer)

    def _scatter(
        self,
        host: cuda.HostBytes,
        parts: _Parts,
        shape: Sequence[int],
        block_ids: Sequence[Sequence[int]],
        heads: slice,
        skip: int,
    ) -> None:
        wanted = torch.tensor(block_ids)
        with self._loads.buffer(host) as buffer:
            rows = wanted.to(self.device, non_blocking=host.is_pinned)
            host.upload(buffer)
            moved = self._chunk(buffer, shape)[:, :, skip:]
            for layers, cache, row in parts:
                cache[heads].index_copy_(2, rows[row], moved[:, layers])

    def _chunk(self, buffer: torch.Tensor, shape: Sequence[int]) -> torch.Tensor:
        """The chunk in `buffer` in the form of the caches."""
        cache = self._each[0][1]
        return buffer.view(cache.dtype).view(*shape[:3], *cache.shape[3:])


class _Way:
    """One direction of copies: its CUDA stream and its staging buffers. Devices without CUDA have no stream here."""

    def __init__(self, device: torch.device, buffers: int, size_bytes: int) -> None:
        self._device = device
        self._stream: Any = None
        if device.type == "cuda":
            lowest, _ = torch.cuda.Stream.priority_range()  # type: ignore[call-arg]
            self._stream = torch.cuda.Stream(device, priority=lowest)  # type: ignore[no-untyped-call]
        self._free = queue.SimpleQueue[torch.Tensor]()
        with torch.cuda.stream(self._stream):
            for _ in range(buffers):
                self._free.put(torch.empty(size_bytes, dtype=torch.uint8, device=device))

    @contextmanager
    def borrow(self) -> Iterator[torch.Tensor]:
        """A staging buffer for exclusive use within the `with` block."""
        buffer = self._free.get()
        try:
            yield buffer
        finally:
            self._free.put(buffer)

    @contextmanager
    def buffer(self, host: cuda.HostBytes) -> Iterator[torch.Tensor]:
        """A buffer of the size of `host`. The `with` block's work runs on the stream, and is complete on exit."""
        with self.borrow() as buffer, torch.cuda.stream(self._stream):
            try:
                yield buffer[: sum(map(len, host.pieces))]
            finally:  # after an error, too: copies that were launched still use the chunk
                self._wait(host.is_pinned)

    def _wait(self, is_pinned: bool) -> None:
        if not is_pinned:
            (self._stream or torch.get_device_module(self._device)).synchronize()
            return
        done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]  # a wait for the stream would spin
        done.record(self._stream)
        done.synchronize()


def _words(layer: torch.Tensor) -> torch.Tensor:
    """A layer's bytes as words of 8, which a GPU copies faster, if all sizes allow it."""
    offsets = (layer.shape[-1], layer.storage_offset(), layer.data_ptr(), *layer.stride()[:-1])
    return layer if math.gcd(*offsets) % 8 else layer.view(torch.int64)


def _together(layers: Sequence[torch.Tensor]) -> torch.Tensor | None:
    """The caches ``[heads, blocks, …]`` of all layers as one view ``[heads, layers, blocks, …]``. None if they are not
    evenly spaced.

    From vLLM 0.34 on each layer has a storage of its own, within one reserved address range. So the view is made from
    the address. Its elements are exactly those of the layers: what lies between them is never touched, and may be
    unmapped. The view does not keep the memory alive; the layers do.
    """
    first = layers[0]
    steps = {after.data_ptr() - before.data_ptr() for before, after in itertools.pairwise(layers)} or {0}
    step_bytes = steps.pop()
    if steps or step_bytes < 0 or step_bytes % first.element_size():
        return None
    shape = (first.shape[0], len(layers), *first.shape[1:])
    strides = (first.stride(0), step_bytes // first.element_size(), *first.stride()[1:])
    span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
    try:
        storage = torch._C._construct_storage_from_data_pointer(  # noqa: SLF001 - torch has no public way
            first.data_ptr(), first.device, span * first.element_size()
        )
        return first.new_empty(0).set_(storage, 0, shape, strides)
    except (AttributeError, RuntimeError):
        return None
