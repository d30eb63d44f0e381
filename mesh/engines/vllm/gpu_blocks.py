"""Copies blocks between a GPU's paged cache and batches of chunks in memory.

A batch crosses the bus through a staging buffer, and one kernel scatters or gathers all its blocks. That needs a single
index over heads, layers and blocks: torch halves an operation until each operand spans under 2 GiB, and only the
indexed dimension does not count. After a fallback (`kvmesh.client.cuda`) each layer of each chunk has its own call.

Each staging buffer has a stream of its own beside the model's. So one batch is transferred while another is scattered,
a load does not wait behind saves, and a buffer is reused in stream order, without a wait. The buffers are allocated at
startup: while the engine serves, the GPU may be out of memory.

Nothing here waits for the model. `MeshConnectorWorker` does, before it starts a copy.
"""

from __future__ import annotations

import functools
import math
import queue
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final

import numpy as np
import torch

from kvmesh.client import cuda

LOAD_BUFFERS: Final = 2

BlockIds = Sequence[Sequence[int]]
Wait = Callable[[], object]
"""Returns when a copy is done."""


class GpuBlocks(cuda.CopyPath):
    """The blocks of all layers of one kind in one GPU. Any thread may use it."""

    def __init__(
        self,
        layers: Sequence[torch.Tensor],
        rows: Sequence[int],
        batch_blocks: int,
        awake: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """`layers`: a view ``[blocks, heads, kernel blocks, tokens, bytes]`` for each. `rows`: see `PagedCache`.
        `batch_blocks`: the most blocks that a batch has. `awake` keeps the engine from sleeping during a copy."""
        self._pages, self._awake = _Pages(_words(layers), rows), awake
        block_bytes = layers[0][0].nbytes * len(layers)
        test_blocks = min(batch_blocks, -(-2 * cuda.STEP_BYTES // block_bytes))  # enough for a whole step
        super().__init__(layers[0].device, block_bytes * test_blocks)
        self._saves, self._loads = queue.SimpleQueue[_Staging](), queue.SimpleQueue[_Staging]()
        self._buffers = [_Staging(self.device, block_bytes * batch_blocks) for _ in range(1 + LOAD_BUFFERS)]
        for number, staging in enumerate(self._buffers):
            (self._loads if number else self._saves).put(staging)
        self.staging_bytes = sum(staging.buffer.nbytes for staging in self._buffers)

    def read(self, block_ids: BlockIds, chunks: Sequence[torch.Tensor]) -> None:
        """See `PagedCache.read`."""
        self.run(chunks, lambda host: self._gather(host, self._pages, len(chunks), block_ids))

    def write(self, chunks: Sequence[torch.Tensor], heads: tuple[int, int], skip: int, block_ids: BlockIds) -> Wait:
        """See `PagedCache.write`."""
        scatter = functools.partial(self._scatter, self._pages, len(chunks), slice(*heads), skip, block_ids)
        wait = self.run(chunks, scatter)

        def finish() -> None:
            try:
                wait()
            except RuntimeError as error:
                cuda.fall_back(self.device.index, str(error))
                with self._awake():
                    self.run(chunks, scatter)()

        return finish

    def synchronize(self) -> None:
        """Wait for all copies that were launched."""
        for staging in self._buffers:
            staging.synchronize()

    # --- the self-test: a staging buffer stands in for the engine's blocks -----------------------------------------
    @contextmanager
    def scratch(self) -> Iterator[torch.Tensor]:
        """See `CopyPath`."""
        with self._awake():
            staging = self._loads.get()
            try:
                staging.synchronize()
                yield staging.buffer[: self._test_bytes]
            finally:
                self._loads.put(staging)

    def upload(self, host: cuda.HostBytes, into: torch.Tensor) -> None:
        """See `CopyPath`."""
        pages, block_ids = self._as_cache(into)
        self._scatter(pages, 1, slice(None), 0, block_ids, host)()

    def download(self, host: cuda.HostBytes, source: torch.Tensor) -> None:
        """See `CopyPath`."""
        pages, block_ids = self._as_cache(source)
        self._gather(host, pages, 1, block_ids)

    def _as_cache(self, scratch: torch.Tensor) -> tuple[_Pages, BlockIds]:
        chunk = self._pages.shaped(scratch, (*self._pages.offsets.shape[:2], -1))
        return _Pages(chunk.permute(1, 2, 0, 3, 4, 5).unbind(), [0] * chunk.shape[1]), [range(chunk.shape[2])]

    # --- inside ----------------------------------------------------------------------------------------------------
    def _gather(self, host: cuda.HostBytes, pages: _Pages, chunks: int, block_ids: BlockIds) -> None:
        flat = None if self.error else pages.flat

        def gather(index: torch.Tensor, buffer: torch.Tensor) -> None:
            if flat is not None:
                torch.index_select(flat, 0, index.view(-1), out=pages.shaped(buffer, (-1,)))
            for ids, chunk in zip(index, pages.shaped(buffer, index.shape), strict=True) if flat is None else ():
                for number, layer in enumerate(pages.layers):
                    torch.index_select(layer.transpose(0, 1), 1, ids[0, number], out=chunk[:, number])
            host.download(buffer)

        self._launch(self._saves, host, pages.index(block_ids, chunks, slice(None), is_flat=flat is not None), gather)()

    def _scatter(
        self, pages: _Pages, chunks: int, heads: slice, skip: int, block_ids: BlockIds, host: cuda.HostBytes
    ) -> Wait:
        flat = None if self.error else pages.flat

        def scatter(index: torch.Tensor, buffer: torch.Tensor) -> None:
            host.upload(buffer)
            batch, (first, blocks) = pages.shaped(buffer, index.shape), divmod(skip, index.shape[3])
            parts: list[Any] = [np.s_[first : first + 1, :, :, blocks:]] if blocks else []
            parts += [np.s_[first + bool(blocks) :]] if first + bool(blocks) < chunks else []
            for part in parts:
                if flat is not None:
                    flat.index_put_((index[part],), batch[part])
                for ids, chunk in zip(index[part], batch[part], strict=True) if flat is None else ():
                    for number, layer in enumerate(pages.layers):
                        layer.transpose(0, 1)[heads].index_copy_(1, ids[0, number], chunk[:, number])

        padded = [[0] * skip + [*row] for row in block_ids] if skip else block_ids
        return self._launch(self._loads, host, pages.index(padded, chunks, heads, is_flat=flat is not None), scatter)

    def _launch(
        self,
        free: queue.SimpleQueue[_Staging],
        host: cuda.HostBytes,
        index: torch.Tensor,
        work: Callable[[torch.Tensor, torch.Tensor], None],
    ) -> Wait:
        staging = free.get()
        try:
            with torch.cuda.stream(staging.stream):
                work(index.to(self.device, non_blocking=host.is_pinned), staging.buffer[: sum(host.sizes)])
            wait = staging.synchronize
            if host.is_pinned:
                done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]  # a stream's wait would spin
                done.record(staging.stream)
                wait = done.synchronize
        except BaseException:
            staging.synchronize()  # copies that were launched still use the chunks
            raise
        finally:
            free.put(staging)
        return lambda _in_use=(host, index): wait()  # type: ignore[misc]


class _Staging:
    """A buffer and its stream. Devices without CUDA have no stream here."""

    def __init__(self, device: torch.device, size_bytes: int) -> None:
        self.stream: Any = None
        if device.type == "cuda":
            lowest, _ = torch.cuda.Stream.priority_range()  # type: ignore[call-arg]
            self.stream = torch.cuda.Stream(device, priority=lowest)  # type: ignore[no-untyped-call]
        with torch.cuda.stream(self.stream):
            self.buffer = torch.empty(size_bytes, dtype=torch.uint8, device=device)

    def synchronize(self) -> None:
        (self.stream or torch.get_device_module(self.buffer.device)).synchronize()


class _Pages:
    """All layers as `flat`, one list of pages: a page is one head of one block. None if torch cannot make that view.

    From vLLM 0.34 on each layer has a storage of its own. So the view is made from the lowest address, and its rows may
    overlap or be unmapped: only those that `index` gives are ever touched. The layers keep the memory alive.
    """

    def __init__(self, layers: Sequence[torch.Tensor], rows: Sequence[int]) -> None:
        self.layers, self._rows, first = layers, list(rows), min(layers, key=lambda layer: layer.data_ptr())
        self._dtype, (self._blocks, heads, *self._page), (by_block, by_head, *inner) = (
            first.dtype,
            first.shape,
            first.stride(),
        )
        starts = [(layer.data_ptr() - first.data_ptr()) // first.itemsize for layer in layers]
        by_row = math.gcd(by_block, by_head, *starts)
        self.offsets = (by_head * np.arange(heads)[:, None, None] + np.array(starts)[:, None]) // by_row
        self._by_block = by_block // by_row
        shape, strides = (
            (int(self.offsets.max()) + (self._blocks - 1) * self._by_block + 1, *self._page),
            (by_row, *inner),
        )
        span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
        try:
            storage = torch._C._construct_storage_from_data_pointer(  # noqa: SLF001 - torch has no public way
                first.data_ptr(), first.device, span * first.itemsize
            )
            self.flat: torch.Tensor | None = first.new_empty(0).set_(storage, 0, shape, strides)
        except (AttributeError, RuntimeError):
            self.flat = None

    def index(self, block_ids: BlockIds, chunks: int, heads: slice, *, is_flat: bool) -> torch.Tensor:
        """``[chunks, heads, layers, blocks]``: the row of each page in `flat`, or else its block."""
        if min(map(min, block_ids)) < 0 or max(map(max, block_ids)) >= self._blocks:  # `flat` would not notice
            raise IndexError(f"a block id is outside the {self._blocks} blocks of the KV cache")
        blocks = np.array(block_ids)[self._rows].reshape(len(self._rows), chunks, 1, -1).transpose(1, 2, 0, 3)
        parts = (blocks * self._by_block, self.offsets[heads]) if is_flat else (blocks, 0 * self.offsets[heads])
        return torch.from_numpy(np.add(*parts, order="C"))

    def shaped(self, buffer: torch.Tensor, shape: Sequence[int]) -> torch.Tensor:
        """Flat bytes as an array of pages."""
        return buffer.view(self._dtype).view(*shape, *self._page)


def _words(layers: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
    """The layers' bytes as words of 8, which a GPU copies faster, if all sizes allow it."""
    sizes = (math.gcd(one.shape[-1], one.storage_offset(), one.data_ptr(), *one.stride()[:-1]) for one in layers)
    return layers if math.gcd(*sizes) % 8 else [layer.view(torch.int64) for layer in layers]
