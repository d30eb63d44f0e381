"""`RumourQueue`, the gossip broadcast queue: send order, retransmit limit, byte budget and capacity."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvmesh.discovery.gossip.swim.queue import RumourQueue
from kvmesh.discovery.gossip.wire.messages import Message, UserMessage

PLENTY = 10_000


def rumour(text: str) -> UserMessage:
    return UserMessage(text.encode())


def texts(messages: list[Message]) -> list[str]:
    return [message.payload.decode() for message in messages if isinstance(message, UserMessage)]


def filled(*names: str, size_bytes: int = 12, rumours_max: int = 100) -> RumourQueue:
    queue = RumourQueue(rumours_max)
    for name in names:
        queue.put(name, rumour(name), size_bytes)
    return queue


def take(queue: RumourQueue, budget_bytes: int = PLENTY, *, limit: int = 3) -> list[str]:
    return texts(queue.take(budget_bytes, limit)[0])


def test_queue_orders_by_fewest_transmits_then_newest():
    queue = filled("a", "b", "c")
    assert take(queue, 24) == ["c", "b"]
    assert take(queue, 24) == ["a", "c"]  # a was never sent; c is newer than b
    queue.put("d", rumour("d"), 12)
    assert take(queue, 48) == ["d", "a", "b", "c"]  # a and b were both sent once, a more recently


def test_rumour_is_sent_up_to_transmit_limit():
    queue = filled("a", "b")
    assert [sorted(take(queue, limit=3)) for _ in range(4)] == [["a", "b"], ["a", "b"], ["a", "b"], []]
    assert len(queue) == 0


def test_lowered_transmit_limit_retires_rumour_after_one_more_send():
    queue = filled("a")
    for _ in range(5):
        assert take(queue, limit=8) == ["a"]
    assert take(queue, limit=3) == ["a"]
    assert len(queue) == 0
    queue = filled("a")
    assert take(queue, limit=0) == ["a"]
    assert len(queue) == 0


def test_newer_rumour_replaces_older_one_with_same_name():
    queue = filled("a", "b")
    assert take(queue, 12) == ["b"]
    queue.put("b", rumour("b again"), 12)
    assert len(queue) == 2
    assert take(queue, limit=1) == ["b again", "a"]
    assert take(queue) == []


def test_discarded_rumour_is_not_sent():
    queue = filled("a", "b")
    queue.discard("a")
    queue.discard("nobody")
    assert (len(queue), take(queue)) == (1, ["b"])


def test_take_respects_byte_budget():
    queue = filled("a", "b", size_bytes=13)
    messages, left_bytes = queue.take(25, 4)
    assert (texts(messages), left_bytes) == (["b"], 12)
    messages, left_bytes = queue.take(26, 4)
    assert (texts(messages), left_bytes) == (["a", "b"], 0)
    assert queue.take(12, 4) == ([], 12)
    assert queue.take(0, 4) == ([], 0)
    assert queue.take(-5, 4) == ([], -5)


def test_oversized_rumour_waits_and_lets_smaller_ones_pass():
    queue = filled("small")
    queue.put("large", rumour("large"), 500)
    assert take(queue, 100) == ["small"]
    assert take(queue, 600) == ["large", "small"]


def test_small_rumour_queued_after_large_one_is_sent_within_small_budget():
    """The scan stops when the smallest rumour would not fit, so `put` must update that minimum size."""
    queue = filled("large", size_bytes=500)
    assert take(queue, 100) == []
    queue.put("small", rumour("small"), 20)
    assert take(queue, 22) == ["small"]


def test_queue_stops_scanning_after_many_oversized_rumours():
    queue = filled("small")
    for number in range(7):
        queue.put(f"large {number}", rumour("large"), 500)
    assert take(queue, 100) == ["small"]
    queue.put("large 7", rumour("large"), 500)
    assert take(queue, 100) == []
    assert take(queue, 600) == ["large", "small"]


def test_full_queue_drops_most_sent_then_oldest_rumour():
    queue = filled("a", "b", "c", rumours_max=3)
    assert take(queue, 12) == ["c"]
    queue.put("d", rumour("d"), 12)
    assert (len(queue), queue.dropped) == (3, 1)
    queue.put("e", rumour("e"), 12)  # no queued rumour has been sent, so the oldest is dropped
    assert (len(queue), queue.dropped) == (3, 2)
    assert take(queue) == ["e", "d", "b"]
    queue.put("e", rumour("e again"), 12)  # replaces the rumour with the same name
    assert (len(queue), queue.dropped) == (3, 2)


def test_empty_queue_is_falsy():
    assert not RumourQueue(1)
    assert filled("a")


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("put"), st.integers(0, 11), st.integers(1, 60)),
            st.tuples(st.just("take"), st.integers(0, 150), st.integers(0, 6)),
            st.tuples(st.just("discard"), st.integers(0, 11), st.just(0)),
        ),
        max_size=60,
    )
)
def test_queue_matches_sorted_list_reference_model(steps: list[tuple[str, int, int]]):
    """The model is a list sorted by transmit count, then by which rumour reached that count most recently."""
    queue = RumourQueue(8)
    model: list[tuple[int, int, int, int]] = []  # transmits, negated insertion order, name, size
    place = 0
    for what, first, second in steps:
        if what == "put":
            place += 1
            model = [entry for entry in model if entry[2] != first]
            if len(model) == 8:
                most = max(entry[0] for entry in model)
                model.remove(max((entry for entry in model if entry[0] == most), key=lambda entry: entry[1]))
            model.append((0, -place, first, second))
            queue.put(str(first), rumour(str(first)), second)
        elif what == "discard":
            model = [entry for entry in model if entry[2] != first]
            queue.discard(str(first))
        else:
            left, names = first, []
            for entry in sorted(model):
                if entry[3] <= left:
                    left -= entry[3]
                    names.append(entry)
            for entry in reversed(names):
                model.remove(entry)
                place += 1
                if entry[0] + 1 < second:
                    model.append((entry[0] + 1, -place, entry[2], entry[3]))
            messages, left_bytes = queue.take(first, second)
            assert texts(messages) == [str(entry[2]) for entry in names]
            assert left_bytes == left
        assert len(queue) == len(model) <= 8
