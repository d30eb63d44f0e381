"""The vLLM connector's GPU copies, on a simulated GPU that runs each operation as late as stream ordering allows.

The simulated GPU is `tests.support.late_gpu`; the worker, its caches and its planner are the real ones. As a negative
control, each synchronization is also removed once, and the scenarios must then fail.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import pytest
import torch

from kvmesh.client.gpu import cuda
from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.messages import HeadSlice, LoadJob, LoadPart, SaveJob, StepPlan
from kvmesh.engines.vllm.scheduler import request_lookups
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.staging import StagingBuffers
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from kvmesh.keys.namespace import Namespace, TensorSpec
from tests.mesh.engines.vllm import simulated_vllm
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.support import gpu_counts
from tests.support import late_gpu as gpu
from tests.support.agents import LocalAgents
from tests.support.cuda_runtime import FAULTS, kernels_of

LAYERS, BLOCKS, HEADS, TOKENS, SIZE = 4, 16, 2, 4, 8
_open_workers = []


@pytest.fixture(autouse=True)
def late_gpu(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    gpu.install(monkeypatch)
    yield
    while _open_workers:
        _open_workers.pop().close()
    gpu.wait_until_unregistered()


# --- one worker ------------------------------------------------------------------------------------------------------
class Worker:
    """A worker, and the cache that its model writes to."""

    def __init__(self, fake_mesh: FakeMesh) -> None:
        self.layers = list(gpu.GpuTensor(torch.zeros(LAYERS, BLOCKS, HEADS, TOKENS, SIZE, dtype=torch.uint8)))
        cache = PagedCache(self.layers, BLOCKS, chunk_blocks=2)
        pages = TensorSpec("uint8", (HEADS, LAYERS, 2, cache.head_bytes))
        self.space = Namespace(
            model="m", revision="r", dtype="uint8", layers=LAYERS, kv_heads=HEADS, head_dim=4, layout="x",
            chunk_tokens=8, tensors={"pages": pages},
        )  # fmt: skip
        self.worker = MeshConnectorWorker(AgentLink(lambda: fake_mesh), {0: cache}, 0)
        _open_workers.append(self.worker)
        self.slice = HeadSlice(self.space, self.space.chain(range(8)), None, (0, HEADS))

    def write(self, blocks: list[int], value: int, layers: slice = slice(None)) -> None:
        """Launch kernels that write to these blocks, as vLLM's thread does, without waiting for them."""
        for layer in self.layers[layers]:
            for block in blocks:
                layer[block].fill_(value)

    def step(self, **jobs: Any) -> None:
        self.worker.note_model_work()
        self.worker.start_kv_transfers(StepPlan(**jobs))

    def save(self, blocks: list[int]) -> None:
        self.step(saves=[SaveJob(1, 0, {0: self.slice}, [blocks], 1.0, None)])
        wait_until(lambda: (report := self.worker.take_report()) and report.completed_saves)

    def load(self, blocks: list[int]) -> None:
        part = LoadPart(1, [blocks], False, {0: (self.slice,)})
        self.step(loads=[LoadJob("r", {0: part}, True, 5.0)])
        wait_until(lambda: self.worker.take_finished_loads()[0])

    def values(self, blocks: list[int]) -> set[int]:
        """The byte values that the next step's attention would read from these blocks."""
        gpu.default.synchronize()
        return {int(value) for layer in self.layers for value in layer.held[blocks].unique()}


def wait_until(done: Callable[[], Any]) -> None:
    end = time.monotonic() + 10
    while not done():
        if time.monotonic() > end:
            raise TimeoutError  # an AssertionError would look like wrong bytes
        time.sleep(0.001)


class Arena(FakeMesh):
    """A `FakeMesh` that overwrites a chunk's memory as soon as its lease is released."""

    def get(self, *_: Any, **__: Any) -> Any:
        return self

    def __enter__(self) -> Arena:
        [chunk] = self.chunks.values()
        self.place = chunk.clone()
        return self

    def __exit__(self, *_: object) -> None:
        self.place.fill_(99)

    def _batches(self, _):
        yield [self.place[:]]

    fetched = bytes_moved = 0
    reason = missing = ""


