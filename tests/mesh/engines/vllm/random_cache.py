"""`RealSchedulerVllm` with one worker, whose KV cache holds random numbers. Only the connector's loads write to it.

Unlike `checked_model`, this module also works with releases of vLLM before 0.35.
"""

from tests.mesh.engines.vllm import real_scheduler  # isort: skip  # this import selects vLLM's platform

import torch
from vllm.v1 import kv_cache_interface as interface

BLOCK = 16
LAYERS = ("model.layers.0", "model.layers.1")
WINDOW_LAYERS = ("model.layers.2", "model.layers.3")
WINDOW = 20
"""The sliding window, in tokens. A response's first token attends to two blocks of the prompt."""


class RandomCacheVllm(real_scheduler.RealSchedulerVllm):
    """An engine that records each request's blocks, so that tests can compare them with another engine's."""

    def __init__(self, folder, transfer, *, windows=False, blocks=40, **arguments):
        """`windows`: add sliding-window layers, which share the full-attention layers' tensors. `arguments`: passed to
        vLLM's `EngineArgs`."""
        arguments = {"dtype": "float32", "block_size": BLOCK, "max_model_len": 512} | arguments
        config = real_scheduler.engine_config(folder, transfer, LAYERS + WINDOW_LAYERS, **arguments)
        config.cache_config.num_gpu_blocks = blocks
        cache_config = _cache_config(blocks, windows=windows)

        self.cache = {name: torch.rand(blocks, 2, BLOCK, 16) for name in LAYERS}
        if windows:
            self.cache |= dict(zip(WINDOW_LAYERS, self.cache.values(), strict=True))
        super().__init__(config, cache_config, [(config, cache_config, self.cache)])

        self.held = {}
        """For each request id, the block ids of its full-attention layers. Kept after the request ends."""
        self.window = {}
        """For each request, every sliding-window block that it has had, by index in its block table."""
        self.given_up = {}
        """For each request, the largest number of null blocks in its sliding-window block table."""

    def ask(self, name, tokens, params=None):
        """Submit a request for two output tokens."""
        return self.add(name, tokens, 2, params)

    def _run_model(self, plan):
        for name in self.requests:
            full, *others = self.scheduler.kv_cache_manager.get_block_ids(name)
            self.held[name] = full or self.held.get(name, [])
            for row in others:
                self.window.setdefault(name, {}).update({index: block for index, block in enumerate(row) if block})
                self.given_up[name] = max(row.count(0), self.given_up.get(name, 0))

        scheduled = [self.requests[name] for name in plan.num_scheduled_tokens]
        return [[7] if request.num_computed_tokens >= request.num_tokens else [] for request in scheduled]


def _cache_config(blocks, *, windows):
    """A `KVCacheConfig` in the installed vLLM's format, with a full-attention group and, if `windows` is set, a
    sliding-window group."""
    form = {"block_size": BLOCK, "num_kv_heads": 2, "head_size": 8, "dtype": torch.float32}
    if hasattr(interface, "KVCacheLayerConfig"):  # vLLM 0.35 or later
        from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager

        layer = FullAttentionManager.layer_config(interface.AttentionSpec(**form))
        window = SlidingWindowManager.layer_config(interface.AttentionSpec(**form), sliding_window=WINDOW)
        groups = [
            interface.KVCacheGroup.from_layers(dict.fromkeys(names, layer_config))
            for names, layer_config in ((LAYERS, layer), (WINDOW_LAYERS, window))
        ]
    else:
        groups = [
            interface.KVCacheGroupSpec(list(LAYERS), interface.FullAttentionSpec(**form)),
            interface.KVCacheGroupSpec(list(WINDOW_LAYERS), interface.SlidingWindowSpec(**form, sliding_window=WINDOW)),
        ]
    return interface.KVCacheConfig(
        num_blocks=blocks,
        kv_cache_tensors=[],
        kv_cache_groups=groups if windows else groups[:1],
        prefix_cache_retention_interval=0,  # vLLM's default
    )
