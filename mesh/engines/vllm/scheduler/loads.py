"""Plans a load: which chunks fill which blocks of a request. Pure functions."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvmesh.engines.vllm.messages import NULL_BLOCK_ID, BlockIds, HeadSlice, LoadPart, WorkerCacheSpec


def load_parts(
    caches: Sequence[WorkerCacheSpec], chunks: range, chunk_tokens: int, tokens: range, block_ids: BlockIds
) -> dict[int, LoadPart]:
    """By form of layers, what a hit on `tokens` needs of `chunks`; vLLM has the earlier tokens. See `add_slices`."""
    parts: dict[int, LoadPart] = {}
    for cache in {cache.kind: cache for cache in caches}.values():
        needed = max(tokens.stop - cache.window.needed_tokens(tokens.stop), tokens.start) // chunk_tokens
        if not (own := range(max(needed, chunks.start), chunks.stop)):
            continue  # vLLM already has these chunks, or they are outside the window
        indexes = cache.block_indexes(own, chunk_tokens)
        cached = tokens.start // cache.block_tokens  # other requests may use these blocks
        filled = [[block_ids[group][i] if i >= cached else NULL_BLOCK_ID for i in indexes] for group in cache.groups]
        parts[cache.kind] = LoadPart(len(own), filled, cache.reach is not None)
    return parts


def add_slices(
    parts: dict[int, LoadPart],
    caches: Sequence[WorkerCacheSpec],
    chunks: int,
    slices_of: Callable[[WorkerCacheSpec], Sequence[HeadSlice]],
) -> None:
    """Add to `parts` the source of each worker's heads. Each part ends at chunk number `chunks` of its slices."""
    for cache in caches:
        if (part := parts.get(cache.kind)) is not None:
            part.slices[cache.rank] = tuple(source.piece(chunks - part.chunks, chunks) for source in slices_of(cache))


def count_blocks(caches: Sequence[WorkerCacheSpec], tokens: int) -> int:
    """How many blocks a load of `tokens` tokens fills."""
    return sum(
        len(cache.groups) * -(-min(tokens, cache.reach or tokens) // cache.block_tokens)
        for cache in {cache.groups: cache for cache in caches}.values()
    )
