"""Runs the vLLM connector's real worker on a fake GPU, whose copies and kernels are torch calls on a single element.

The agent's shared memory is treated as registered with CUDA, and checksums read real memory. CUDA's launch overhead is
not simulated. Copies between host and GPU take virtual time.
"""

# ruff: noqa: SLF001 - this module sets up private worker state that the connector creates only on a real GPU

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple
from unittest import mock

import torch

import kvmesh
from kvmesh.base.units import GIB
from kvmesh.engines.link import AgentLink, OpenLoad
from kvmesh.engines.vllm.messages import HeadSlice, LoadJob, LoadPart, LoadSource, SaveJob, StepPlan
from kvmesh.engines.vllm.worker import paged_cache
from kvmesh.engines.vllm.worker.gpu_blocks import GpuBlocks
from kvmesh.engines.vllm.worker.load_stream import LoadStream
from kvmesh.engines.vllm.worker.staging import StagingBuffers
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker

BUS_BYTES_PER_S = 25e9
DEADLINE_S = 60


class Layers(NamedTuple):
    """The KV cache shape of a group of identical full-attention layers, in one tensor-parallel rank."""

    layers: int
    heads: int
    chunk_blocks: int
    head_bytes: int

    @property
    def chunk_bytes(self) -> int:
        """The size of these layers' KV cache for one chunk of 256 tokens."""
        return math.prod(self)


@dataclass
class Clock:
    """A virtual clock, in seconds: the current time, and the time at which the last queued GPU copy ends."""

    now_s: float = 0.0
    bus_free_s: float = 0.0

    def wait_until(self, end_s: float) -> None:
        """Advance to `end_s`, unless that has passed."""
        self.now_s = max(self.now_s, end_s)


@contextmanager
def installed() -> Iterator[Clock]:
    """Patch torch's copies, indexing kernels and CUDA events with the fake GPU's. Yields its virtual clock."""
    clock = Clock()
    source, target = torch.zeros(2, 1)
    real_copy = torch.Tensor.copy_

    def kernel(*_: object, **__: object) -> None:
        real_copy(target, source)

    def copy(into: torch.Tensor, *_: object, **__: object) -> None:
        # An asynchronous copy of pinned memory returns before it is done (CUDA Runtime API, "API synchronization
        # behavior").
        kernel()
        clock.bus_free_s = max(clock.bus_free_s, clock.now_s) + into.nbytes / BUS_BYTES_PER_S

    class Event:
        """A fake CUDA event that waits for copies queued before `record` (CUDA Runtime API, cudaEventSynchronize)."""

        def __init__(self, **_: object) -> None:
            self._end_s = 0.0

        def record(self, _stream: object) -> None:
            self._end_s = clock.bus_free_s

        def synchronize(self) -> None:
            clock.wait_until(self._end_s)

    with (
        mock.patch.multiple(torch.Tensor, copy_=copy, index_put_=kernel),
        mock.patch.object(torch, "index_select", kernel),
        mock.patch.object(torch.cuda, "Event", Event),
    ):
        yield clock


def byte_space(chunk_bytes: int) -> kvmesh.Namespace:
    """A kvmesh namespace in which each chunk covers one token, and is a flat array of `chunk_bytes` bytes."""
    tensors = {"pages": kvmesh.TensorSpec("uint8", (chunk_bytes,))}
    return kvmesh.Namespace(
        model="m", revision="1", dtype="uint8", layers=1, kv_heads=1, head_dim=1, chunk_tokens=1, tensors=tensors
    )


class _Link(AgentLink):
    """An agent connection that reports a 256 GiB cache, so that loads request as many chunks at once as on a real host.

    `open_load` blocks until the agent's reply has arrived, so that the agent takes no virtual time.
    """

    @property
    def arena_bytes(self) -> int:
        return 256 * GIB

    def open_load(self, space: kvmesh.Namespace, keys: Sequence[bytes], **terms: Any) -> OpenLoad:
        load = super().open_load(space, keys, **terms)
        assert isinstance(load._hit, kvmesh.Hit), load._hit
        load._hit._connection._readable.poll(1000 * DEADLINE_S)
        return load