def saved(fake_mesh: FakeMesh) -> set[int]:
    return {int(value) for chunk in fake_mesh.chunks.values() for value in chunk.unique()}


def save_and_load(fake_mesh: FakeMesh) -> None:
    writer, reader = Worker(fake_mesh), Worker(fake_mesh)
    writer.write([3, 5], 7)
    writer.save([3, 5])
    assert saved(fake_mesh) == {7}
    reader.load([8, 9])
    assert reader.values([8, 9]) == {7}


def save_while_a_drafter_still_writes(fake_mesh: FakeMesh) -> None:
    """vLLM copies a step's output before the drafter runs."""
    writer = Worker(fake_mesh)
    writer.write([3, 5], 7, slice(0, 3))
    output = gpu.default.record_event()
    writer.write([3, 5], 7, slice(3, 4))
    output.synchronize()
    writer.save([3, 5])
    assert saved(fake_mesh) == {7}


def load_into_blocks_that_older_work_still_writes(fake_mesh: FakeMesh) -> None:
    writer, reader = Worker(fake_mesh), Worker(fake_mesh)
    writer.write([3, 5], 7)
    gpu.default.synchronize()
    writer.save([3, 5])
    reader.write([8, 9], 0)
    reader.load([8, 9])
    assert reader.values([8, 9]) == {7}


CASES = [save_and_load, save_while_a_drafter_still_writes, load_into_blocks_that_older_work_still_writes]


@pytest.mark.parametrize("fake_mesh", [FakeMesh, Arena])
@pytest.mark.parametrize("case", CASES)
def test_gpu_copies_and_forward_pass_synchronize_with_each_other(
    case: Callable[[FakeMesh], None], fake_mesh: type[FakeMesh]
) -> None:
    case(fake_mesh())
    assert gpu.runtime.threads_on_gpu_0 == {"MainThread"}, "vLLM chooses the device of its own thread"


