"""The follower, which replicates a peer's journal: its replica converges from a cold start, a gap or an error.

A *head* is the digest of a journal that gossip carries. An *epoch* identifies one run of the peer's process.
"""

from __future__ import annotations

import msgspec
import pytest

from kvmesh.discovery.events import CallAnswered, CallFailed, TimerFired
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.journal.follower import FOLLOW_BEHIND_S, FOLLOW_RETRY_S_MAX, FOLLOW_TIMEOUT_S, Mode
from kvmesh.discovery.limits import LONG_POLL_S
from kvmesh.discovery.membership import HeadReceived
from kvmesh.discovery.messages import (
    Answer,
    Busy,
    Descriptions,
    Entries,
    EntriesRequest,
    Fingerprints,
    FingerprintsRequest,
    LeaveAck,
    SnapshotPage,
    SnapshotRequest,
    Stale,
)
from kvmesh.discovery.packing import ADMIT, DESCRIBE, HELD, NO_ENTRIES, EntryHeader, pack
from tests.discovery.support import OTHER_SPACE, SIZE, SPACE, Pair, key


def following(count: int = 5, **bounds: int) -> Pair:
    """Return a `Pair` whose follower has replicated a journal of `count` chunks."""
    pair = Pair(**bounds)
    pair.fill(count)
    pair.announce_head()
    pair.settle()
    assert pair.is_equal()
    return pair


def test_short_journal_is_replayed_from_its_first_entry() -> None:
    pair = Pair()
    pair.fill(5)
    pair.announce_head()
    assert pair.settle() == ["Entries"]
    assert pair.is_equal()
    assert pair.table.synced
    assert pair.map.entries == 5
    assert isinstance(pair.requests[-1].message, EntriesRequest)


def test_placeholder_journal_head_does_not_mark_replica_synced_prematurely() -> None:
    pair = Pair(batch_entries=4)
    pair.fill(8)
    pair.feed(HeadReceived("a", Head(node_id("a"), pair.epoch, 0, 0, 0)))  # gossip's placeholder head
    assert pair.step() == "Entries"
    assert not pair.table.synced
    pair.settle()
    assert pair.is_equal()
    assert pair.table.synced


def test_journal_longer_than_ring_buffer_is_synced_from_a_paged_snapshot() -> None:
    pair = Pair(ring_entries=4)
    pair.fill(7)
    pair.fill(4, first=200)
    pair.journal.describe(SPACE, b"{}")
    for number in range(5):
        pair.journal.evict(key(number), "ram")
    pair.announce_head()
    assert pair.settle() == ["Fingerprints", "Descriptions", "SnapshotPage", "SnapshotPage"]
    assert pair.is_equal()
    assert pair.table.synced
    assert pair.table.descriptions.get(SPACE) == b"{}"
    assert pair.publisher.snapshots_served == 1


def test_follower_has_one_request_in_flight() -> None:
    pair = Pair()
    pair.announce_head()
    pair.announce_head()
    pair.feed(TimerFired())
    assert len(pair.requests) == 1


def test_follower_applies_new_admit_evict_and_describe_entries() -> None:
    pair = following(2)
    pair.journal.admit(key(7), SPACE, SIZE, "gpu")
    pair.journal.evict(key(0), "ram")
    pair.journal.describe(OTHER_SPACE, b"[]")
    assert pair.settle() == ["Entries"]
    assert pair.is_equal()
    assert pair.table.descriptions.get(OTHER_SPACE) == b"[]"


def test_follower_lagging_past_ring_buffer_refetches_only_differing_buckets() -> None:
    pair = following(5, ring_entries=8, batch_entries=8)
    pair.fill(5, first=9)
    pair.settle()
    for number in range(5, 25):
        pair.journal.admit(key(number), SPACE, SIZE, "ram")
    chunks_before = pair.follower.counters.snapshot_chunks
    kinds = pair.settle()
    assert kinds[:2] == ["Stale", "Fingerprints"]
    assert pair.is_equal()
    assert pair.follower.counters.snapshot_chunks - chunks_before == 25  # only bucket 0 was refetched


