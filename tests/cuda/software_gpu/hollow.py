"""A *hollow* model: vLLM builds a real model's layers and KV cache, but runs none of the layers.

Instead of the forward pass, one late kernel fills the step's part of every cache with bytes that depend on the layer
and on all tokens so far. In a request's first step, also after a preemption, it compares every byte that the model
could read.
"""

import collections
import functools
import sys
import zlib
from dataclasses import dataclass

import numpy as np
import torch

from tests.cuda.software_gpu import streams

SMALL_ELEMENTS = 1 << 16
totals = collections.Counter(compared=0, wrong=0)
"""Bytes of KV cache, since the worker's start."""


def patch_worker(worker):
    from vllm.model_executor.model_loader import base_loader, dummy_loader

    from kvmesh.engines.vllm.worker import weights

    load_model = worker.load_model

    def load_hollow_model(self, **kwargs):
        with streams.without_large_results():
            load_model(self, **kwargs)
        _HollowModel(self.model_runner)

    worker.load_model = load_hollow_model
    dummy_loader.DummyModelLoader.load_weights = lambda *_, **__: None
    base_loader.process_weights_after_loading = lambda *_, **__: None

    # The large matrices have no memory behind them that could be read.
    weights_of = weights.weights_of
    weights.weights_of = lambda model: (tensor for tensor in weights_of(model) if tensor.numel() <= SMALL_ELEMENTS)


@dataclass
class _Span:
    """The tokens of one request that a step computes."""

    start: int
    end: int
    is_first: bool
    hashes: np.ndarray
    """For each of the request's tokens up to `end`, a hash of the prefix that ends with it."""


