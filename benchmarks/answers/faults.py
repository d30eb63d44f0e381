"""Ways in which a loaded KV cache can be wrong. Where a fault has a place, it differs from document to document."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from torch import Tensor

CHUNK_TOKENS: Final = 256
BLOCK_TOKENS: Final = 16
OTHER_PROMPT: Final = " ".join(f"def f{number}(x): return x + {number * 37}\n" for number in range(40))
ZEROED_LAYERS: Final = (0, 7, 14, 21, 29)


def wrong_caches(right: Tensor, other: Tensor, number: int) -> Iterator[tuple[str, Tensor]]:
    """Each fault's name, and the cache that it makes of `right`.

    `other`: a chunk of `OTHER_PROMPT`. `number`: the document's.
    """
    layers, _, heads, tokens, _ = right.shape
    chunks = tokens // CHUNK_TOKENS

    def tokens_of(chunk: int) -> slice:
        start = chunk % chunks * CHUNK_TOKENS
        return slice(start, start + CHUNK_TOKENS)

    for chunk in (number, number + chunks // 2):
        cache = right.clone()
        cache[..., tokens_of(chunk), :] = other
        yield "one chunk is another prompt's", cache

    cache = right.clone()
    offset = 5 * number * BLOCK_TOKENS % CHUNK_TOKENS
    for chunk in range(1, chunks - 1):
        start = chunk * CHUNK_TOKENS + offset
        cache[..., start : start + BLOCK_TOKENS, :] = other[..., chunk * BLOCK_TOKENS : (chunk + 1) * BLOCK_TOKENS, :]
    yield "16 wrong tokens in each chunk", cache

    cache = right.clone()
    cache[..., tokens_of(number + 3), :] = 0
    yield "one chunk is zero", cache

    cache = right.clone()
    cache[ZEROED_LAYERS[number % len(ZEROED_LAYERS)]] = 0
    yield "one layer is zero", cache

    cache = right.clone()
    layer = 7 * number % (layers - 1)
    cache[[layer, layer + 1]] = right[[layer + 1, layer]]
    yield "two layers are swapped", cache

    cache = right.clone()
    cache[:, :, number % heads, CHUNK_TOKENS:] = 0
    yield "one head is zero", cache

    cache = right.clone()
    cache[:, 1] *= 1.25
    yield "values are 1.25 times too large", cache
