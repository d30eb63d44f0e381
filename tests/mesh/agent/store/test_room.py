"""Fragmentation with mixed chunk sizes: a large allocation evicts little, and compaction preserves chunk contents."""

from __future__ import annotations

import itertools
import random

import pytest

from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.room import EVICTED_MAX
from kvmesh.agent.store.store import Store

PAGE = 4096


class Memory:
    """A store that records which chunk wrote each page. Without `moves` it cannot compact, like a disk's index."""

    def __init__(self, pages: int, *, moves: bool) -> None:
        self.pages, self.evicted = [b""] * pages, []
        self.store = Store(
            pages * PAGE, on_admit=lambda _: None, on_evict=self.evicted.append, copy=self._copy if moves else None
        )
        self.store.add_owner("me")

    def _copy(self, source: int, target: int, size_bytes: int) -> None:
        source, target, count = source // PAGE, target // PAGE, size_bytes // PAGE
        self.pages[target : target + count] = self.pages[source : source + count]

    def put(self, key: bytes, pages: int = 1, **terms: object) -> bool:
        offset = self.store.reserve("me", key, b"", pages * PAGE, **terms)
        if offset >= 0:
            self.pages[offset // PAGE : offset // PAGE + pages] = [key] * pages
            self.store.commit("me", key, 0)
        return offset >= 0

    def is_intact(self) -> bool:
        chunks = self.store.hottest()
        is_counted = sum(chunk.size_bytes for chunk in chunks) == self.store.stats().used_bytes
        return is_counted and all(
            set(self.pages[chunk.offset // PAGE : (chunk.offset + chunk.size_bytes) // PAGE]) == {chunk.key}
            for chunk in chunks
        )


@pytest.mark.parametrize("moves", [True, False], ids=["memory", "disk"])
def test_allocating_a_large_chunk_among_small_ones_evicts_at_most_twice_its_size(
    moves: bool, rng: random.Random
) -> None:
    memory, keys = Memory(2048, moves=moves), [b"%d" % number for number in range(2048)]
    for key in keys:
        memory.put(key)
    rng.shuffle(keys)
    memory.store.touch(keys)
    assert memory.put(b"large", 64)
    assert len(memory.evicted) <= 2 * 64
    assert memory.is_intact()
    if moves:
        assert [chunk.key for chunk in memory.evicted] == keys[:-65:-1], "exactly the coldest"


@pytest.mark.parametrize("how", ["put", "later", "kept"])
def test_scattered_pinned_chunks_do_not_block_large_allocations(how: str) -> None:
    memory, pins = Memory(4096, moves=True), [b"%d" % number for number in range(0, 4096, 100)]
    for key in (b"%d" % number for number in range(4096)):
        memory.put(key, pinned=how == "put" and key in pins)
    if how == "later":
        memory.store.retention.prolong(pins, pinned=True)
    if how == "kept":
        memory.store.retention.keep(pins, Keep(100.0))
    assert all(memory.put(b"large %d" % number, 128) for number in range(60))
    assert all(map(memory.store.get, pins))
    assert memory.is_intact()


def test_leased_chunk_is_not_moved_to_make_room() -> None:
    memory = Memory(8, moves=True)
    for key in b"abcdefgh":
        memory.put(bytes([key]), pinned=key == ord("g"))
    chunk = memory.store.lease("me", b"c", 0.0)
    assert not memory.put(b"large", 6)
    assert memory.evicted == []
    assert memory.put(b"large", 5)
    assert chunk.offset == 2 * PAGE
    assert memory.store.get(b"g")
    assert memory.is_intact()


@pytest.mark.parametrize("moves", [True, False], ids=["memory", "disk"])
def test_evicted_bytes_are_bounded_for_any_mix_of_sizes(moves: bool, rng: random.Random) -> None:
    memory, keys, refused = Memory(512, moves=moves), [b""], 0
    for number in range(1500):
        pages, pinned = rng.choices([1, 3, 8, 32], [20, 5, 2, 1])[0], number % 300 == 0
        memory.store.touch(rng.sample(keys, min(len(keys), 5)))
        if number % 20 == 0:
            memory.store.retention.keep([rng.choice(keys[-50:])], Keep(100.0))
        memory.evicted.clear()
        keys.append(b"%d" % number)
        refused += not memory.put(keys[-1], 1 if pinned else pages, pinned=pinned, parent=rng.choice([b"", keys[-2]]))
        sizes = [chunk.size_bytes // PAGE for chunk in memory.evicted]
        assert sum(size for size in sizes if size <= pages) <= EVICTED_MAX * pages
        assert not any(chunk.followers for chunk in memory.evicted)
    assert (refused, memory.store.stats().pinned_chunks) == (0, 5)
    assert memory.is_intact()


@pytest.mark.parametrize(("tails", "is_stored"), [(2 * EVICTED_MAX - 1, True), (2 * EVICTED_MAX, False)])
def test_scattered_tails_are_evicted_up_to_the_bound_and_never_their_hot_neighbours(tails, is_stored):
    memory, live = Memory(3 * tails + 4, moves=True), [b"live %d" % number for number in range(tails + 1)]
    memory.put(b"dead", 2)
    memory.put(live[0], 2)
    for parent, key in itertools.pairwise(live):
        memory.put(b"tail of " + parent, parent=parent)
        memory.put(key, 2, parent=parent)
    memory.store.touch([b"dead"])
    memory.store.touch(live)

    assert memory.put(b"new", 2) == is_stored

    assert all(map(memory.store.get, live))
    assert memory.store.stats().refused == (not is_stored)
    assert memory.is_intact()


def test_disk_with_mixed_sizes_evicts_no_recent_chunk_for_its_position(rng: random.Random) -> None:
    memory, now = Memory(1024, moves=False), 1.0
    memory.store.order._clock = lambda: now
    conversations = [[b""] for _ in range(4)]

    for number in range(4000):
        now += 1
        keys = conversations[number % 4]
        if len(keys) > 20 and rng.random() < 0.2:
            del keys[1:]

        is_state = rng.random() < 0.2
        parent = b"" if is_state else next(key for key in reversed(keys) if not key.startswith(b"state"))
        keys.append(b"%s %d" % (b"state" if is_state else b"chunk", number))
        assert memory.put(keys[-1], 7 if is_state else 2, parent=parent)
        memory.store.touch(keys)
        assert all(memory.store.get(key) for live in conversations for key in live[1:])

    assert not any(chunk.followers for chunk in memory.evicted)
    assert memory.store.stats().used_bytes > 0.8 * 1024 * PAGE