class Worker:
    """The connector's worker for one rank, which saves and loads one prompt of `chunks` chunks in each layer group.

    Use it inside ``with installed():``.
    """

    def __init__(self, socket: str, kinds: Sequence[Layers], chunks: int) -> None:
        self.size_bytes = chunks * sum(kind.chunk_bytes for kind in kinds)
        self._mesh = kvmesh.connect(socket)
        self._link = _Link(lambda: self._mesh)
        self._parts: dict[int, LoadPart] = {}
        self._caches: dict[int, paged_cache.PagedCache] = {}

        with self._mesh._pool.borrow() as connection:
            writable, readable, pinned = connection.arenas
        pinned.map_pages(0, pinned.size_bytes)
        pinned.registered_bytes = pinned.size_bytes

        staging = StagingBuffers()
        for number, kind in enumerate(kinds):
            blocks = 1 + chunks * kind.chunk_blocks
            layers = torch.empty(kind.layers, blocks, kind.heads, 1, kind.head_bytes, dtype=torch.uint8).unbind()
            views = [paged_cache._heads_first(layer, blocks) for layer in layers]

            cache = paged_cache.PagedCache(layers, blocks)
            cache._fit_batches(staging, blocks, kind.chunk_blocks)
            cache.gpu = GpuBlocks(views, cache._rows, staging, cache._awake)
            cache.gpu._passed.update({writable: pinned, readable: pinned})
            self._caches[number] = cache

            space = byte_space(kind.chunk_bytes)
            source = HeadSlice(space, space.chain(range(chunks)), None, (0, kind.heads))
            self._parts[number] = LoadPart(chunks, [list(range(1, blocks))], False, {0: (source,)})

        self._worker = MeshConnectorWorker(self._link, self._caches, 0)

    def save(self) -> None:
        """Save the prompt's KV cache to the agent, and wait until the save has finished."""
        saves = [
            SaveJob(kind, kind, {0: part.slices[0][0]}, part.block_ids, DEADLINE_S, None)
            for kind, part in self._parts.items()
        ]
        self._worker.start_kv_transfers(StepPlan(saves=saves))
        # Wait for the saves by queueing a job behind them: the pool has a single thread.
        self._worker._savers.submit(time.monotonic).result()

        report = self._worker.take_report()
        assert report is not None
        assert report.counts["saved_bytes"] == self.size_bytes

    def load(self, chunks: int | None = None) -> None:
        """Load the prompt's KV cache in this thread. With `chunks`, repeat the prompt until it has that many chunks."""
        parts = {kind: _repeated(part, chunks) if chunks else part for kind, part in self._parts.items()}
        stream = LoadStream(
            LoadJob("r", parts, True, DEADLINE_S, source=LoadSource.MEMORY), self._link, self._caches, 0
        )
        stream.run()
        assert all(stream.good_chunks(part) == part.chunks for part in parts.values())

    def delete(self) -> None:
        """Delete the prompt's chunks from the agent's cache."""
        for part in self._parts.values():
            self._mesh.delete(part.slices[0][0].keys)

    def close(self) -> None:
        """Delete the prompt's chunks from the agent's cache, and close the connector's worker."""
        self.delete()
        self._worker.close()


def _repeated(part: LoadPart, chunks: int) -> LoadPart:
    [source] = part.slices[0]
    [block_ids] = part.block_ids
    times = math.ceil(chunks / part.chunks)
    blocks = chunks * len(block_ids) // part.chunks

    source = replace(source, keys=([*source.keys] * times)[:chunks])
    return replace(part, chunks=chunks, block_ids=[([*block_ids] * times)[:blocks]], slices={0: (source,)})
