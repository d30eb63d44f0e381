"""The environment variables of vLLM and SGLang that change the contents of the KV cache without changing its shape.

Nothing in an engine's configuration shows them, so those that differ from their defaults go into the namespace's
layout. An engine with default settings keeps its chunk keys. ``make test-releases`` fails if a file that writes the
cache reads a variable that is neither here nor known to be harmless (``tests/mesh/engines/harmless_variables.py``).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

type Defaults = Mapping[str, str]
"""The default of each variable, by its name. Switches are "0" or "1"."""

SGLANG_INDEXER: Final[Defaults] = {
    # The fused writers store an indexer's keys without the Hadamard rotation (``dsa_indexer``).
    "SGLANG_DISABLE_DSA_INDEXER_FUSION": "0",
    "SGLANG_DISABLE_AITER_FUSED_FP8_DSA_INDEXER": "0",
    # AITER's preshuffled pages (``aiter_can_use_preshuffle_paged_mqa``).
    "SGLANG_DSA_HIP_DISABLE_PRESHUFFLE": "0",
    "AITER_ENABLE_AOT_GLUON_PA_MQA_LOGITS": "0",
    "SGLANG_OPT_MINIMAX_M3_FP8_INDEX_CACHE": "1",
    "SGLANG_HIP_DSV41_INDEX_K_PAGE8": "0",
    "SGLANG_HIP_FP4_INDEXER_OPUS_PREFILL": "0",
}
"""Variables that affect only the pools of sparse attention's indexers."""

SGLANG: Final[Defaults] = {
    # The order of a page's bytes, or their format.
    "SGLANG_AITER_KV_CACHE_LAYOUT": "nhd",
    "SGLANG_USE_HND_KVCACHE": "0",
    "SGLANG_MINIMAX_M3_AMD_KV_FORMAT": "auto",
    "SGLANG_DSV4_KV_LAYOUT": "v4",
    "SGLANG_DSV4_COMPRESSED_KV_LAYOUT": "auto",
    "SGLANG_DSV4_COMPRESS_STATE_DTYPE": "float32",
    "SGLANG_DSV4_UNIFIED_KV_FP8": "0",
    "SGLANG_DSV4_USE_BF16_KV_QUANT_SOURCE": "0",
    "SGLANG_OPT_SM120_DIRECT_SWA_KV": "0",
    "SGLANG_OPT_USE_ONLINE_COMPRESS": "0",
    "SGLANG_EXPERIMENTAL_ONLINE_C128_MTP": "0",
    # The same on Ascend NPUs (hardware_backend/npu).
    "SGLANG_USE_FIA_NZ": "0",
    "SGLANG_NPU_USE_MLAPO": "0",
    "SGLANG_NPU_USE_FLASH_MLA": "0",
    "SGLANG_NPU_GLM_DSPARK_APPLY_QUAROT_TO_DRAFT": "0",
    "ASCEND_USE_FIA": "0",
    # Approximate attention, and weights that are quantized at the start: they change later layers' KV values.
    "SGLANG_MINIMAX_M3_INDEX_TOPK_FREQ": "1",
    "SGLANG_MINICPM_DENSE_AS_SPARSE": "0",
    "SGLANG_SKIP_SOFTMAX_PREFILL_THRESHOLD_SCALE_FACTOR": "",
    "SGLANG_SKIP_SOFTMAX_DECODE_THRESHOLD_SCALE_FACTOR": "",
    "SGLANG_NVFP4_ONLINE_DENSE_LINEAR": "0",
    "SGLANG_NVFP4_CKPT_FP8_GEMM_IN_ATTN": "0",
    "SGLANG_ROCM_GDN_ONLINE_MXFP4": "1",
}

SGLANG_V4: Final[Defaults] = {"SGLANG_HACK_FLASHMLA_BACKEND": "auto"}
"""On AMD GPUs, this variable decides which layouts DeepSeek V4's pools can have."""

SGLANG_AITER: Final[Defaults] = {"SGLANG_USE_AITER": "0"}
"""On AMD GPUs, this variable decides whether the other variables take effect, and which kernel writes an indexer's
keys."""

VLLM: Final[Defaults] = {
    # The unified attention backend shuffles its blocks without saying so in its cache's spec.
    "VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT": "0",
    # Weights that are quantized at the start, and the hidden states that a draft model gets.
    "VLLM_FP8_MOE_REQUANT": "none",
    "VLLM_ROCM_MUSE_MOE_ONLINE_QUANT": "",
    "VLLM_KIMI_K3_AUX_ATTN_RES_STREAM": "0",
}

VLLM_STATES: Final[Defaults] = {"VLLM_SSM_CONV_STATE_LAYOUT": "sd"}
"""This variable affects only recurrent states. It transposes them, which the shape of a square state does not show."""

_SWITCHES: Final = dict.fromkeys(("true", "yes", "y"), "1") | dict.fromkeys(("false", "no", "n"), "0")


def changed_variables(defaults: Defaults) -> str:
    """A string with `` NAME=value`` for each variable in `defaults` that is set to a non-default value; else ""."""
    text = ""
    for name, default in defaults.items():
        value = os.environ.get(name, "").strip().lower()
        value = _SWITCHES.get(value, value)
        if value and value != default:
            text += f" {name}={value}"
    return text