class _HollowModel:
    """Takes over the forward pass of a model runner."""

    def __init__(self, runner):
        self._runner = runner
        self._batch = None
        self._new_requests = set()
        self._add_requests = runner.add_requests

        runner.add_requests = self._note_requests
        runner.model_state.prepare_attn = self._note_batch
        runner.model.forward = self._forward
        runner.model.compute_logits = self._logits

    def _note_requests(self, scheduled):
        self._new_requests.update(request.req_id for request in scheduled.scheduled_new_reqs)
        self._add_requests(scheduled)

    def _note_batch(self, batch, *_, **__):
        self._batch = batch
        return {}

    def _logits(self, hidden_states, *_, **__):
        return hidden_states.new_zeros(len(hidden_states), self._runner.model_config.get_vocab_size())

    def _forward(self, positions, **_):
        batch = self._batch
        if batch is not None and not streams.is_warming_up:
            streams.launch(
                self._step,
                caches=self._caches(),
                block_tables=[table.gpu for table in self._runner.block_tables.block_tables],
                token_ids=self._runner.req_states.all_token_ids.gpu,
                slots=batch.idx_mapping_np.tolist(),
                counts=batch.num_scheduled_tokens.tolist(),
                ends=batch.seq_lens,
                are_new=[request_id in self._new_requests for request_id in batch.req_ids],
                checkpoints=batch.mamba_prefill_checkpoints or {},
            )
        self._batch = None
        self._new_requests.clear()

        config = self._runner.model_config
        return torch.zeros(positions.shape[-1], config.get_hidden_size(), dtype=config.dtype, device="cuda")

    def _caches(self):
        """By layer name, the views through which the layer's kernels would use its blocks."""
        layers = self._runner.compilation_config.static_forward_context
        return {
            name: _kernel_views(layers[name], cache)
            for name, cache in self._runner.kv_caches_by_layer.items()
            if not getattr(layers[name], "kv_sharing_target_layer_name", None)
        }

    def _step(self, caches, block_tables, token_ids, slots, counts, ends, are_new, checkpoints):
        config = self._runner.kv_cache_config
        comparisons = []
        for row, slot in enumerate(slots):
            end = int(ends[row])
            span = _Span(end - counts[row], end, are_new[row], _prefix_hashes(token_ids[slot, :end]))

            for number, group, layer, cache in _cacheable(config, caches):
                block_ids = block_tables[number][slot].numpy()
                if group.manager_cls.__name__ == "MambaManager":
                    block_id = block_ids[(end - 1) // group.block_size]
                    _advance_state(layer, cache, span, block_id, checkpoints.get(number, {}).get(row))
                else:
                    comparisons.append(_append(layer, cache, span, block_ids, group, len(cache) // config.num_blocks))

        for compare in comparisons:  # last, since a request may hit blocks that another one fills in the same step
            compare()


def _cacheable(config, caches):
    """Each cache that prefixes can hit, as bytes, with its group's number, its group and its layer's name."""
    for number, group in enumerate(config.kv_cache_groups):
        for layer in group.layer_names if group.prefix_cacheable else ():
            for view in caches.get(layer, ()):
                yield number, group, layer, view.view(torch.uint8).numpy()


def _kernel_views(layer, cache):
    if hasattr(layer, "get_state_shape"):
        return layer.kv_cache
    if not getattr(getattr(layer, "impl", None), "is_kvcache_nvfp4", False):
        return [cache]

    backend = sys.modules[type(layer.impl).__module__]
    data, scales, order = backend._nvfp4_kv_views(cache, layer.num_kv_heads, layer.head_size)
    return [view if order == "HND" else view.transpose(1, 2) for view in (*data, *scales)]


def _advance_state(layer, cache, span, block_id, checkpoint):
    """Compare a recurrent state, which vLLM has copied to `block_id`, and replace it."""

    def state_after(tokens):
        return _pattern(layer, span.hashes[[tokens - 1]], cache.shape[1:])[0]

    if span.start:
        _compare(layer, span, cache[block_id], state_after(span.start))
    cache[block_id] = state_after(span.end)

    if checkpoint:
        tokens, checkpoint_block_id = checkpoint
        cache[checkpoint_block_id] = state_after(span.start + tokens)


def _append(layer, cache, span, block_ids, group, pages_per_block):
    """Write the rows of an attention layer. Returns a function that compares the earlier ones.

    A page is a block of the kernel. A compressed layer has one row for several tokens.
    """
    _, heads, page_rows, row_bytes = cache.shape
    row_tokens = group.block_size // pages_per_block // page_rows

    first = span.start
    if span.is_first:
        first = max(span.start - group.sliding_window_reach, 0) if group.sliding_window_reach > 0 else 0
    rows = np.arange(first // row_tokens, span.end // row_tokens)
    expected = _pattern(layer, span.hashes[(rows + 1) * row_tokens - 1], (heads, row_bytes))

    pages, offsets = np.divmod(rows, page_rows)
    page_ids = block_ids[pages // pages_per_block] * pages_per_block + pages % pages_per_block
    is_old = rows < span.start // row_tokens
    cache[page_ids[~is_old], :, offsets[~is_old]] = expected[~is_old]
    return lambda: _compare(layer, span, cache[page_ids[is_old], :, offsets[is_old]], expected[is_old])


def _compare(layer, span, found, expected):
    wrong = int((found != expected).sum())
    totals.update(compared=expected.size, wrong=wrong)
    if wrong:
        streams.report_failure(f"{wrong} of {expected.size} bytes of {layer} before token {span.start} are wrong")


@functools.cache
def _odd_factors():
    return np.random.default_rng(0).integers(1, 1 << 63, 1 << 22, dtype=np.uint64) | np.uint64(1)


def _prefix_hashes(token_ids):
    return np.cumsum((token_ids.numpy().astype(np.uint64) + np.uint64(1)) * _odd_factors()[: len(token_ids)])


def _pattern(layer, hashes, shape):
    """Bytes of this `shape` for each of the prefixes' `hashes`."""
    from vllm.utils.deep_gemm import mqa_logits_use_mx_scales

    if layer.endswith("indexer.k_cache"):  # vLLM's writers and readers choose the format of its scales by this switch
        layer += str(mqa_logits_use_mx_scales())

    size_bytes = int(np.prod(shape))
    seeds = hashes[:, None] + np.uint64(zlib.crc32(layer.encode()))
    words = seeds * _odd_factors()[: -(-size_bytes // 8)]
    return words.view(np.uint8)[:, :size_bytes].reshape(len(hashes), *shape)
