"""Counts the kernel launches, synchronizations and Python calls of one KV load on the simulated GPU.

The KV cache spans as large an address range as a real one, since torch splits indexing kernels by that range.
"""

import mmap
import sys
from collections import Counter
from contextlib import closing

import torch

from kvmesh.engines.vllm.messages import LoadJob, LoadPart
from kvmesh.engines.vllm.worker.gpu_check import CHUNK_BLOCKS, BareWorker, Shape
from kvmesh.engines.vllm.worker.load_stream import LoadStream
from tests.support import late_gpu

MODELS = (Shape("Llama 8B", 32, 8, 256), Shape("Llama 70B, TP 8", 80, 1, 256), Shape("DeepSeek V3", 61, 1, 576))
"""The shapes of the models' KV caches in fp8."""
CACHE_BYTES = 56 << 30
MAP_NORESERVE = 0x4000


def load_counts(mesh, shape: Shape, chunks: int) -> Counter[str]:
    """Load `chunks` KV chunks into the simulated GPU, and count the copy batches, kernel launches, stream
    synchronizations, and function calls made by kvmesh's code."""
    memory = torch.frombuffer(mmap.mmap(-1, CACHE_BYTES, mmap.MAP_PRIVATE | MAP_NORESERVE), dtype=torch.uint8)
    layer_bytes = CACHE_BYTES // shape.layers >> 21 << 21
    counts = Counter()

    def allocate(sizes, **_):
        strides = torch.empty(sizes, device="meta").stride()
        return late_gpu.GpuTensor(memory.as_strided(sizes, (layer_bytes, *strides[1:])))

    def count(frame, event, _):
        caller = frame.f_back if event == "call" else frame if event == "c_call" else None
        is_simulation = event == "call" and frame.f_code.co_name == "__torch_function__"
        counts["Python calls"] += bool(
            caller and not is_simulation and caller.f_globals["__name__"].startswith("kvmesh.")
        )

    with closing(BareWorker(mesh, shape, chunks, "LBNHC", allocate=allocate)) as bare:
        prompt = bare.prompt(0)
        worker = bare._worker
        mesh.put(prompt.space, dict.fromkeys(prompt.keys, lambda _: None))
        part = LoadPart(chunks, [[*range(1, 1 + chunks * CHUNK_BLOCKS)]], False, {0: (prompt,)})

        late_gpu.counts.clear()
        sys.setprofile(count)
        try:
            stream = LoadStream(LoadJob("r", {0: part}, True, 60.0), worker._link, worker._caches, 0)
            stream.run()
            worker._end_load(stream)
        finally:
            sys.setprofile(None)

        assert worker.take_report().counts["loaded_blocks"] == chunks * CHUNK_BLOCKS
        mesh.delete(prompt.keys)

    counts["batches"] = -(-chunks // max((64 << 20) // shape.chunk_bytes, 1))
    return counts + late_gpu.counts
