"""Tracking which chunks an engine has in GPU memory, using only its KV cache events."""

from __future__ import annotations

import dataclasses
from random import Random

import pytest

from kvmesh.agent.kv_events import gpu_cache
from kvmesh.keys.namespace import salted
from tests.mesh.agent.kv_events.tracked_cache import BLOCK, TOKENS, TrackedGpuCache, prompt
from tests.support.chunks import SPACE
from tests.support.engine_events import CLEARED, batch, removed, stored

CHAIN = SPACE.chain(TOKENS)
"""Four chunks, each of 16 tokens or four blocks."""


def test_chunk_is_in_the_gpu_while_all_its_blocks_are() -> None:
    engine = TrackedGpuCache()
    assert engine.tell(prompt(0, 3)) == set()
    assert engine.tell(prompt(3, 9)) == set(CHAIN[:2])
    assert engine.tell(prompt(9, 11), prompt(11, 12)) == set(CHAIN[:3])
    assert engine.tell(removed(1005)) == {CHAIN[0], CHAIN[2]}
    assert engine.tell(removed(1004), prompt(4, 6)) == set(CHAIN[:3])
    assert engine.tell(removed(*range(1000, 1012))) == set()
    assert len(engine.cache) == 0
    assert engine.tell(prompt(0, 16)) == set(CHAIN)
    assert engine.tell(CLEARED) == set()
    assert engine.tell(prompt(0, 16)) == set(CHAIN)


def test_chunks_are_found_for_any_block_size() -> None:
    for size in (1, 3, 16, 24, 64):
        engine = TrackedGpuCache()
        whole = 64 // size
        engine.tell(stored([bytes([i]) * 32 for i in range(whole)], TOKENS[: whole * size]))
        assert set(engine.held) == set(CHAIN[: whole * size // 16]), size


def test_gpu_cache_tracks_random_prompts_with_shared_prefixes(rng: Random) -> None:
    """Compares the tracker with a simple model, for any order of prompts and removals."""
    engine = TrackedGpuCache()
    chunks: dict[bytes, set[int]] = {}
    here: set[int] = set()
    prompts = []
    for last in range(6):
        tokens = TOKENS[: 8 * last] + [last] * (64 - 8 * last)
        names = [hash(tuple(tokens[:end])) for end in range(BLOCK, 65, BLOCK)]
        prompts.append((names, tokens))
        for place, key in enumerate(SPACE.chain(tokens)):
            chunks[key] = set(names[4 * place : 4 * place + 4])
    for _ in range(300):
        names, tokens = rng.choice(prompts)
        if rng.random() < 0.3:
            end = rng.randint(1, 16)
            engine.tell(stored(names[:end], tokens[: end * BLOCK]))
            here.update(names[:end])
        else:
            gone = rng.sample(names, 3)
            engine.tell(removed(*gone))
            here.difference_update(gone)
        assert set(engine.held) == {key for key, blocks in chunks.items() if blocks <= here}


def test_engine_restart_or_event_gap_clears_gpu_cache() -> None:
    engine = TrackedGpuCache()
    engine.tell(prompt(0, 8))
    engine.number = 0
    assert engine.tell() == set(), "the engine was started again"
    assert engine.tell(prompt(0, 4)) == {CHAIN[0]}
    engine.number += 1
    assert engine.tell() == set(), "what was lost may have removed it"
    assert engine.tell(prompt(4, 8)) == set(), "nobody knows what is before it"


def test_malformed_events_are_counted_and_skipped() -> None:
    engine = TrackedGpuCache()
    engine.tell(prompt(0, 4))
    payloads = [b"", b"\xc1", batch()[:-3], b"\x93\x01\x02\x03", b"\x91" * 5000]
    for number in (engine.number, 1 << 60, 0):
        for payload in payloads:
            assert engine.cache.handle(number, payload) == []
    engine.number = engine.cache.next
    odd = [{"type": "New"}, 7, stored([1], ["x"]), stored([1], [-1]), removed("x"), stored([1], [1], block_size=0)]
    assert engine.tell(*odd, prompt(4, 8)) == set(CHAIN[:2])
    assert engine.cache.malformed == 3 * len(payloads) + 5


def test_kv_events_for_non_gpu_storage_are_ignored() -> None:
    engine = TrackedGpuCache()
    assert engine.tell(prompt(0, 4, medium="CPU"), prompt(0, 4, medium="CPU_PINNED")) == set()
    assert engine.tell(prompt(0, 4, medium=None)) == {CHAIN[0]}
    assert engine.tell(removed(1000, medium="CPU")) == {CHAIN[0]}


def test_salted_and_lora_blocks_get_distinct_keys_and_image_blocks_are_not_indexed() -> None:
    lora = dataclasses.replace(SPACE, revision="r lora")
    mine = dataclasses.replace(SPACE, tenant=salted("", "mine"))
    both = dataclasses.replace(lora, tenant=salted("", "mine"))
    for more, space in [
        ({"extra_keys": [["mine"], None, None, None]}, mine),
        ({"cache_salt": "mine"}, mine),
        ({"lora_name": "a", "extra_keys": [["a"]] * 4}, lora),
        ({"lora_name": "a", "extra_keys": [["a", "mine"], ["a"], ["a"], ["a"]]}, both),
    ]:
        engine = TrackedGpuCache({"": SPACE, "a": lora})
        assert engine.tell(prompt(0, 4, **more)) == set(space.chain(TOKENS[:16]))
        assert set(engine.held.values()) == {space.id}
    for extra in ([[["image", 0]], None, None, None], [[b"digest"], None, None, None], [None, None, ["odd"], None]):
        engine = TrackedGpuCache()
        assert engine.tell(prompt(0, 4, extra_keys=extra), prompt(4, 8)) == set()


def test_blocks_get_keys_once_their_namespace_is_known() -> None:
    engine = TrackedGpuCache({})
    assert engine.tell(prompt(0, 6), removed(1005), prompt(5, 6), prompt(6, 12), removed(1008)) == set()
    assert engine.take(engine.cache.name_blocks()) == set()
    engine.spaces[""] = SPACE
    assert engine.tell(prompt(12, 13)) == set()
    assert engine.take(engine.cache.name_blocks()) == set(CHAIN[:2])
    assert engine.tell(prompt(8, 9), prompt(13, 16)) == set(CHAIN[:2]), "named without the block that was away"


def test_gpu_cache_refuses_blocks_over_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_cache, "ENGINE_BLOCKS_MAX", 6)
    engine = TrackedGpuCache()
    assert engine.tell(prompt(0, 8)) == {CHAIN[0]}
    assert (len(engine.cache), engine.cache.refused) == (6, 2)
    engine.tell(removed(*range(1000, 1008)))
    assert engine.tell(prompt(0, 4)) == {CHAIN[0]}


def test_gpu_cache_handles_several_groups_of_layers() -> None:
    engine = TrackedGpuCache()
    engine.tell(prompt(0, 4, group_idx=0))
    changes = engine.cache.handle(1, batch(prompt(0, 4, group_idx=1)))
    assert [change.is_here for change in changes] == [True], "whoever counts copies knows that there are two"