@pytest.mark.parametrize("case", CASES)
def test_copies_give_wrong_data_if_sync_with_forward_pass_is_removed(
    case: Callable[[FakeMesh], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MeshConnectorWorker, "note_model_work", lambda _: None)
    with pytest.raises(AssertionError, match=r"== \{7\}"):
        case(FakeMesh())


def test_load_leaves_blocks_unwritten_if_staging_buffer_sync_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.engines.vllm.worker.staging.StagingBuffer.synchronize", lambda *_: None)
    with pytest.raises(AssertionError, match=r"== \{7\}"):
        save_and_load(Arena())


# --- the bytes of GPU copies -----------------------------------------------------------------------------------------
@pytest.mark.parametrize("order", ["LBHNC", "LBNHC", "BLHNC", "BLNHC", "BHLNC"])
@pytest.mark.parametrize(("heads", "size"), [(4, 16), (1, 6)], ids=["words", "bytes of one head"])
def test_gpu_and_cpu_copies_give_equal_bytes(order: str, heads: int, size: int) -> None:
    """`order`: the cache's memory order of layers (L), blocks (B), heads (H), tokens (N) and content (C)."""
    sizes = {"L": 5, "B": 12, "H": heads, "N": 8, "C": size}
    memory = torch.randint(0, 255, [sizes[axis] for axis in order], dtype=torch.uint8)
    whole = memory.permute([order.index(axis) for axis in "LBHNC"])
    on_cpu, on_gpu = PagedCache(list(whole), 6), PagedCache(list(gpu.GpuTensor(whole)), 6, chunk_blocks=3)
    expected, chunk = (torch.zeros(heads, 5, 3, on_cpu.head_bytes, dtype=torch.uint8) for _ in range(2))
    on_cpu.read([[5, 0, 4]], [expected])
    gpu.counts.clear()
    on_gpu.read([[5, 0, 4]], [chunk])
    assert torch.equal(chunk, expected)
    assert (gpu.counts["kernels"], gpu.counts["copies over the bus"]) == (1, 2), "one gather for all layers"
    again = whole.clone()
    on_cpu.write([expected[-1:]], (heads - 1, heads), 1, [[1, 2]])()
    expected_cache = whole.clone()
    whole.copy_(again)
    on_gpu.write([expected[-1:]], (heads - 1, heads), 1, [[1, 2]])()
    assert torch.equal(whole, expected_cache)


@pytest.mark.parametrize("order", ["LBHNC", "LBNHC", "BLHNC", "BLNHC", "BHLNC"])
@pytest.mark.parametrize("skip", [0, 1, 3])
@pytest.mark.parametrize("has_fallen_back", [False, True])
def test_batched_gpu_copy_transfers_correct_bytes(order, skip, has_fallen_back):
    sizes = {"L": 3, "B": 14, "H": 4, "N": 2, "C": 8}
    whole = torch.randint(255, [sizes[axis] for axis in order], dtype=torch.uint8).permute([*map(order.index, "LBHNC")])
    cache, expected = PagedCache(list(gpu.GpuTensor(whole)), 14, chunk_blocks=2), whole.clone()
    if has_fallen_back:
        cuda.fall_back(0, "test")
    source, target, chunks = [5, 1, 3, 2, 6, 4], [13, 7, 9, 8, 12, 10], torch.zeros(3, 4, 3, 2, 16, dtype=torch.uint8)
    cache.read([source], list(chunks))
    assert torch.equal(chunks, whole[:, source].reshape(3, 3, 2, 4, 16).permute(1, 3, 0, 2, 4))
    cache.write(list(chunks[:, 1:3]), (1, 3), skip, [target[skip:]])
    cache.sleep()  # `sleep` waits for the copy
    expected[:, target[skip:], 1:3] = expected[:, source[skip:], 1:3]
    assert torch.equal(whole, expected)
    assert has_fallen_back or gpu.counts["kernels"] == 2 + bool(skip)
    with pytest.raises(IndexError):
        cache.gpu.read([[13, 14]], [chunks[0]])


@pytest.mark.parametrize("pages", [1, 2, 3, 7], ids=["a layer", "two layers", "a head", "two heads"])
@pytest.mark.parametrize("skip", [0, 1])
@pytest.mark.parametrize("has_fallen_back", [False, True])
def test_a_chunk_that_is_larger_than_a_staging_buffer_is_copied_in_pieces(pages, skip, has_fallen_back):
    whole = torch.randint(255, (3, 8, 4, 2, 8), dtype=torch.uint8)  # layers, blocks, heads, tokens, content
    staging, expected = StagingBuffers(pages * 2 * 16), whole.clone()
    cache = PagedCache(list(gpu.GpuTensor(whole)), 8, chunk_blocks=2, staging=staging)
    if has_fallen_back:
        cuda.fall_back(0, "test")

    chunk = torch.zeros(4, 3, 2, 16, dtype=torch.uint8)
    cache.read([[5, 1]], [chunk])
    assert torch.equal(chunk, whole[:, [5, 1]].reshape(3, 2, 4, 16).permute(2, 0, 1, 3))

    cache.write([chunk[1:]], (1, 4), skip, [[7, 2][skip:]])()
    expected[:, [7, 2][skip:], 1:] = expected[:, [5, 1][skip:], 1:]
    assert torch.equal(whole, expected)
    assert staging.size_bytes == 3 * pages * 2 * 16


@pytest.mark.long  # chunks of their real sizes
@pytest.mark.parametrize("shape", gpu_counts.MODELS, ids=lambda shape: shape.name)
def test_load_into_full_size_cache_uses_one_kernel_and_one_sync_per_batch(agents, shape):
    assert kernels_of("index_copy_", (torch.zeros(32, 7 << 28, dtype=torch.uint8, device="meta"), 1)) == 16
    agents.start("a", memory=1 << 30, allocated=True)  # in a small arena, a load leases less than a batch
    counts = gpu_counts.load_counts(agents.mesh("a"), shape, 14)
    assert counts["kernels"] == counts["waits"] == counts["batches"] > 1


def test_evenly_spaced_layers_in_separate_storages_are_copied_by_one_kernel() -> None:
    """vLLM's extensible cache has this layout. The memory between the layers must stay untouched."""
    memory = torch.randint(0, 255, (5, 2, 12, 2, 4, 8), dtype=torch.uint8)
    layers = [torch.from_numpy(region[0].numpy()) for region in memory]
    assert layers[0].untyped_storage().nbytes() == layers[0].nbytes
    chunk, expected = (torch.zeros(2, 5, 2, 32, dtype=torch.uint8) for _ in range(2))
    PagedCache(layers, 12).read([[1, 11]], [expected])
    cache = PagedCache([gpu.GpuTensor(layer) for layer in layers], 12, chunk_blocks=2)
    after = memory.clone()
    after[:, 0, [3, 4]] = after[:, 0, [1, 11]]
    gpu.counts.clear()
    cache.read([[1, 11]], [chunk])
    cache.write([chunk], (0, 2), 0, [[3, 4]])()
    assert gpu.counts["kernels"] == 2
    assert torch.equal(chunk, expected)
    assert torch.equal(memory, after)


def test_gpu_copies_support_arbitrary_layer_addresses_and_block_ids() -> None:
    layers = [torch.randint(0, 255, (12, 2, 4, 8), dtype=torch.uint8) for _ in range(3)]
    rows = [0, 1, 0]
    chunk, expected = (torch.zeros(2, 3, 2, 32, dtype=torch.uint8) for _ in range(2))
    PagedCache(layers, 12, rows).read([[1, 2], [7, 5]], [expected])
    cache = PagedCache([gpu.GpuTensor(layer) for layer in layers], 12, rows, chunk_blocks=2)
    cache.read([[1, 2], [7, 5]], [chunk])
    assert torch.equal(chunk, expected)
    cache.write([chunk], (0, 2), 0, [[3, 4], [9, 8]])()
    assert torch.equal(layers[1][[9, 8]], layers[1][[7, 5]])
    assert torch.equal(layers[2][[3, 4]], layers[2][[1, 2]])


def test_transformers_engine_copies_a_chunk_from_gpu_in_one_transfer() -> None:
    """The copy runs in the caller's thread, which has launched the kernels that write the cache."""
    from transformers.cache_utils import DynamicLayer

    from kvmesh.engines.transformers.cache import _copy_chunk

    layers = [DynamicLayer() for _ in range(3)]
    for number, layer in enumerate(layers):
        layer.keys, layer.values = (gpu.GpuTensor(torch.zeros(2, 4, 20, 8)) for _ in range(2))
        layer.keys[1].fill_(number + 1)
        layer.values[1].fill_(number + 11)
    chunk = torch.zeros(3, 2, 4, 16, 8)
    gpu.counts.clear()
    _copy_chunk(type("Cache", (), {"layers": layers}), 1, slice(2, 18), chunk)
    assert gpu.counts["copies over the bus"] == 1
    assert chunk[:, :, 0, 0, 0].tolist() == [[1, 11], [2, 12], [3, 13]]
    assert all(len(part.unique()) == 1 for layer in chunk for part in layer)


# --- simulated engines on the simulated GPU --------------------------------------------------------------------------
class LateEngine(simulated_vllm.SimulatedVllm):
    """An engine whose model runs in a stream of the simulated GPU.

    A step's output is ready once the target model has run. As in vLLM, a drafter writes the last layer after that.
    Blocks are freed once the output is ready.
    """

    def __init__(self, fake_mesh: FakeMesh, *, drafter: bool, **how: Any) -> None:
        self.drafter, self.computing, self.stream = drafter, False, gpu.Stream()
        self.later: list[Callable[[], None]] = []
        self.wrong: list[str] = []
        self.output = self.stream.record_event()
        super().__init__(fake_mesh, ahead=int(drafter), **how)

    def _launch(self, number: int, job: Callable[[], None], *, drafts: bool = True) -> None:
        if drafts and self.drafter and number % simulated_vllm.LAYERS == simulated_vllm.LAYERS - 1:
            self.later.append(job)
        else:
            self.stream.put(job)

    def _write(self, request: Any, first: int, end: int) -> None:
        for group in self.pool.kinds:
            for number, place in enumerate(self._content(request, group, np.arange(first, end))):

                def write(place: Sequence[Any] = place) -> None:
                    layer, blocks, offsets, values = place
                    layer[blocks, :, offsets] = values

                self._launch(number, write)

    def check(self, request: Any, end: int, *, states: bool) -> None:
        for group in self.pool.kinds if end and not states else ():
            for number, place in enumerate(self._content(request, group, np.arange(end))):

                def check(place: Sequence[Any] = place, name: str = request.request_id) -> None:
                    layer, blocks, offsets, values = place
                    if (layer[blocks, :, offsets] != values).any():
                        self.wrong.append(name)

                self._launch(number, check, drafts=self.computing)

    def _compute(self, *step: Any) -> Callable[[], None]:
        gpu.use_stream(self.stream)
        self.computing = True
        process = super()._compute(*step)
        self.computing = False
        self.output = output = self.stream.record_event()
        for job in self.later:
            self.stream.put(job)
        self.later = []
        time.sleep(0.0005)  # copies begin before the GPU is done

        def end() -> None:
            output.synchronize()
            process()

        return end

    def _free(self, request: Any) -> None:
        self.output.synchronize()
        super()._free(request)

    def _end(self, request: Any) -> None:
        self.output.synchronize()
        super()._end(request)


def run_engines(
    seed: int, *, drafter: bool, asynchronous: bool, connect: Callable[[], Any] | None = None
) -> tuple[list[str], int]:
    """Run two engines with few blocks, so that requests are preempted. Returns the requests that read a wrong byte, and
    the number of loaded tokens. `connect` gives each engine a real mesh in place of a `FakeMesh`."""
    rng, fake_mesh = random.Random(seed), FakeMesh()
    how = {"blocks": 30, "budget": 40, "asynchronous": asynchronous, "drafter": drafter}
    engines = [LateEngine(connect() if connect else fake_mesh, name=name, **how) for name in "ab"]
    for engine in engines if connect else ():
        engine.step()
        for worker in engine.workers:
            engine.mesh.start_pinning(*(cache.gpu for cache in worker._caches.values()), wait=True)
    prompts = [[rng.randrange(50) for _ in range(40)] for _ in range(4)]
    loaded = 0
    try:
        for _ in range(12):
            engine = rng.choice(engines)
            asked = [
                engine.ask([*rng.choice(prompts)[: rng.randrange(9, 40)], rng.randrange(50)], 40) for _ in range(3)
            ]
            engine.run()
            loaded += sum(request.loaded_tokens for request in asked)
    finally:
        for engine in engines:
            engine.stream.synchronize()
            engine.close()
    return [name for engine in engines for name in engine.wrong], loaded


@pytest.fixture
def engines_on_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_gpu(layers: Sequence[torch.Tensor], blocks: int, rows: Sequence[int]) -> PagedCache:
        return PagedCache([gpu.GpuTensor(layer) for layer in layers], blocks, rows, chunk_blocks=2)

    monkeypatch.setattr(simulated_vllm, "PagedCache", on_gpu)


@pytest.mark.long  # many schedules on the fake GPU
@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("drafter", [False, True])
@pytest.mark.usefixtures("engines_on_gpu")
def test_engines_on_simulated_gpu_load_only_correct_kv_bytes(
    drafter: bool, asynchronous: bool, rng: random.Random
) -> None:
    wrong, loaded = run_engines(rng.randrange(1 << 30), drafter=drafter, asynchronous=asynchronous)
    assert not wrong
    assert loaded


@pytest.mark.long  # many schedules on the fake GPU
@pytest.mark.usefixtures("engines_on_gpu")
def test_draft_model_reads_wrong_bytes_if_sync_with_forward_pass_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MeshConnectorWorker, "note_model_work", lambda _: None)
    assert any(run_engines(seed, drafter=True, asynchronous=True)[0] for seed in range(4))


