"""Converts vLLM's block counts into room for prompt tokens, so that routers can expect a wait for KV blocks.

All layers take their blocks from one pool. Full attention takes them in proportion to a request's length. Windows and
recurrent states take a bounded number, which count as missing from the pool while the request runs. Pure functions.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import NamedTuple

from kvmesh.engines.vllm.messages import WorkerCacheSpec


class BlockUsage(NamedTuple):
    """The fields of `EngineReport`. One of these blocks holds `block_tokens` tokens of all full-attention layers."""

    blocks: int
    free_blocks: int
    block_tokens: int


def block_usage(
    caches: Iterable[WorkerCacheSpec], pool_blocks: int, free_blocks: int, computed_tokens: Collection[int]
) -> BlockUsage:
    """The usage of a pool. `computed_tokens`: those of each open request."""
    groups = {group: cache for cache in caches for group in cache.groups}.values()
    full = [group for group in groups if group.reach is None]
    if not full:
        return BlockUsage(pool_blocks, free_blocks, 0)

    bounded_blocks = 0
    for group in groups:
        if group.reach is not None:
            held_tokens = (min(tokens, group.reach) for tokens in computed_tokens)
            bounded_blocks += sum(math.ceil(tokens / group.block_tokens) for tokens in held_tokens)

    block_tokens = full[0].block_tokens
    pool_blocks_each = sum(block_tokens / group.block_tokens for group in full)
    usable_blocks = max(pool_blocks - bounded_blocks, free_blocks)
    return BlockUsage(int(usable_blocks / pool_blocks_each), int(free_blocks / pool_blocks_each), block_tokens)