def test_journal_replay_skips_entries_already_covered_by_a_snapshot_page() -> None:
    """A chunk admitted and evicted while the snapshot is read must not show up when the entries are read again."""
    pair = Pair(page_entries=1, ring_entries=6)
    pair.fill(8)
    pair.announce_head()
    assert pair.step() == "Stale"
    assert pair.step() == "Fingerprints"
    assert pair.step() == "SnapshotPage"
    pair.journal.admit(key(500), SPACE, SIZE, "ram")
    pair.journal.evict(key(500), "ram")
    pair.journal.admit(key(0), SPACE, SIZE, "disk")
    while pair.follower.mode is Mode.FETCH:
        assert pair.step() == "SnapshotPage"
    answer = pair.answer_to(pair.requests[-1])
    assert isinstance(answer, Entries)
    assert len(answer.packed.keys) == 3 * 32
    assert not pair.follower._snapshot or pair.follower._snapshot.includes(key(500), 9)
    assert not pair.follower._snapshot or not pair.follower._snapshot.includes(key(0), 11)
    pair.settle()
    assert pair.is_equal()


def test_diverged_replica_is_repaired_by_refetching_mismatched_buckets() -> None:
    pair = following(4)
    pair.table.evict([key(2)])  # corrupt the replica
    pair.table.admit([key(9, first=3)], SPACE, SIZE, 1)
    pair.journal.admit(key(8), SPACE, SIZE, "ram")
    assert pair.settle() == ["Entries", "Fingerprints", "SnapshotPage", "SnapshotPage"]
    assert pair.is_equal()
    assert pair.follower.counters.mismatches == 1


def test_persistent_fingerprint_mismatch_is_retried_with_backoff() -> None:
    pair = following(4)
    waits = []
    for number in range(12):
        head = Head(node_id("a"), 1, pair.journal.head.seq, 4, number + 1)  # a wrong fingerprint
        ask = pair.requests.pop()
        match ask.message:
            case EntriesRequest():
                pair.feed(CallAnswered(ask.tag, Entries(head.to_bytes(), head.seq + 1, NO_ENTRIES, [])))
            case FingerprintsRequest():
                pair.feed(CallAnswered(ask.tag, Fingerprints(head.to_bytes(), pair.journal.fingerprints(), 0)))
        if not pair.requests:
            assert pair.wake_at is not None
            waits.append(round(pair.wake_at - pair.now, 6))
            pair.now = pair.wake_at
            pair.feed(TimerFired())
    assert waits == sorted(waits)
    assert waits[-1] > 10 * waits[0]


def test_peer_restart_drops_replica_entries_of_the_old_epoch_at_once() -> None:
    """Chunks that the peer held before its restart must not linger in the index as stale entries."""
    pair = following(5)
    pair.restart()
    pair.announce_head()
    assert len(pair.table.holdings) == pair.map.entries == 0
    assert pair.table.epoch == 2
    pair.journal.admit(key(1), OTHER_SPACE, SIZE, "ram")
    pair.settle()
    assert pair.is_equal()


def test_response_from_old_epoch_is_ignored() -> None:
    """A response that the peer sent before its restart can still be in flight afterwards."""
    pair = following(5)
    old_ask, old = pair.requests[-1], pair.journal
    old.admit(key(77), SPACE, SIZE, "ram")
    late = pair.answer_to(old_ask)
    assert late is not None
    pair.restart()
    pair.announce_head()
    pair.feed(CallAnswered(old_ask.tag, late))
    pair.feed(HeadReceived("a", old.head))
    assert len(pair.table.holdings) == 0
    # The old process also responds to the new request.
    ask = pair.requests[-1]
    pair.feed(CallAnswered(ask.tag, Entries(old.head.to_bytes(), 1, NO_ENTRIES, [])))
    assert pair.table.epoch == 2
    assert pair.follower.counters.late == 3
    assert pair.wake_at is not None
    pair.now = pair.wake_at
    pair.feed(TimerFired())
    pair.settle()
    assert pair.is_equal()


def test_new_epoch_is_detected_from_a_response() -> None:
    pair = following(5)
    pair.restart()
    pair.fill(2, first=4)
    assert pair.settle() == ["Stale", "Entries"]
    assert pair.is_equal()


