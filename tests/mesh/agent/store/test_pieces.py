"""A long prompt is saved in batches of chunks ("pieces").

Saving a batch defers the LRU update of its prefix instead of traversing it, yet the prefix is still evicted last.
"""

from __future__ import annotations

import pytest

from kvmesh.agent.store import chains as store_chains
from kvmesh.agent.store import places, victim_search
from kvmesh.agent.store.chains import WALKED_MAX
from kvmesh.agent.store.eviction import DEFERRED_S_MAX, Eviction
from kvmesh.agent.store.places import Position
from kvmesh.agent.store.store import Store
from kvmesh.protocol.messages import ReserveRefusal
from tests.support.long_prompts import PAGE, chains

PIECE = 8


class Memory:
    def __init__(self, chunks):
        self.evicted, self.now = [], 0.0
        self.store = Store(
            chunks * PAGE,
            on_admit=lambda _: None,
            on_evict=lambda chunk: self.evicted.append(chunk.key),
            order=Eviction(lambda: self.now),
        )
        self.store.add_owner("writer")

    def save(self, chain, first=0, end=None, *, has_places=False):
        """Store chunks as the agent does for an engine's puts. Returns how many were refused."""
        store, refused = self.store, 0
        for at in range(first, len(chain) if end is None else end, PIECE):
            keys, parents = chain[at : at + PIECE], [b"", *chain[: at + PIECE]][at : at + PIECE]
            store.touch_piece((*keys, *parents))
            for index, (key, parent) in enumerate(zip(keys, parents, strict=False), at + 1):
                terms = {"position": Position(index, range(at + 1, index + 1))} if has_places else {}
                refused += store.reserve("writer", key, b"", PAGE, parent=parent, **terms) == ReserveRefusal.FULL
            for key in keys:
                store.commit("writer", key, 0)
            store.touch_piece(keys)
        return refused


@pytest.fixture
def walked(monkeypatch):
    """Records the chunks that prefix traversals visit."""
    visited, lineage = [], store_chains.lineage

    def counted(*arguments):
        for chunk in lineage(*arguments):
            visited.append(chunk)
            yield chunk

    for module in (store_chains, places, victim_search):
        monkeypatch.setattr(module, "lineage", counted)
    return visited


@pytest.mark.parametrize("is_full", [False, True])
def test_saving_a_batch_does_bounded_work_even_after_a_million_token_prefix(walked, is_full):
    memory, (chain, older, *_) = Memory(4000), chains(1_024_000)
    memory.save(older if is_full else [])
    memory.store.touch(older)
    memory.save(chain, 0, 3600, has_places=True)

    walked.clear()
    assert memory.save(chain, 3600, has_places=True) == 0
    assert len(walked) <= 2 * (WALKED_MAX + PIECE + 1) * 400 / PIECE


def test_prefix_with_a_deferred_lru_update_is_evicted_after_its_continuation():
    memory, (chain, other, new, *_) = Memory(600), chains(256 * 400)
    memory.save(chain, 0, 200)
    memory.save(other, 0, 200)
    memory.save(chain, 200, 400)

    memory.save(new)
    assert memory.evicted == [*other[199::-1], *chain[:199:-1]]


def test_spill_and_drain_treat_a_prefix_with_a_deferred_lru_update_as_hot():
    for order_of in (lambda store: list(store.order.victims()), lambda store: store.hottest()[::-1]):
        memory, (chain, other, *_) = Memory(600), chains(256 * 400)
        memory.save(chain, 0, 200)
        memory.save(other, 0, 200)
        memory.store.touch(other)
        memory.save(chain, 200, 400)

        assert [chunk.key for chunk in order_of(memory.store)] == [*other[199::-1], *chain[::-1]]


def test_get_of_a_later_piece_keeps_its_prefix_recent():
    memory, (chain, other, *_) = Memory(600), chains(256 * 400)
    memory.save(chain, 0, 208)
    memory.store.order.settle()
    memory.save(other, 0, 200)
    memory.store.touch(other)

    memory.now = 100.0
    memory.store.add_owner("reader")
    memory.store.lease_all("reader", chain[200:208], memory.now)
    memory.store.drop_owner("reader")

    assert [chunk.key for chunk in memory.store.hottest()] == [*chain[:208], *other[:200]]
    assert memory.store.get(chain[0]).used_s == 100.0


def test_deferred_lru_update_is_applied_after_the_maximum_delay():
    memory, chain = Memory(400), chains(256 * 400)[0]
    memory.save(chain, 0, 200)
    memory.store.touch(chain)
    memory.now = 100.0
    memory.save(chain, 200, 208)

    memory.store.order.settle(DEFERRED_S_MAX)
    assert memory.store.get(chain[0]).used_s == 0
    memory.now += DEFERRED_S_MAX
    memory.store.order.settle(DEFERRED_S_MAX)
    assert memory.store.get(chain[0]).used_s == 100.0


def test_deferred_lru_update_does_not_undo_a_later_demotion():
    memory, (chain, other, *_) = Memory(400), chains(256 * 200)
    memory.save(other)
    memory.save(chain)
    memory.store.order.demote(chain[::-1])

    memory.store.order.settle()
    assert [chunk.key for chunk in memory.store.order.victims()][:200] == chain[::-1]


def test_shard_that_saves_faster_does_not_evict_a_slower_shards_prefix():
    memory, (slow, fast, *_) = Memory(400), chains(256 * 400)
    memory.save(slow, 0, 96, has_places=True)

    assert memory.save(fast, has_places=True) == 96
    assert not memory.evicted
