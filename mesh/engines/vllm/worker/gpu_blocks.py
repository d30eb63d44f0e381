"""Copies blocks between a GPU's paged cache and batches of chunks in memory.

A batch crosses the bus through a staging buffer, and one kernel scatters or gathers all its blocks. That needs a single
flat index over heads, layers and blocks, because torch splits an operation into several kernels until each operand
spans under 2 GiB, and exempts only the indexed dimension. On the fallback path (`kvmesh.client.gpu.cuda`), each layer
of each chunk is copied by a separate call.

A chunk that is larger than a staging buffer (`staging`) is cut between its heads, or between the layers of a head.

Nothing here waits for the model. `MeshConnectorWorker` does, before it starts a copy.
"""

from __future__ import annotations

import functools
import math
import queue
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.client.gpu import cuda
from kvmesh.engines.vllm.worker.staging import StagingBuffer, StagingBuffers

type BlockIds = Sequence[Sequence[int]]
type Wait = Callable[[], object]
"""A function that blocks until a copy is done."""


class _Cut(NamedTuple):
    """A contiguous piece of a chunk: a range of KV heads and a range of layers."""

    heads: slice
    layers: slice


_WHOLE: Final = _Cut(slice(None), slice(None))


class GpuBlocks(cuda.CopyPath):
    """Copies the blocks of one set of like layers between a GPU and host memory. Any thread may use it."""

    def __init__(
        self,
        layers: Sequence[torch.Tensor],
        rows: Sequence[int],
        staging: StagingBuffers,
        awake: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """Allocate the staging buffers on the layers' GPU.

        `layers`: one ``[blocks, heads, kernel blocks, tokens, bytes]`` view per layer.
        `rows`: for each layer, the index of the list of block ids that it uses (see `PagedCache`).
        `awake`: returns a context manager that keeps the engine out of sleep mode during a copy.
        """
        _refuse_deterministic_mode()
        self._pages = _Pages(_words(layers), rows)
        self._awake = awake
        self._heads = layers[0].shape[1]
        self._page_bytes = layers[0][0, 0].nbytes
        self.staging = staging

        # Size the self-test's copy to span a whole `cuda.STEP_BYTES` region of pinned host memory, using as many heads
        # and layers as fit into a staging buffer.
        first = self._cuts((0, self._heads), blocks=1)[0]
        self._test_shape = (first.heads.stop, first.layers.stop)
        block_bytes = math.prod(self._test_shape) * self._page_bytes
        test_blocks = min(staging.buffer_bytes // block_bytes, -(-2 * cuda.STEP_BYTES // block_bytes))
        super().__init__(layers[0].device, block_bytes * test_blocks)
        staging.allocate(self.device)

    def read(self, block_ids: BlockIds, chunks: Sequence[torch.Tensor]) -> None:
        """See `PagedCache.read`."""
        for cut, views in self._copies(chunks, (0, self._heads), len(block_ids[0]) // len(chunks)):
            self.run(views, functools.partial(self._gather, self._pages, len(chunks), cut, block_ids))

    def write(self, chunks: Sequence[torch.Tensor], heads: tuple[int, int], skip: int, block_ids: BlockIds) -> Wait:
        """See `PagedCache.write`."""
        launches = [
            functools.partial(
                self.run, views, functools.partial(self._scatter, self._pages, len(chunks), cut, skip, block_ids)
            )
            for cut, views in self._copies(chunks, heads, (skip + len(block_ids[0])) // len(chunks))
        ]

        def launch_all() -> list[Wait]:
            try:
                return [launch() for launch in launches]
            except BaseException:
                self.synchronize()  # the earlier pieces still use the chunk
                raise

        waits = launch_all()

        def finish() -> None:
            try:
                for wait in waits:
                    wait()
            except RuntimeError as error:
                cuda.fall_back(self.device.index, str(error))
                with self._awake():
                    if len(waits) > 1:
                        self.synchronize()
                    for wait in launch_all():
                        wait()

        return finish

    def synchronize(self) -> None:
        """Wait for all copies that were launched."""
        self.staging.synchronize()

    # --- the self-test: a staging buffer stands in for the engine's blocks -----------------------------------------
    @contextmanager
    def scratch(self) -> Iterator[torch.Tensor]:
        """See `CopyPath`."""
        with self._awake(), self.staging.borrowed() as buffer:
            yield buffer[: self._test_bytes]

    def upload(self, host: cuda.HostBytes, into: torch.Tensor) -> None:
        """See `CopyPath`."""
        pages, block_ids = self._as_cache(into)
        self._scatter(pages, 1, _WHOLE, 0, block_ids, host)()

    def download(self, host: cuda.HostBytes, source: torch.Tensor) -> None:
        """See `CopyPath`."""
        pages, block_ids = self._as_cache(source)
        self._gather(pages, 1, _WHOLE, block_ids, host)

    def _as_cache(self, scratch: torch.Tensor) -> tuple[_Pages, BlockIds]:
        chunk = self._pages.shaped(scratch, (*self._test_shape, -1))
        return _Pages(chunk.permute(1, 2, 0, 3, 4, 5).unbind(), [0] * chunk.shape[1]), [range(chunk.shape[2])]

    # --- internals -------------------------------------------------------------------------------------------------
    def _cuts(self, heads: tuple[int, int], blocks: int) -> list[_Cut]:
        """Split a chunk with this head range and block count into consecutive pieces that each fit a staging buffer."""
        layers = len(self._pages.layers)
        fitting = self.staging.buffer_bytes // (blocks * self._page_bytes)
        head_step = max(fitting // layers, 1)
        layer_step = min(fitting, layers)
        return [
            _Cut(slice(head, min(head + head_step, heads[1])), slice(layer, min(layer + layer_step, layers)))
            for head in range(*heads, head_step)
            for layer in range(0, layers, layer_step)
        ]

    def _copies(
        self, chunks: Sequence[torch.Tensor], heads: tuple[int, int], blocks: int
    ) -> list[tuple[_Cut, Sequence[torch.Tensor]]]:
        """The copies to make, as (piece, host tensors): one for a whole batch, or several for one oversized chunk."""
        cuts = self._cuts(heads, blocks)
        if len(cuts) == 1:
            return [(cuts[0], chunks)]

        [chunk] = chunks
        pages = [(cut.heads.stop - cut.heads.start) * (cut.layers.stop - cut.layers.start) for cut in cuts]
        pieces = chunk.view(-1).split([count * blocks * self._page_bytes for count in pages])  # type: ignore[no-untyped-call]
        return [(cut, [piece]) for cut, piece in zip(cuts, pieces, strict=True)]

    def _gather(self, pages: _Pages, chunks: int, cut: _Cut, block_ids: BlockIds, host: cuda.HostBytes) -> None:
        flat = None if self.error else pages.flat

        def gather(index: torch.Tensor, buffer: torch.Tensor) -> None:
            if flat is not None:
                torch.index_select(flat, 0, index.view(-1), out=pages.shaped(buffer, (-1,)))
            else:
                for ids, chunk in zip(index, pages.shaped(buffer, index.shape), strict=True):
                    for number, layer in enumerate(pages.layers[cut.layers]):
                        torch.index_select(layer.transpose(0, 1)[cut.heads], 1, ids[0, number], out=chunk[:, number])
            host.download(buffer)

        index = pages.index(block_ids, chunks, cut, is_flat=flat is not None)
        self._launch(self.staging.for_saves, host, index, gather)()

    def _scatter(
        self, pages: _Pages, chunks: int, cut: _Cut, skip: int, block_ids: BlockIds, host: cuda.HostBytes
    ) -> Wait:
        _refuse_deterministic_mode()  # a trainer in the engine's process may turn it on at any time
        flat = None if self.error else pages.flat

        def scatter(index: torch.Tensor, buffer: torch.Tensor) -> None:
            host.upload(buffer)
            batch = pages.shaped(buffer, index.shape)

            first, skipped_blocks = divmod(skip, index.shape[3])
            parts: list[Any] = []
            if skipped_blocks:  # the first chunk is written in part
                parts.append(np.s_[first : first + 1, :, :, skipped_blocks:])
                first += 1
            if first < chunks:
                parts.append(np.s_[first:])

            for part in parts:
                if flat is not None:
                    flat.index_put_((index[part],), batch[part])
                    continue
                for ids, chunk in zip(index[part], batch[part], strict=True):
                    for number, layer in enumerate(pages.layers[cut.layers]):
                        layer.transpose(0, 1)[cut.heads].index_copy_(1, ids[0, number], chunk[:, number])

        padded = [[0] * skip + [*row] for row in block_ids] if skip else block_ids
        index = pages.index(padded, chunks, cut, is_flat=flat is not None)
        return self._launch(self.staging.for_loads, host, index, scatter)

    def _launch(
        self,
        free: queue.SimpleQueue[StagingBuffer],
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
                done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]  # a stream sync would spin
                done.record(staging.stream)
                wait = done.synchronize
        except BaseException:
            staging.synchronize()  # copies that were launched still use the chunks
            raise
        finally:
            free.put(staging)
        return lambda _in_use=(host, index): wait()  # type: ignore[misc]


class _Pages:
    """Views all layers as one array of pages, `flat` (None if torch cannot build it). A page is one head of one block.

    From vLLM 0.34 on each layer has a storage of its own. So the view is made from the lowest address, and its rows may
    overlap or be unmapped: only those that `index` gives are ever touched. The layers keep the memory alive.
    """

    def __init__(self, layers: Sequence[torch.Tensor], rows: Sequence[int]) -> None:
        self.layers = layers
        self._rows = list(rows)
        first = min(layers, key=lambda layer: layer.data_ptr())
        self._dtype = first.dtype
        self._blocks, heads, *self._page = first.shape
        by_block, by_head, *inner = first.stride()

        starts = [(layer.data_ptr() - first.data_ptr()) // first.itemsize for layer in layers]
        by_row = math.gcd(by_block, by_head, *starts)
        self.offsets = (by_head * np.arange(heads)[:, None, None] + np.array(starts)[:, None]) // by_row
        self._by_block = by_block // by_row

        shape = (int(self.offsets.max()) + (self._blocks - 1) * self._by_block + 1, *self._page)
        strides = (by_row, *inner)
        span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
        try:
            storage = torch._C._construct_storage_from_data_pointer(  # noqa: SLF001 - torch has no public way
                first.data_ptr(), first.device, span * first.itemsize
            )
            self.flat: torch.Tensor | None = first.new_empty(0).set_(storage, 0, shape, strides)
        except (AttributeError, RuntimeError):
            self.flat = None

    def index(self, block_ids: BlockIds, chunks: int, cut: _Cut, *, is_flat: bool) -> torch.Tensor:
        """An index tensor ``[chunks, heads, layers, blocks]``: each page's row in `flat` if `is_flat`, otherwise its
        block id."""
        if min(map(min, block_ids)) < 0 or max(map(max, block_ids)) >= self._blocks:  # `flat` would not catch this
            raise IndexError(f"a block id is outside the {self._blocks} blocks of the KV cache")

        by_layer = np.array(block_ids)
        if len(block_ids) > 1:  # a single list is broadcast over the layers
            by_layer = by_layer[self._rows[cut.layers]]

        offsets = self.offsets[cut.heads, cut.layers]
        blocks = by_layer.reshape(len(by_layer), chunks, 1, -1).transpose(1, 2, 0, 3)
        if is_flat:
            return torch.from_numpy(np.add(blocks * self._by_block, offsets, order="C"))
        return torch.from_numpy(np.add(blocks, 0 * offsets, order="C"))  # the sum broadcasts over the heads

    def shaped(self, buffer: torch.Tensor, shape: Sequence[int]) -> torch.Tensor:
        """Flat bytes as an array of pages."""
        return buffer.view(self._dtype).view(*shape, *self._page)


def _refuse_deterministic_mode() -> None:
    """In that mode torch copies the whole target of a scatter, which is the KV cache or more."""
    if torch.are_deterministic_algorithms_enabled():
        raise UnsupportedModelError(
            "with torch.use_deterministic_algorithms(True), a load would copy the whole KV cache: turn that off in "
            "the engine's process"
        )


def _words(layers: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
    """The layers' bytes as 8-byte words, which a GPU copies faster, if all sizes allow it."""
    sizes = (
        math.gcd(layer.shape[-1], layer.storage_offset(), layer.data_ptr(), *layer.stride()[:-1]) for layer in layers
    )
    if math.gcd(*sizes) % 8:
        return layers
    return [layer.view(torch.int64) for layer in layers]
