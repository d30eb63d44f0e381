"""`MeshModel` and the copies of vLLM's connector, on real CUDA tensors."""

import pytest
import torch

import kvmesh
from kvmesh.base.errors import UnsupportedModelError
from kvmesh.client.gpu import cuda
from kvmesh.engines.transformers import MeshModel
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from tests.mesh.engines.support import make_llama, prompt
from tests.support.cluster import Cluster


@pytest.mark.parametrize("revision", [None, "1"])
def test_mesh_model_hits_and_warns_once_without_a_revision(tmp_path, caplog, revision):
    with Cluster(tmp_path) as cluster, kvmesh.connect(cluster.agent("a").socket) as mesh:
        model = MeshModel(make_llama().cuda(), mesh, revision=revision, chunk_tokens=32)
        cold, warm = (model.generate(prompt(100).cuda(), max_new_tokens=4, do_sample=False) for _ in range(2))

    assert (cold.tokens_reused, warm.tokens_reused) == (0, 96)
    assert torch.equal(warm.sequences, cold.sequences)
    assert caplog.text.count("pass revision=") == (revision is None)
    assert not cuda.fallback_error()


def test_load_takes_no_temporary_memory_and_is_refused_with_deterministic_algorithms():
    layers = torch.empty(32, 500, 16, 8, 256, dtype=torch.bfloat16, device="cuda").transpose(2, 3).unbind()
    cache = PagedCache(layers, 500, chunk_blocks=16)
    torch.cuda.reset_peak_memory_stats()

    def load():
        cache.write([torch.ones(32 << 20, dtype=torch.uint8)], (0, 8), 0, [range(1, 17)])()

    load()
    torch.use_deterministic_algorithms(True)
    try:
        for refused in (load, lambda: PagedCache(layers, 500)):
            with pytest.raises(UnsupportedModelError, match="deterministic"):
                refused()
    finally:
        torch.use_deterministic_algorithms(False)

    assert torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated() < 1 << 20
    assert not cache.gpu.error
