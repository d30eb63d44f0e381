"""The worker side of the connector on a GPU, without vLLM and without a model: for ``kvmesh doctor --gpu`` and for the
benchmark of GPUs. Its KV caches are shaped like real models', on the calling thread's current GPU."""

from __future__ import annotations

import itertools
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch

from kvmesh.base.errors import KVMeshError
from kvmesh.client.mesh import Mesh
from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.messages import HeadSlice, LoadJob, LoadPart, SaveJob, StepPlan, StepReport
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from kvmesh.keys.namespace import Namespace, TensorSpec

BLOCK_TOKENS: Final = 16
CHUNK_BLOCKS: Final = 16
ORDERS: Final = ("LBHNC", "LBNHC", "BLHNC", "BLNHC", "BHLNC")
"""The KV cache dimension orders of vLLM's backends. L: layers, B: blocks, H: heads, N: tokens, C: content."""
BUSY_CYCLES: Final = 50_000_000
"""How long `_keep_busy` occupies the GPU, in clock cycles: about 30 ms."""
JOB_TIMEOUT_S: Final = 20.0


@dataclass(frozen=True)
class Shape:
    """The dimensions of one worker's KV cache."""

    name: str
    layers: int
    heads: int
    token_bytes: int
    """The bytes per token of one head in one layer, keys and values."""

    @property
    def chunk_bytes(self) -> int:
        """The size of one chunk."""
        return self.layers * self.heads * self.token_bytes * BLOCK_TOKENS * CHUNK_BLOCKS


class _SharedLink(AgentLink):
    def close(self) -> None:
        """Does nothing: the shared `Mesh` connection must stay open for the next worker."""


class BareWorker:
    """A connector worker without vLLM, with GPU blocks for `chunks` chunks. Its constructor runs the copy self-test."""

    def __init__(
        self,
        mesh: Mesh,
        shape: Shape,
        chunks: int,
        order: str = "LBHNC",
        dtype: torch.dtype = torch.uint8,
        allocate: Callable[..., torch.Tensor] | None = None,
    ):
        sizes = {
            "L": shape.layers,
            "B": chunks * CHUNK_BLOCKS + 1,
            "H": shape.heads,
            "N": BLOCK_TOKENS,
            "C": shape.token_bytes // dtype.itemsize,
        }
        self.memory = (allocate or torch.empty)([sizes[axis] for axis in order], dtype=dtype, device="cuda")
        layers = self.memory.permute([order.index(axis) for axis in "LBHNC"]).unbind()

        cache = PagedCache(layers, sizes["B"], chunk_blocks=CHUNK_BLOCKS)
        assert cache.gpu is not None
        mesh.start_pinning(cache.gpu, wait=True, whole=True)

        pages = TensorSpec("uint8", (shape.heads, shape.layers, CHUNK_BLOCKS, cache.head_bytes))
        self._space = Namespace(
            model="gpu check",
            revision=uuid.uuid4().hex,
            dtype="uint8",
            layers=shape.layers,
            kv_heads=shape.heads,
            head_dim=1,
            layout="gpu check",
            chunk_tokens=BLOCK_TOKENS * CHUNK_BLOCKS,
            tensors={"pages": pages},
        )

        self._chunks = chunks
        self._heads = shape.heads
        self._blocks = [range(1, sizes["B"])]  # 0 is the null block
        self._worker = MeshConnectorWorker(_SharedLink(lambda: mesh, mesh=mesh), {0: cache}, 0)
        self._jobs = itertools.count()

    def prompt(self, number: int) -> HeadSlice:
        """The chunk keys of a synthetic prompt that fills all blocks. Each `number` gives different keys."""
        tokens = [number, *range(self._chunks * self._space.chunk_tokens - 1)]
        return HeadSlice(self._space, self._space.chain(tokens), None, (0, self._heads))

    def save(self, chunks: HeadSlice) -> None:
        """Store all blocks as these chunks. Raises `KVMeshError` if that fails."""
        job = SaveJob(next(self._jobs), 0, {0: chunks}, self._blocks, JOB_TIMEOUT_S, None)
        self._step(StepPlan(saves=[job]))
        report = _wait(self._report_of_save)
        if report.counts["dropped_chunks"]:
            raise KVMeshError("the test save dropped chunks: the agent may be full or down")

    def load(self, chunks: HeadSlice) -> None:
        """Fill all blocks from these chunks. Raises `KVMeshError` if that fails."""
        part = LoadPart(self._chunks, self._blocks, False, {0: (chunks,)})
        self._step(StepPlan(loads=[LoadJob(f"{next(self._jobs)}", {0: part}, True, JOB_TIMEOUT_S)]))
        _wait(lambda: self._worker.take_finished_loads()[0] or None)
        if self._worker.take_invalid_block_ids():
            raise KVMeshError("the test load missed chunks: the agent may have evicted them, or be down")

    def close(self) -> None:
        """End the worker's threads."""
        self._worker.close()

    def _report_of_save(self) -> StepReport | None:
        report = self._worker.take_report()
        return report if report is not None and report.completed_saves else None

    def _step(self, plan: StepPlan) -> None:
        self._worker.note_model_work()
        self._worker.start_kv_transfers(plan)


