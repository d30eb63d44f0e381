"""Finds the chunks that have a vLLM worker's heads, for any tensor-parallel size of the engine that stored them.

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

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from kvmesh.keys.namespace import Namespace, TensorSpec

PAGES: Final = "pages"
"""The name of the one tensor in each of vLLM's chunks: the bytes ``[heads, layers, blocks, bytes]``."""

type Heads = tuple[int, int]
"""A range of KV heads: the first, and the end."""


def has_pages(space: Namespace) -> bool:
    """Whether the chunks of `space` have the form of vLLM's."""
    return list(space.tensors) == [PAGES] and len(space.tensors[PAGES].shape) == 4


def common_fields(description: Mapping[str, Any]) -> tuple[Any, ...]:
    """The fields of a namespace's description that are equal in engines of different tensor-parallel size."""
    return tuple(description.get(name) for name in ("model", "revision", "dtype", "layers", "layout", "chunk_tokens"))


def writer_shards(space: Namespace, tp_size: int) -> list[tuple[Namespace, Heads, Heads]]:
    """The shards that have the heads of `space` at tensor-parallel size `tp_size`; none if it does not divide them.

    For each: its namespace, the range of its heads to read, and the range of the reader's heads to fill.
    """
    rank, own_size = space.shard
    heads, *head_shape = space.tensors[PAGES].shape
    width, rest = divmod(heads * own_size, tp_size)
    if rest:
        return []

    pages = {PAGES: TensorSpec("uint8", (width, *head_shape))}
    first = rank * heads
    end = first + heads
    shards = []
    for writer in range(first // width, -(-end // width)):
        writer_first = writer * width
        left = max(first, writer_first)
        right = min(end, writer_first + width)
        writer_space = replace(space, shard=(writer, tp_size), tensors=pages)
        shards.append((writer_space, (left - writer_first, right - writer_first), (left - first, right - first)))
    return shards


def head_bytes_range(space: Namespace, heads: Heads) -> tuple[int, int] | None:
    """The bytes of a chunk that have these heads; None if that is the whole chunk."""
    pages = space.tensors[PAGES]
    if heads == (0, pages.shape[0]):
        return None
    head_bytes = pages.bytes // pages.shape[0]
    return heads[0] * head_bytes, heads[1] * head_bytes