def test_lost_request_is_retried_with_backoff() -> None:
    pair = following()
    waits = []
    for _ in range(10):
        ask = pair.requests.pop()
        pair.feed(CallFailed(ask.tag))
        assert not pair.requests
        assert pair.wake_at is not None
        waits.append(pair.wake_at - pair.now)
        pair.now = pair.wake_at - 0.001
        pair.feed(TimerFired())
        assert not pair.requests
        pair.now = pair.wake_at
        pair.feed(TimerFired())
    assert waits == sorted(waits)
    assert waits[-1] == FOLLOW_RETRY_S_MAX
    pair.feed(CallFailed(ask.tag))  # a late failure of an old request
    assert len(pair.requests) == 1


def test_journal_head_announcing_new_entries_cancels_retry_backoff() -> None:
    pair = following()
    pair.feed(CallFailed(pair.requests.pop().tag))
    pair.announce_head()
    assert not pair.requests  # a head without new entries does not end the backoff
    pair.journal.admit(key(9), SPACE, SIZE, "ram")
    pair.announce_head()
    assert pair.settle() == ["Entries"]
    assert pair.is_equal()


def test_unanswered_long_poll_is_resent_when_journal_head_shows_new_entries() -> None:
    pair = following()
    lost = pair.requests[-1]
    pair.journal.admit(key(9), SPACE, SIZE, "ram")
    pair.announce_head()
    pair.now += FOLLOW_BEHIND_S - 0.01
    pair.announce_head()
    assert pair.requests == [lost]
    pair.now += 0.01
    pair.announce_head()
    assert pair.requests[-1].tag != lost.tag
    assert pair.settle() == ["Entries"]
    pair.feed(CallAnswered(lost.tag, Entries(pair.journal.head.to_bytes(), 6, NO_ENTRIES, [])))
    assert pair.is_equal()
    assert pair.follower.counters.late == 1


def test_resend_delay_grows_to_the_full_timeout_for_a_slow_node() -> None:
    pair = following()
    pair.journal.admit(key(9), SPACE, SIZE, "ram")
    patience = []
    for _ in range(8):
        begin, count = pair.now, len(pair.requests)
        while len(pair.requests) == count:
            pair.announce_head()
            pair.now += 0.05
        patience.append(pair.now - begin)
    assert patience[-1] == pytest.approx(FOLLOW_TIMEOUT_S, abs=0.2)


def test_follower_honours_retry_after_of_busy_node() -> None:
    pair = Pair(ring_entries=2)
    pair.fill(20)
    pair.announce_head()
    assert pair.step() == "Fingerprints"
    ask = pair.requests.pop()
    assert isinstance(ask.message, SnapshotRequest)
    pair.feed(CallAnswered(ask.tag, Busy(pair.journal.head.to_bytes(), 500)))
    pair.announce_head()
    assert not pair.requests
    assert pair.wake_at == pair.now + 0.5
    pair.now = pair.wake_at
    pair.feed(TimerFired())
    pair.settle()
    assert pair.is_equal()


def test_follower_polls_at_intervals_if_long_poll_returns_empty_at_once() -> None:
    pair = following()
    nothing = pair.publisher.nothing_new()
    pair.feed(CallAnswered(pair.requests.pop().tag, nothing))
    assert not pair.requests
    assert pair.wake_at == pair.now + LONG_POLL_S
    pair.now = pair.wake_at
    pair.feed(TimerFired())
    pair.now += LONG_POLL_S  # after a full-length long poll, the follower polls again at once
    pair.feed(CallAnswered(pair.requests.pop().tag, nothing))
    assert len(pair.requests) == 1


def head_bytes(seq: int = 100, *, name: str = "a", epoch: int = 1) -> bytes:
    return Head(node_id(name), epoch, seq, 0, 0).to_bytes()


ADMIT_ONE = pack([(EntryHeader(ADMIT, 2, SPACE, SIZE), key(1))])
DESCRIBE_ONE = pack([(EntryHeader(DESCRIBE, 0, SPACE, 0), bytes(32))])


