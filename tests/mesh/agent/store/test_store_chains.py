"""A full store keeps a prompt's prefix and evicts its end, in whatever order the chunks were put."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest

from kvmesh.protocol.messages import ReserveRefusal
from tests.mesh.agent.store.recorder import PAGE, SPACE, Recorder, key


def put(r: Recorder, chain: Sequence[int], places: Sequence[int]) -> list[int]:
    """Store the chunks at the positions `places` of a chain, as one put of a client does."""
    parents = {number: key(before) for before, number in zip((0, *chain), chain, strict=False)}
    r.store.touch([key(chain[place]) for place in places] + [parents[chain[place]] for place in places])
    offsets = [r.store.reserve("me", key(chain[p]), SPACE, PAGE, parent=parents[chain[p]]) for p in places]
    done = [key(chain[place]) for place, offset in zip(places, offsets, strict=True) if offset >= 0]
    for committed in done:
        r.store.commit("me", committed, 7)
    r.store.touch(done)
    return offsets


CHAIN = range(1, 9)


@pytest.mark.parametrize("step", [1, 3, 8])
@pytest.mark.parametrize("order", ["front first", "back first", "shuffled", "twice"])
def test_end_of_a_chain_is_evicted_first_for_any_order_of_puts(order: str, step: int) -> None:
    r = Recorder(8)
    places = list(range(8))
    if order == "back first":
        places.reverse()
    elif order == "shuffled":
        random.Random(step).shuffle(places)
    elif order == "twice":
        places *= 2
    for start in range(0, len(places), step):
        put(r, CHAIN, places[start : start + step])
    for number in (91, 92, 93):
        assert r.put(number) >= 0
    assert r.held() == [1, 2, 3, 4, 5, 91, 92, 93]


@pytest.mark.parametrize("step", [1, 3, 12])
def test_prompt_longer_than_arena_keeps_its_prefix(step: int) -> None:
    r = Recorder(8)
    r.put(99)
    chain = range(1, 13)
    for _ in range(3):
        held = r.store.prefix_length([key(number) for number in chain])
        for start in range(held, 12, step):
            put(r, chain, range(start, min(start + step, 12)))
        assert r.held() == list(range(1, 9)), "what was there before makes room, the front does not"
    assert put(r, [50], [0]) != [ReserveRefusal.FULL], "another prompt finds room"
    assert put(r, chain, [7]) != [ReserveRefusal.FULL], "and so does the end, in the place of that one"
    assert r.held() == list(range(1, 9))


def test_using_a_branch_also_touches_the_shared_prefix() -> None:
    r = Recorder(8)
    put(r, [1, 2, 3, 4], range(4))
    put(r, [1, 2, 5, 6], range(4))
    r.put(99)
    r.store.add_owner("reader")
    leased = r.store.lease_all("reader", [key(5), key(6)], 0.0)
    assert len(leased) == 2
    r.store.drop_owner("reader")
    for number in (91, 92, 93, 94):
        r.put(number)
    assert r.held() == [1, 2, 5, 91, 92, 93, 94] or r.held() == [1, 2, 5, 6, 91, 92, 93, 94]
    for number in (95, 96):
        r.put(number)
    assert {1, 2} <= set(r.held())


def test_repeated_put_extends_retention() -> None:
    r = Recorder(4)
    reserve = r.store.reserve
    r.put(1)
    assert reserve("me", key(1), SPACE, PAGE, pinned=True) == ReserveRefusal.EXISTS
    assert r.store.stats().pinned_chunks == 1

    reserve("me", key(2), SPACE, PAGE, expires_s=5.0)
    assert reserve("you", key(2), SPACE, PAGE, pinned=True) == ReserveRefusal.BUSY
    chunk = r.store.commit("me", key(2), 7)
    assert chunk is not None
    assert (chunk.pinned, r.store.retention.expiring) == (True, {}), "somebody else was writing it"

    reserve("me", key(3), SPACE, PAGE, expires_s=5.0)
    r.store.commit("me", key(3), 7)
    assert reserve("you", key(3), SPACE, PAGE, expires_s=9.0) == ReserveRefusal.EXISTS
    assert r.store.retention.sweep(8.0) == 0
    assert r.store.retention.sweep(9.0) == 1

    r.store.reserve_copy("fetch", key(4), SPACE, PAGE)
    reserve("me", key(4), SPACE, PAGE, pinned=True)
    r.store.add_owner("fetch")
    assert r.store.reserve_copy("fetch", key(4), SPACE, PAGE) >= 0
    assert r.store.commit("fetch", key(4), 7) is not None
    assert r.store.commit("me", key(4), 7) is None, "a peer was first"
    assert r.store.stats().pinned_chunks == 3


def test_earlier_full_refusal_of_a_now_reserved_parent_does_not_block_its_child() -> None:
    r = Recorder(2)
    put(r, [11, 12], [0, 1])
    for owner in ("user", "first read", "second read"):
        r.store.add_owner(owner)
    r.store.lease_all("user", [key(11), key(12)], 0.0)
    assert r.store.reserve("me", key(1), SPACE, PAGE) == ReserveRefusal.FULL
    r.store.drop_owner("user")
    assert r.store.reserve("first read", key(1), SPACE, PAGE) >= 0
    assert r.store.reserve("second read", key(2), SPACE, PAGE, parent=key(1)) >= 0
