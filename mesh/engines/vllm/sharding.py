"""Finds the chunks that have a worker's heads, for any tensor-parallel size of the engine that stored them.

A writer of size W splits the KV heads into W parts and stores chunks for each. A reader of size R needs other parts.
Both are ranges of the same heads, so a worker takes a range of one writer's chunk, or the chunks of several:

    heads       0 1 2 3 4 5 6 7
    writer, 4   └─┘ └─┘ └─┘ └─┘
    reader, 2   └─────┘ └─────┘      two whole chunks for each worker
    writer, 1   └─────────────┘
    reader, 2   └─────┘ └─────┘      one half of a chunk for each worker

Pure functions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kvmesh.engines.vllm.messages import HeadSlice, WorkerCacheSpec
from kvmesh.keys.namespace import Namespace, TensorSpec

PAGES = "pages"
"""The name of the one tensor in each of vLLM's chunks."""


def space_of(
    cache: WorkerCacheSpec, model: str, revision: str, tenant: str, chunk_tokens: int, lookahead_tokens: int = 0
) -> Namespace:
    """The namespace of the chunks that this worker stores."""
    stage, stages = cache.stage
    layout = cache.layout
    if stages != 1:
        layout += f" stage {stage}/{stages}"

    return Namespace(
        model=model,
        revision=revision,
        dtype=cache.dtype,
        layers=cache.layers,
        kv_heads=cache.heads * cache.shard[1],
        head_dim=cache.head_dim,
        layout=layout,
        chunk_tokens=chunk_tokens,
        shard=cache.shard,
        tenant=tenant,
        tensors={PAGES: pages_of(cache.heads, cache, chunk_tokens)},
        lookahead_tokens=lookahead_tokens,
    )


def source_shards(
    cache: WorkerCacheSpec, space: Namespace, tp_size: int
) -> list[tuple[Namespace, tuple[int, int], tuple[int, int]]]:
    """Map a worker's KV heads to the shards that hold them in chunks written at tensor-parallel size `tp_size`.

    For each source worker: its namespace, the range of its heads to read, and the range of our heads to fill. Empty if
    the heads cannot be resharded from that size.
    """
    rank, own_size = cache.shard
    tp_size = min(tp_size, cache.shards_max or tp_size)
    if tp_size == own_size:
        return [(space, (0, cache.heads), (0, cache.heads))]

    total = cache.heads * own_size
    if not cache.sliceable or total % tp_size:
        return []

    width = total // tp_size
    first = rank * cache.heads
    end = first + cache.heads
    shards = []
    for writer in range(first // width, -(-end // width)):
        writer_first = writer * width
        left = max(first, writer_first)
        right = min(end, writer_first + width)
        pages = {PAGES: pages_of(width, cache, space.chunk_tokens)}
        writer_space = replace(space, shard=(writer, tp_size), tensors=pages)
        shards.append((writer_space, (left - writer_first, right - writer_first), (left - first, right - first)))
    return shards


def head_slice(space: Namespace, keys: Sequence[bytes], theirs: tuple[int, int], ours: tuple[int, int]) -> HeadSlice:
    """A `HeadSlice` that reads the head range `theirs` of the chunks `keys` into the worker's head range `ours`."""
    heads = space.tensors[PAGES].shape[0]
    if theirs == (0, heads):
        return HeadSlice(space, keys, None, ours)
    head_bytes = space.tensors[PAGES].bytes // heads
    return HeadSlice(space, keys, (theirs[0] * head_bytes, theirs[1] * head_bytes), ours)


def pages_of(heads: int, cache: WorkerCacheSpec, chunk_tokens: int) -> TensorSpec:
    """The spec of the byte tensor ``[heads, layers, blocks, bytes]`` that a chunk with `heads` KV heads consists of."""
    blocks = len(cache.block_indexes(range(1), chunk_tokens))
    return TensorSpec("uint8", (heads, cache.layers, blocks, cache.head_bytes))