@pytest.mark.long  # a real agent, and 24 requests with preemptions
@pytest.mark.parametrize("fault", ["", *FAULTS])
@pytest.mark.usefixtures("engines_on_gpu")
def test_faulty_gpu_falls_back_to_pageable_copies_and_loads_correct_bytes(
    fault: str, agents: LocalAgents, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cuda, "STEP_BYTES", 768)  # chunks have 1,024 bytes
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 10.0)
    monkeypatch.setattr("kvmesh.cost.load_policy.ENGINE_DEADLINE_MIN_S", 10.0)
    gpu.runtime.faults.add(fault)
    agents.start("a", memory=256 << 10, allocated=True)
    wrong, loaded = run_engines(1, drafter=True, asynchronous=True, connect=lambda: agents.mesh("a"))
    assert not wrong
    assert loaded >= 100
    is_refusal = fault.startswith("registering")
    assert caplog.text.count("the driver refused more") == 2 * is_refusal, "once for each engine"
    assert caplog.text.count("falls back to pageable copies") == (bool(fault) and not is_refusal)
    assert "internal error" not in caplog.text
    assert fault or gpu.runtime.pinned_copies > 50


@pytest.mark.long  # a real agent, and requests with preemptions
@pytest.mark.usefixtures("engines_on_gpu")
def test_without_the_self_test_a_broken_gpu_gives_wrong_bytes(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 10.0)
    monkeypatch.setattr(cuda.CopyPath, "_test", lambda *_: "")
    gpu.runtime.faults.add("pinned uploads flip a byte")
    agents.start("a", memory=256 << 10, allocated=True)
    assert run_engines(1, drafter=False, asynchronous=False, connect=lambda: agents.mesh("a"))[0]


