"""What vLLM's CUDA wheel needs on the software GPU: CPU versions of a few compiled kernels, and gloo in place of NCCL.

Its worker, model runner, allocation of the KV cache, attention backends and all but two Triton kernels are unchanged.
Only greedy sampling is right. Each ``patch_…`` function gets the module that site/sitecustomize.py lists for it.
"""

import collections
import ctypes
import functools
import itertools
import os

import torch
from torch.nn.functional import scaled_dot_product_attention

from tests.cuda.software_gpu import hollow, streams


def patch_platform(module):
    def native_operators(*_):
        from vllm.config.kernel import IrOpPriorityConfig

        return IrOpPriorityConfig.with_default(["native"])

    platform = module.CudaPlatformBase
    platform.dist_backend = "gloo"
    platform.is_arch_support_pdl = classmethod(lambda _: False)
    platform.use_custom_allreduce = classmethod(lambda _: False)
    platform.get_default_ir_op_priority = classmethod(native_operators)


def patch_runtime_path(module):
    module.find_loaded_library = lambda _: "libcudart.so.13"  # other wheels bring copies of NVIDIA's


def patch_registry(module):
    module._run_in_subprocess = lambda work: work()  # saves an import of vLLM


def patch_worker(module):
    from vllm.v1.sample.ops import topk_topp_triton
    from vllm.v1.worker import mamba_utils, utils

    # These kernels would take too long in Triton's interpreter. A kernel is indexed by its grid.
    utils._zero_kv_blocks_kernel = collections.defaultdict(lambda: functools.partial(streams.launch, _zero_blocks))
    topk_topp_triton.apply_top_k_top_p_triton = lambda logits, *_, **__: logits
    mamba_utils._TEMPORAL_TILES = 1

    worker = module.Worker
    module.kernel_warmup = lambda *_, **__: None  # it compiles kernels
    worker._maybe_activate_jit_monitor = lambda _: None
    worker.determine_available_memory = streams.warming_up()(worker.determine_available_memory)
    worker.compile_or_warm_up_model = streams.warming_up()(worker.compile_or_warm_up_model)

    if os.environ.get("SOFTCUDA_HOLLOW"):
        hollow.patch_worker(worker)


def _zero_blocks(addresses, strides, sizes, blocks, **_):
    """Strides and sizes count words of four bytes."""
    for address, stride, size in zip(addresses.tolist(), strides.tolist(), sizes.tolist(), strict=True):
        for block in blocks.tolist():
            ctypes.memset(address + streams.SHADOW_OFFSET + 4 * block * stride, 0, 4 * size)


def patch_operators(module):
    def reshape_and_cache_flash(key, value, key_cache, value_cache, slots, cache_dtype, *_, **__):
        assert cache_dtype == "auto", "a quantized cache needs a hollow model"
        streams.launch(_store, key_cache, slots, key)
        streams.launch(_store, value_cache, slots, value)

    def vocab_parallel_embedding(token_ids, weight, first, end, *_):
        is_in_shard = (token_ids >= first) & (token_ids < end)
        rows = (token_ids - first).clamp(0, end - first - 1)
        return weight[rows] * is_in_shard[:, None]

    module.reshape_and_cache_flash = reshape_and_cache_flash
    module.vocab_parallel_embedding = vocab_parallel_embedding


def _store(cache, slots, rows):
    is_token = slots >= 0  # the others are padding
    block_tokens = cache.shape[1]
    used_slots = slots[is_token]
    cache[used_slots // block_tokens, used_slots % block_tokens] = rows[: len(slots)][is_token]


def patch_flash_attention(module):
    def attend(*, q, k, v, out, cu_seqlens_q, seqused_k, block_table, softmax_scale, causal, window_size=None, **_):
        assert causal
        window = window_size[0] if window_size else -1
        streams.launch(_attend, q, k, v, out, cu_seqlens_q, seqused_k, block_table, softmax_scale, window)
        return out

    module.flash_attn_varlen_func = attend
    module.get_scheduler_metadata = lambda *_, **__: torch.zeros(1, dtype=torch.int32, device="cuda")


def _attend(queries, key_cache, value_cache, out, query_starts, lengths, block_table, scale, window):
    """Causal attention over a paged cache, for each request of a batch. A negative `window` means all tokens."""
    block_tokens = key_cache.shape[1]
    for row, (start, end) in enumerate(itertools.pairwise(query_starts.tolist())):
        length = int(lengths[row])
        if start == end or not length:
            continue

        reach = length if window < 0 else window
        first_query = length - (end - start)
        positions = torch.arange(max(0, first_query - reach), length)
        distances = torch.arange(first_query, length)[:, None] - positions
        mask = (distances >= 0) & (distances <= reach)

        slots = (block_table[row][positions // block_tokens].long(), positions % block_tokens)
        operands = (queries[start:end], key_cache[slots], value_cache[slots])
        heads_first = (operand.float().transpose(0, 1)[None] for operand in operands)
        result = scaled_dot_product_attention(*heads_first, mask, scale=scale, enable_gqa=True)
        out[start:end] = result[0].transpose(0, 1)
