"""Lets a test make a real vLLM worker load a wrong chunk: ``--worker-extension-cls tests.vllm.wrong_loads.Extension``.

The chunk has passed its checksum, as after a mix-up of staging buffers. This includes `emulated_bfloat16`.
"""

from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from tests.vllm import emulated_bfloat16

_start_kv_transfers = MeshConnectorWorker.start_kv_transfers
_write = PagedCache.write
_fault = {}


class Extension(emulated_bfloat16.Extension):
    """Its methods are called through ``/collective_rpc``, whose arguments are strings."""

    def misplace_chunk(self, chunks, source, target):
        """In each load of so many chunks, write the chunk `source` into the blocks of `target`, too."""
        _fault.update(chunks=int(chunks), source=int(source), target=int(target))

    def load_rightly(self):
        _fault.clear()


def start_kv_transfers(worker, plan):
    for part in (part for load in plan.loads for part in load.parts.values() if part.chunks == _fault.get("chunks")):
        [block_ids] = part.block_ids
        size = len(block_ids) // part.chunks
        for name in ("source", "target"):
            _fault[f"{name} blocks"] = list(block_ids[_fault[name] * size : (_fault[name] + 1) * size])

    _start_kv_transfers(worker, plan)


def write(cache, chunks, heads, skip, block_ids):
    """On a CPU, this gets one chunk at a time."""
    if list(block_ids[0]) == _fault.get("target blocks"):
        return lambda: None
    if list(block_ids[0]) == _fault.get("source blocks"):
        _write(cache, chunks, heads, skip, [_fault["target blocks"]])
    return _write(cache, chunks, heads, skip, block_ids)


MeshConnectorWorker.start_kv_transfers = start_kv_transfers
PagedCache.write = write
