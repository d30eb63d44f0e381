"""`KeyCache` must return the same chunk keys as hashing the prompt from scratch.

Keys are persisted on disk, and a wrong key would load another prompt's KV cache."""

from dataclasses import replace

import pytest

from kvmesh.engines.vllm.scheduler.lookup import key_cache
from kvmesh.engines.vllm.scheduler.lookup.chains import chain_of
from kvmesh.engines.vllm.scheduler.lookup.key_cache import SEGMENT_CHUNKS, KeyCache, segments_of
from tests.support.chunks import SPACE

SEGMENT = SEGMENT_CHUNKS * SPACE.chunk_tokens


@pytest.mark.long
@pytest.mark.parametrize("ahead", [0, 1, 3])
def test_key_cache_matches_uncached_hashing_for_near_identical_prompts(rng, ahead):
    cache, base = KeyCache(), rng.choices(range(1000), k=4 * SEGMENT)
    spaces = [replace(SPACE, lookahead_tokens=ahead, **more) for more in ({}, {"tenant": "t"}, {"shard": (1, 2)})]

    def near_a_boundary():
        return max(rng.randrange(4) * SEGMENT + rng.randrange(-4, 5), 0)

    for _ in range(300):
        tokens = base[: rng.choice([near_a_boundary(), rng.randrange(len(base)), len(base)])]
        if tokens and rng.random() < 0.5:
            tokens[min(near_a_boundary(), len(tokens) - 1)] = rng.randrange(3)
        starts = [near_a_boundary() for _ in range(rng.randrange(3))]
        media = [(first, first + rng.choice([1, 20, SEGMENT]), rng.choice([b"cat", b"dog"])) for first in starts]

        segments = segments_of(tokens, media, spaces[0])
        for space in spaces:
            assert cache.chain(space, segments) == chain_of(space, tokens, media)


def test_key_cache_is_bounded(monkeypatch):
    monkeypatch.setattr(key_cache, "SEGMENTS_MAX", 3)
    cache, tokens = KeyCache(), list(range(5 * SEGMENT))

    assert cache.chain(SPACE, segments_of(tokens, (), SPACE)) == SPACE.chain(tokens)
    assert len(cache._packed) == 3