class CopyPair:
    """Benchmark operations that each move `size_bytes`: a checksummed save and load, and raw copies as a baseline."""

    def __init__(self, mesh: Mesh, shape: Shape, chunks: int) -> None:
        self.size_bytes = chunks * shape.chunk_bytes
        self.saver = BareWorker(mesh, shape, chunks)
        self._loader = BareWorker(mesh, shape, chunks)
        self.pinned = torch.empty(self.size_bytes, dtype=torch.uint8).pin_memory()
        self._on_gpu = self._loader.memory.view(-1)[: self.size_bytes]
        self._numbers = itertools.count(1)
        self._old = self._new = self.saver.prompt(0)
        self.save()

    def renew(self) -> None:
        """Switch to a new prompt, so that the next save is not skipped as a duplicate."""
        self._new = self.saver.prompt(next(self._numbers))

    def save(self) -> None:
        """Save from the GPU's blocks into the agent's memory."""
        self.saver.save(self._new)

    def load(self) -> None:
        """Load from the agent's memory into the GPU's blocks."""
        self._loader.load(self._old)

    def plain_up(self) -> None:
        """The baseline for loads: one raw copy from pinned host memory to the GPU."""
        self._on_gpu.copy_(self.pinned, non_blocking=True)
        torch.cuda.synchronize()

    def plain_down(self) -> None:
        """The baseline for saves: one raw copy from the GPU to pinned host memory."""
        self.pinned.copy_(self._on_gpu, non_blocking=True)
        torch.cuda.synchronize()

    def close(self) -> None:
        """End the workers' threads."""
        self.saver.close()
        self._loader.close()


def wrong_bytes(mesh: Mesh, shape: Shape, order: str, dtype: torch.dtype) -> int:
    """Check that transfers wait for pending GPU work, and return the number of corrupted bytes.

    Saves blocks while a write to them is still queued, then loads them into blocks whose clearing is still queued.
    """
    saver = BareWorker(mesh, shape, 2, order, dtype)
    loader = BareWorker(mesh, shape, 2, order, dtype)
    try:
        source = saver.memory.view(torch.uint8)
        target = loader.memory.view(torch.uint8)
        expected = np.random.default_rng().integers(0, 256, source.shape, dtype=np.uint8)
        expected.swapaxes(0, order.index("B"))[0] = 0
        content = torch.empty(source.shape, dtype=torch.uint8, device="cuda").copy_(torch.from_numpy(expected))

        _keep_busy()
        source.copy_(content)
        saver.save(saver.prompt(0))

        _keep_busy()
        target.zero_()
        loader.load(saver.prompt(0))
        return int(np.count_nonzero(target.cpu().numpy() != expected))
    finally:
        saver.close()
        loader.close()


def _keep_busy() -> None:
    """Occupy the GPU, so that the next kernels are still pending when a transfer starts."""
    torch.cuda._sleep(BUSY_CYCLES)  # type: ignore[no-untyped-call]  # noqa: SLF001 - torch's own tests use it


def _wait[ResultT](result: Callable[[], ResultT | None]) -> ResultT:
    ends_s = time.monotonic() + JOB_TIMEOUT_S
    while (value := result()) is None:
        if time.monotonic() > ends_s:
            raise KVMeshError(f"a copy did not finish within {JOB_TIMEOUT_S:g} s")
        time.sleep(0)
    return value
