"""The settings of vLLM's scheduler that the connector changes, so that a hybrid model's cache can be saved.

They are changed while the scheduler constructs its connector, before the scheduler reads them.
"""

from __future__ import annotations

from typing import Any

from kvmesh.engines.vllm import identity, kinds


def retain_chunk_ends(config: Any, cache_config: Any, chunk_tokens: int, vllm_version: tuple[int, ...]) -> None:
    """Make vLLM keep the end of each chunk, as it does for its own prefix cache.

    Sliding-window and recurrent layers release blocks while a request runs. By default vLLM reuses these blocks before
    all others, and nothing of them could be saved.
    """
    slides = any(kind.reach is not None and not kind.restarts for kind in kinds.kinds_of(cache_config))
    if slides and cache_config.prefix_cache_retention_interval == 0:  # vLLM keeps all of chunked attention
        # For several MTP modules a window has extra tokens, which vLLM keeps only if it keeps all blocks.
        keeps_all = identity.lookahead_tokens(config) > 1
        interval: int | None = kinds.alignment(config, cache_config) if keeps_all else chunk_tokens
        if kinds.has_states(cache_config) and vllm_version[:2] >= (0, 36):
            interval = None  # keep all states: from 0.36 on, vLLM refuses to start with an interval for them
        cache_config.prefix_cache_retention_interval = interval


def pin_block_size(config: Any, cache_config: Any) -> None:
    """Keep vLLM from caching recurrent states under the wrong tokens.

    vLLM ends prefill steps at multiples of the block size, so that a block has the state at its end. After startup,
    vLLM 0.32 on a CPU resets a size that the user has not set (``CpuPlatform.check_and_update_config``). Steps then
    cross block boundaries, and the state from before such a step is cached as the one at the boundary.
    """
    if kinds.has_states(cache_config):
        config.cache_config.user_specified_block_size = True
