"""KV caches with the layer counts, block sizes and head sizes of real models, under vLLM's planner and scheduler.

The sizes are for one GPU, or one data-parallel rank. Sources: the models' config.json, and in vLLM
``models/deepseek_v4/`` and ``model_executor/models/deepseek_v2.py`` for the fp8 formats. No KV data is
computed or copied. ``make test-cuda`` compares these formats with those of vLLM's model classes on an H100.
"""

import mmap
import random
import time
from types import SimpleNamespace
from unittest import mock

from tests.mesh.engines.vllm import real_scheduler  # isort: skip  # this import selects vLLM's platform

import numpy as np
import torch
from vllm.v1.core.single_type_kv_cache_manager import MambaManager
from vllm.v1.kv_cache_interface import MambaSpec
from vllm.v1.worker import utils

from kvmesh.engines.vllm.sharding import space_of
from kvmesh.keys.request_chain import RequestChain
from tests.mesh.engines.vllm.checked_model import CheckedModelVllm
from tests.mesh.engines.vllm.fake_mesh import FakeMesh, _Hit
from tests.mesh.engines.vllm.families import BF16, U8, Family, full, gqa, indexer, mla, window

F32 = torch.float32
TOKENS_MAX = 131_072
MAP_NORESERVE = 0x4000


def deepseek_v4(layers, by_4, by_128):
    packed = {"alignment": 576, "state_content_bytes": 584}
    sparse = [
        full(mla(512, U8, 256, tokens_per_state=4, **packed)),
        indexer(132, U8, block=256, tokens_per_state=4, alignment=576),
        window(mla(2048, F32, 4, alignment=576), 8),
        window(mla(512, F32, 4, alignment=576), 8),
    ]
    dense = [full(mla(512, U8, 256, tokens_per_state=128, **packed)), window(mla(1024, F32, 8, alignment=576), 128)]
    return Family([window(mla(512, U8, 64, **packed), 128)] * layers + sparse * by_4 + dense * by_128, "BLHNC")


def recurrent(attention, *shapes):
    """A recurrent layer, padded to the page size of `attention`. vLLM enlarges attention blocks until a state fits."""
    dtypes = (BF16,) * (len(shapes) - 1) + (F32,)
    spec = MambaSpec(attention.block_size, shapes, dtypes, page_size_padded=attention.page_size_bytes)
    return MambaManager.layer_config(spec, enable_prefix_caching=True)


_QWEN = gqa(4, 256, 832)
_KIMI = mla(576, block=1920)
_QWEN_STATE = recurrent(_QWEN, (3, 10240), (48, 128, 128))
_KIMI_STATE = recurrent(_KIMI, (3, 12288), (32, 128, 128))
MODELS = {
    "Llama 3.1 8B": Family([full(gqa(8, 128, 64))] * 32),
    "Llama 3.3 70B": Family([full(gqa(8, 128, 64))] * 80),
    "DeepSeek V3.2": Family([indexer(132, U8, block=64), full(mla(576, U8, 64, state_content_bytes=656))] * 61),
    "DeepSeek V4 Pro": deepseek_v4(61, 30, 31),
    "Gemma 3 27B": Family([window(gqa(16, 128, 64), 1024)] * 52 + [full(gqa(16, 128, 64))] * 10),
    "gpt-oss 120B": Family([window(gqa(8, 64, 64), 128), full(gqa(8, 64, 64))] * 18),
    "Qwen3.5 27B": Family(([_QWEN_STATE] * 3 + [full(_QWEN)]) * 16),
    "Kimi Linear 48B": Family([_KIMI_STATE] * 20 + [full(_KIMI)] * 7),
}


def _untouched(size_bytes, _device):
    """Allocate a KV cache buffer as an anonymous mapping, which takes no RAM until it is written."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE
    return torch.frombuffer(mmap.mmap(-1, size_bytes, flags), dtype=torch.int8)


class SizeOnlyMesh(FakeMesh):
    """A `FakeMesh` that stores only the size of each chunk."""

    def __init__(self):
        super().__init__()
        self.arena_bytes = 1 << 40
        self.used = set()
        """The keys of all chunks that the engine has saved, or has reported as needed by a request."""

    def report_request(self, space, chains, *, checkpoints, **report):
        self.used.update(*(chain.needed() for chain in map(RequestChain, chains, checkpoints)))
        super().report_request(space, chains, **report)

    def put(self, space, chunks, **_):
        self.used.update(chunks)
        self.chunks |= dict.fromkeys(chunks, space.chunk_bytes)
        return SimpleNamespace(stored=len(chunks), bytes_stored=0, existed=0, refused=0)

    def get(self, space, chain, **_):
        assert all(key in self.chunks for key in chain)
        return _EmptyHit(self, space, list(chain), None, "")

    @property
    def stored_bytes(self):
        return sum(self.chunks.values())


class _EmptyHit(_Hit):
    def __iter__(self):
        return iter([None] * len(self._keys))


class RealSizeVllm(CheckedModelVllm):
    """A test engine with a real model's KV cache sizes and a default budget of 2,048 tokens per step. `model`: a name
    in `MODELS`, or a `Family`."""

    tokens_max = TOKENS_MAX

    def __init__(self, folder, fake_mesh, model, blocks, **settings):
        with mock.patch.object(utils, "_allocate_kv_cache_buffer", _untouched):
            settings = {"chunk_tokens": 256, "budget": 2048, "blocks": blocks} | settings
            super().__init__(
                folder, fake_mesh, MODELS[model] if isinstance(model, str) else model, random.Random(0), **settings
            )

        worker = self.workers[0]._worker_side.worker
        for cache in worker._caches.values() if worker else ():
            cache.write = lambda *_: bool

    def own_hit(self, prompt):
        """The length, in tokens, of the prompt's hit in vLLM's own prefix cache."""
        parameters = real_scheduler.SamplingParams(max_tokens=1)
        request = real_scheduler.Request("probe", prompt, parameters, None, block_hasher=self._hasher)
        return self.scheduler.kv_cache_manager.get_computed_blocks(request)[1]

    def hit_bytes(self, tokens):
        """The bytes of KV cache that the connector loads for a fully cached prompt of `tokens` tokens."""
        size = self.scheduler.connector._chunk_tokens()
        return sum(
            space_of(cache, "m", "r", "", size).chunk_bytes * len(cache.window.needed_chunks(tokens // size, size))
            for cache in self.workers[0]._worker_side._cache_specs
        )

    def chat(self, prompt, answer_tokens=1):
        """Run a request to completion. Returns the number of tokens that the connector loaded, and the token ids of the
        prompt and the response."""
        before = self.loaded_tokens
        request = self.ask(prompt, answer_tokens)
        self.run()
        return self.loaded_tokens - before, list(request.all_token_ids)

    def step(self):
        """Run an engine step, then wait for the connector's KV saves. A real forward pass is slow enough for the
        previous step's saves to finish; the fake one is not."""
        super().step()
        worker = self.workers[0]._worker_side.worker
        until = time.monotonic() + 10
        while worker and worker._cancelled_saves and time.monotonic() < until:
            time.sleep(0.0002)

    def _forward(self, sequence, tokens, _drafts):
        request = sequence.request
        end = request.num_computed_tokens
        return [sequence.tokens[end]] if end >= request.num_tokens else []


def text(tokens, seed):
    return np.random.default_rng(seed).integers(1000, size=tokens).tolist()
