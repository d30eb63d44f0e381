"""Copies blocks between an engine's paged cache and the bytes of chunks.

vLLM keeps its KV cache in blocks of tokens. A block is copied as opaque bytes. On a CPU its memory order does not even
match its shape: the keys are transposed, and precede the values. So the smallest separable unit is one head of one
block. A chunk has the blocks of its tokens from all layers:

    [heads, layers, blocks, bytes]      uint8; `bytes`: one head of one block, keys and values

Heads come first, so that the heads that an engine with another tensor-parallel size needs are contiguous.

On a CPU, numpy does the copying: torch would start a thread pool for each copying thread, which would compete with the
model's threads. For GPUs see `gpu_blocks`.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence

import torch

from kvmesh.base.errors import KVMeshError, UnsupportedModelError
from kvmesh.engines.vllm.worker.gpu_blocks import BlockIds, GpuBlocks, Wait
from kvmesh.engines.vllm.worker.staging import StagingBuffers


class PagedCache:
    """The blocks of all layers of one kind in one worker.

    Any thread may use it. Blocks are not locked: vLLM's block allocation decides who may read or write each one.
    """

    def __init__(
        self,
        layers: Sequence[torch.Tensor],
        num_blocks: int,
        rows: Sequence[int] = (),
        *,
        chunk_blocks: int = 1,
        staging: StagingBuffers | None = None,
    ) -> None:
        """`layers`: a view ``[blocks, heads, tokens, content]`` for each layer. One block of the engine may be several
        consecutive blocks of the attention kernel.
        `rows`: for each layer, the index of the block id list that it uses; by default 0.
        `chunk_blocks`: the maximum number of blocks in a chunk, used to size the GPU staging buffers.
        `staging`: the staging buffers that all caches of the worker share; by default the cache allocates its own.

        Raises `UnsupportedModelError` if the layers' tensors differ in shape, strides, dtype or device.
        """
        if not layers:
            raise UnsupportedModelError("there is no KV cache to share")
        forms = {(tuple(layer.shape), layer.stride(), layer.dtype, layer.device) for layer in layers}
        if len(forms) != 1:
            raise UnsupportedModelError("its layers have different KV cache layouts")

        first = layers[0]
        if first.ndim != 4 or first.stride(-1) != 1 or first.shape[0] % num_blocks:
            raise UnsupportedModelError(f"its KV cache has the shape {tuple(first.shape)}, for {num_blocks} blocks")

        self.device = first.device
        self.heads = first.shape[1]
        self.head_bytes = first[0, 0].numel() * first.element_size() * (first.shape[0] // num_blocks)
        views = [_heads_first(layer.view(torch.uint8), num_blocks) for layer in layers]
        self._rows = rows or [0] * len(layers)

        self.gpu: GpuBlocks | None = None
        if self.device.type != "cpu":
            staging = self._fit_batches(staging, num_blocks, chunk_blocks)
            self.gpu = GpuBlocks(views, self._rows, staging, self._awake)

        self._layers = [layer.numpy() for layer in views] if self.gpu is None else []
        self._changed = threading.Condition()
        self._copies = 0
        self._asleep = False

    def _fit_batches(self, shared: StagingBuffers | None, num_blocks: int, chunk_blocks: int) -> StagingBuffers:
        """The shared buffers, or new ones that take a whole number of chunks, and no more than the cache has."""
        buffer_bytes = (shared or StagingBuffers()).buffer_bytes
        if self.head_bytes * chunk_blocks > buffer_bytes:
            raise UnsupportedModelError(
                "one KV head of one layer of a chunk does not fit a staging buffer: lower chunk_tokens"
            )

        chunk_bytes = self.heads * self.layers * self.head_bytes * chunk_blocks
        chunks = max(min(buffer_bytes // chunk_bytes, num_blocks // chunk_blocks), 1)
        return shared or StagingBuffers(min(chunks * chunk_bytes, buffer_bytes))

    def batch_chunks(self, chunk_blocks: int) -> int:
        """How many chunks of so many blocks one copy takes. The short chunks of a tail fit into a single one."""
        if self.gpu is None:
            return 1

        chunk_bytes = self.heads * self.layers * self.head_bytes * chunk_blocks
        return max(self.gpu.staging.buffer_bytes // chunk_bytes, 1)

    @property
    def layers(self) -> int:
        """The number of layers."""
        return len(self._rows)

    def sleep(self) -> None:
        """Call before the cache's memory is released: wait for running copies, and reject new ones until `wake`."""
        with self._changed:
            self._asleep = True
            self._changed.wait_for(lambda: not self._copies)
        if self.gpu is not None:
            self.gpu.is_paused = True
            self.gpu.synchronize()

    def wake(self) -> None:
        """Allow copies again: the cache's memory is back, at the same addresses."""
        with self._changed:
            self._asleep = False
        if self.gpu is not None:
            self.gpu.is_paused = False

    @contextlib.contextmanager
    def _awake(self) -> Iterator[None]:
        with self._changed:
            if self._asleep:
                raise KVMeshError("the engine is in sleep mode, and its KV cache is released")
            self._copies += 1
        try:
            yield
        finally:
            with self._changed:
                self._copies -= 1
                self._changed.notify_all()

    def read(self, block_ids: BlockIds, chunks: Sequence[torch.Tensor]) -> None:
        """Copy these blocks into the bytes of at most `batch_chunks` chunks. Returns when the copy is done.

        Raises `KVMeshError` while the engine sleeps.
        """
        with self._awake():
            if self.gpu is not None:
                self.gpu.read(block_ids, chunks)
                return

            target = chunks[0].numpy().reshape(self.heads, self.layers, -1, self.head_bytes)
            for number, (layer, row) in enumerate(zip(self._layers, self._rows, strict=True)):
                for index, block in enumerate(block_ids[row]):
                    target[:, number, index].reshape(layer[block].shape)[...] = layer[block]

    def write(self, chunks: Sequence[torch.Tensor], heads: tuple[int, int], skip: int, block_ids: BlockIds) -> Wait:
        """Start copying at most `batch_chunks` chunks, except their first `skip` blocks, to `heads` of `block_ids`.

        Returns a function that waits for the copy: call it before releasing the chunks. Raises `KVMeshError` while the
        engine sleeps.
        """
        with self._awake():
            if self.gpu is not None:
                return self.gpu.write(chunks, heads, skip, block_ids)

            source = chunks[0].numpy().reshape(heads[1] - heads[0], self.layers, -1, self.head_bytes)
            ours = slice(*heads)
            for number, (layer, row) in enumerate(zip(self._layers, self._rows, strict=True)):
                for index, block in enumerate(block_ids[row], skip):
                    layer[block, ours] = source[:, number, index].reshape(layer[block, ours].shape)
        return lambda: None


def _heads_first(layer: torch.Tensor, num_blocks: int) -> torch.Tensor:
    """A zero-copy view of a layer with the shape ``[blocks, heads, kernel blocks, tokens, bytes]``."""
    _, heads, tokens, size = layer.shape
    by_block, by_head, *inner = layer.stride()
    kernel_blocks = layer.shape[0] // num_blocks
    shape = (num_blocks, heads, kernel_blocks, tokens, size)
    return layer.as_strided(shape, (by_block * kernel_blocks, by_head, by_block, *inner))
