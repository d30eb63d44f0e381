"""The namespace of a worker, and the chunks that have its heads (see `kvmesh.keys.heads`). Pure functions."""

from __future__ import annotations

from collections.abc import Sequence

from kvmesh.engines.vllm.messages import HeadSlice, WorkerCacheSpec
from kvmesh.keys.heads import PAGES, head_bytes_range, writer_shards
from kvmesh.keys.namespace import Namespace, TensorSpec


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
    _, own_size = cache.shard
    tp_size = min(tp_size, cache.shards_max or tp_size)
    if tp_size == own_size:
        return [(space, (0, cache.heads), (0, cache.heads))]
    return writer_shards(space, tp_size) if cache.sliceable else []


def head_slice(space: Namespace, keys: Sequence[bytes], theirs: tuple[int, int], ours: tuple[int, int]) -> HeadSlice:
    """A `HeadSlice` that reads the head range `theirs` of the chunks `keys` into the worker's head range `ours`."""
    return HeadSlice(space, keys, head_bytes_range(space, theirs), ours)


def pages_of(heads: int, cache: WorkerCacheSpec, chunk_tokens: int) -> TensorSpec:
    """The spec of the byte tensor ``[heads, layers, blocks, bytes]`` that a chunk with `heads` KV heads consists of."""
    blocks = len(cache.block_indexes(range(1), chunk_tokens))
    return TensorSpec("uint8", (heads, cache.layers, blocks, cache.head_bytes))
