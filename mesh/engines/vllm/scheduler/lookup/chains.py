"""The keys of a prompt: those of its whole chunks, and those of its tail.

The tail is the whole blocks after the last usable whole chunk. Each block is a short chunk in a separate namespace, and
their chain continues that of the whole chunks. So a tail also serves a prompt that shares only a prefix of it:

    tokens    0               256             512   560
    chunks    └───────────────┴───────────────┘
    tail                                      └─┴─┴─┘

With several block sizes, a block here spans their least common multiple (`kinds.alignment`). A partial block is never
stored: its remaining bytes belong to earlier requests. Pure functions.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from kvmesh.discovery.limits import SPACES_MAX
from kvmesh.engines.vllm.messages import HeadSlice, WorkerCacheSpec
from kvmesh.engines.vllm.sharding import pages_of
from kvmesh.keys.descriptions import TAIL_LAYOUT
from kvmesh.keys.heads import PAGES
from kvmesh.keys.namespace import ROOT_KEY, Namespace, lookahead_root

type Media = Sequence[tuple[int, int, bytes]]
"""The multimodal inputs of a prompt: (first token, end, identifier)."""


def chain_of(
    space: Namespace,
    tokens: Sequence[int] | NDArray[np.uint32],
    media: Media = (),
    *,
    parent: bytes = ROOT_KEY,
    first: int = 0,
) -> list[bytes]:
    """The keys of the whole chunks of `tokens`, which begin at token `first` of the prompt, after the chunk `parent`.

    The placeholder tokens of a multimodal input are all equal. So the input's identifier, and its offset in the chunk,
    are hashed into the parent key of each chunk that overlaps it.
    """
    if not media:
        return space.extend(parent, tokens)

    step = space.chunk_tokens
    ahead = space.lookahead_tokens
    if ahead and not first:
        parent = lookahead_root(tokens[:ahead])

    keys: list[bytes] = []
    for start in range(0, len(tokens) - ahead - step + 1, step):
        at = first + start
        marks = [(begin - at, name) for begin, end, name in media if begin < at + step + ahead and end > at]
        if marks:
            parent = hashlib.blake2b(parent + repr(marks).encode(), digest_size=32, person=b"kvmesh-media").digest()
        keys += space.extend(parent, tokens[start : start + step + ahead])
        parent = keys[-1]
    return keys


def tail_of(
    whole: HeadSlice, cache: WorkerCacheSpec, tokens: Sequence[int], media: Media, *, chunks: int, tail_tokens: int
) -> HeadSlice:
    """The keys of the short tail chunks that follow the first `chunks` chunks of `whole`, for the same KV heads.

    `tokens`: the prompt's tokens after those whole chunks.
    `tail_tokens`: the length of each short chunk.
    """
    space = _tail_space(whole.space, cache, tail_tokens)
    size = whole.space.chunk_tokens
    first = chunks * size
    parent = whole.keys[chunks - 1] if chunks else ROOT_KEY
    covered = tokens[: size - tail_tokens + space.lookahead_tokens]

    byte_range = None
    if whole.byte_range is not None:
        start, end = (at * space.chunk_bytes // whole.space.chunk_bytes for at in whole.byte_range)
        byte_range = start, end
    return HeadSlice(space, chain_of(space, covered, media, parent=parent, first=first), byte_range, whole.heads)


@functools.lru_cache(SPACES_MAX)
def _tail_space(space: Namespace, cache: WorkerCacheSpec, tail_tokens: int) -> Namespace:
    pages = {PAGES: pages_of(space.tensors[PAGES].shape[0], cache, tail_tokens)}
    return replace(space, layout=TAIL_LAYOUT + space.layout, chunk_tokens=tail_tokens, tensors=pages)