@pytest.mark.parametrize(
    "answer",
    [
        LeaveAck(),
        SnapshotPage(head_bytes(), b"", NO_ENTRIES),
        Fingerprints(head_bytes(), bytes(2048), 0),
        Entries(head_bytes(), 7, ADMIT_ONE, []),  # the request was for entry 6
        Entries(head_bytes(5), 6, ADMIT_ONE, []),  # an entry past the head
        Entries(head_bytes(), 6, DESCRIBE_ONE, []),
        Entries(head_bytes(), 6, ADMIT_ONE, [b"{}"]),
        Entries(head_bytes(), 6, msgspec.structs.replace(ADMIT_ONE, index=b"\xff\xff"), []),
        Entries(head_bytes(name="c"), 6, ADMIT_ONE, []),  # another node has taken over the address
    ],
    ids=repr,
)
def test_malformed_response_is_counted_and_leaves_replica_unchanged(answer: Answer) -> None:
    pair = following(5)
    pair.feed(CallAnswered(pair.requests.pop().tag, answer))
    assert pair.follower.counters.malformed == 1
    assert pair.is_equal()
    pair.journal.admit(key(9), SPACE, SIZE, "ram")
    pair.announce_head()
    assert not pair.requests  # a new head does not end this backoff
    assert pair.wake_at is not None
    pair.now = pair.wake_at
    pair.feed(TimerFired())
    pair.settle()
    assert pair.is_equal()


def held(*keys: bytes) -> msgspec.Struct:
    return pack([(EntryHeader(HELD, 2, SPACE, SIZE), name) for name in keys])


@pytest.mark.parametrize(
    ("upto", "keys", "seq"),
    [
        (b"", (key(2), key(1)), 100),
        (b"", (key(1), key(1)), 100),
        (b"", (key(1, first=9),), 100),
        (key(3), (key(1),), 100),
        (key(1), (), 100),
        (b"", (key(1),), 2),  # a page older than the fingerprint comparison
    ],
)
def test_malformed_snapshot_page_is_counted_and_not_applied(upto: bytes, keys: tuple[bytes, ...], seq: int) -> None:
    pair = Pair(ring_entries=2)
    pair.fill(20)
    pair.announce_head()
    assert pair.step() == "Fingerprints"
    packed = held(*keys)
    pair.feed(CallAnswered(pair.requests.pop().tag, SnapshotPage(head_bytes(seq), upto, packed)))  # type: ignore[arg-type]
    assert pair.follower.counters.malformed == 1
    assert len(pair.table.holdings) == 0


@pytest.mark.parametrize(
    ("upto", "ids", "texts"),
    [(b"", SPACE, []), (SPACE, OTHER_SPACE, [b""]), (b"", OTHER_SPACE + SPACE, [b"", b""]), (b"", b"short", [b""])],
)
def test_malformed_namespace_descriptions_are_counted_and_not_applied(
    upto: bytes, ids: bytes, texts: list[bytes]
) -> None:
    pair = Pair(ring_entries=2)
    pair.fill(20)
    pair.journal.describe(SPACE, b"{}")
    pair.announce_head()
    assert pair.step() == "Fingerprints"
    pair.feed(CallAnswered(pair.requests.pop().tag, Descriptions(head_bytes(), upto, ids, texts)))
    assert pair.follower.counters.malformed == 1
    assert len(pair.table.descriptions) == 0


def test_repeated_stale_responses_do_not_cause_a_busy_loop() -> None:
    pair = following()
    for _ in range(3):
        ask = pair.requests.pop()
        if isinstance(ask.message, EntriesRequest):
            pair.feed(CallAnswered(ask.tag, Stale(pair.journal.head.to_bytes())))
        else:
            pair.feed(CallAnswered(ask.tag, Stale(pair.journal.head.to_bytes())))
            break
    assert not pair.requests
    assert pair.follower.counters.malformed == 1


def test_journal_head_with_wrong_node_id_or_zero_epoch_is_ignored() -> None:
    pair = Pair()
    pair.feed(HeadReceived("a", Head(node_id("c"), 9, 0, 0, 0)))
    pair.feed(HeadReceived("a", Head(node_id("a"), 0, 0, 0, 0)))
    assert not pair.requests
    assert pair.follower.mode is Mode.IDLE


def test_entries_rejected_by_full_index_are_resynced_once_it_has_capacity() -> None:
    pair = Pair(entries_max=6)
    other = pair.map.open("other")
    for number in range(4):
        other.admit([key(number, first=1)], SPACE, SIZE, 2)
    pair.fill(4)
    pair.announce_head()
    pair.settle()
    assert (len(pair.table.holdings), pair.table.refused, pair.map.complete) == (2, 2, False)
    assert pair.follower.counters.mismatches == 0
    pair.map.drop("other")
    pair.journal.admit(key(9), SPACE, SIZE, "disk")
    pair.settle()
    assert pair.is_equal()
    assert pair.table.refused == 0
    assert pair.map.complete