def test_short_chunks_of_a_tail_are_saved_and_loaded_in_one_batch_each(agents):
    agents.start("a", allocated=True)
    layers = list(gpu.GpuTensor(torch.zeros(LAYERS, 32, HEADS, TOKENS, SIZE, dtype=torch.uint8)))
    page_bytes = TOKENS * SIZE
    staging = StagingBuffers(2 * 16 * LAYERS * HEADS * page_bytes)  # two whole chunks, as with Llama 8B
    cache = PagedCache(layers, 32, chunk_blocks=16, staging=staging)
    worker = MeshConnectorWorker(AgentLink(lambda: agents.mesh("a")), {0: cache}, 0)
    _open_workers.append(worker)

    space = Namespace(
        model="m", revision="r", dtype="uint8", layers=LAYERS, kv_heads=HEADS, head_dim=4, layout="tail",
        chunk_tokens=TOKENS, tensors={"pages": TensorSpec("uint8", (HEADS, LAYERS, 1, page_bytes))},
    )  # fmt: skip
    tail = HeadSlice(space, space.chain(range(15 * TOKENS)), None, (0, HEADS))
    written = torch.randint(0, 256, (LAYERS, 15, HEADS, TOKENS, SIZE), dtype=torch.uint8)
    for layer, values in zip(layers, written, strict=True):
        layer.held[1:16] = values

    worker.start_kv_transfers(StepPlan())
    wait_until(cache.gpu.has_passed)
    gpu.counts.clear()

    worker.start_kv_transfers(StepPlan(saves=[SaveJob(1, 0, {0: tail}, [[*range(1, 16)]], 1.0, None)]))
    wait_until(lambda: (report := worker.take_report()) and report.completed_saves)
    part = LoadPart(15, [[*range(16, 31)]], False, {0: (tail,)})
    worker.start_kv_transfers(StepPlan(loads=[LoadJob("r", {0: part}, True, 5.0)]))
    wait_until(lambda: worker.take_finished_loads()[0])

    assert (gpu.counts["kernels"], gpu.counts["waits"]) == (2, 2)
    assert torch.equal(torch.stack([layer.held[16:31] for layer in layers]), written)


def test_adjacent_chunks_take_one_copy_unless_a_registered_region_ends_between_them(agents, monkeypatch):
    monkeypatch.setattr(cuda, "STEP_BYTES", 1000)
    agents.start("a")
    with agents.mesh("a")._pool.borrow() as connection:
        pinned = connection.arenas.pinned

    host = cuda._pieces(pinned, [(0, 400), (400, 400), (800, 400), (1200, 400), (1700, 100), (1600, 100)])

    spans = [(piece.data_ptr() - pinned.address, piece.nbytes) for piece in host.pieces]
    assert spans == [(0, 1000), (1000, 600), (1700, 100), (1600, 100)]
