"""`Publisher`, which serves a node's journal to the peers that replicate it (its followers).

Covers which entries are still available, snapshot paging, and the limit on concurrent snapshots."""

from __future__ import annotations

import pytest

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.head import Head
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.publisher import SNAPSHOT_IDLE_S, SNAPSHOTS_AT_ONCE_MAX, Publisher
from kvmesh.discovery.limits import DESCRIPTION_BYTES_MAX
from kvmesh.discovery.messages import (
    Busy,
    Descriptions,
    DescriptionsRequest,
    Entries,
    EntriesRequest,
    Fingerprints,
    FingerprintsRequest,
    SnapshotPage,
    SnapshotRequest,
    Stale,
)
from kvmesh.discovery.packing import HELD, unpack
from kvmesh.transport.limits import MESSAGE_BYTES_MAX
from tests.discovery.support import SIZE, SPACE, key


def journal(count: int = 0, *, ring_entries: int = 64) -> Journal:
    made = Journal("a", 5, ring_entries=ring_entries)
    for number in range(count):
        made.admit(key(number, first=number % 2), SPACE, SIZE, "ram")
    return made


def test_publisher_replies_stale_to_wrong_epoch_or_unavailable_sequence_number() -> None:
    publisher = Publisher(journal(10, ring_entries=4))
    for question in (
        EntriesRequest("b", 4, 10, 1),
        EntriesRequest("b", 6, 10, 1),
        FingerprintsRequest("b", 4),
        DescriptionsRequest("b", 4, b""),
    ):
        answer = publisher.answer(question, 0.0)
        assert isinstance(answer, Stale)
        assert Head.from_bytes(answer.head).epoch == 5
    assert isinstance(publisher.answer(EntriesRequest("b", 5, 5, 9), 0.0), Stale)
    assert isinstance(publisher.answer(EntriesRequest("b", 5, 11, 9), 0.0), Stale)
    assert isinstance(publisher.answer(SnapshotRequest("b", 4, b"\0", b""), 0.0), Stale)


def test_publisher_serves_new_journal_entries_in_order_up_to_requested_limit() -> None:
    publisher = Publisher(journal(10))
    answer = publisher.answer(EntriesRequest("b", 5, 3, 4), 0.0)
    assert isinstance(answer, Entries)
    assert answer.first_seq == 4
    assert [answer.packed.keys[at : at + 32] for at in range(0, 128, 32)] == [key(n, first=n % 2) for n in (3, 4, 5, 6)]
    assert publisher.answer(EntriesRequest("b", 5, 10, 4), 0.0) is None
    nothing = publisher.nothing_new()
    assert (nothing.first_seq, nothing.packed.keys) == (11, b"")


def test_snapshot_pages_return_all_chunks_in_key_order() -> None:
    made = journal(9)
    publisher = Publisher(made, page_entries=2)
    seen: list[bytes] = []
    after = b""
    for _ in range(10):
        page = publisher.answer(SnapshotRequest("b", 5, bytes([0, 1, 2]), after), 0.0)
        assert isinstance(page, SnapshotPage)
        _, _, keys = unpack(page.packed, frozenset({HELD}))
        seen += keys
        after = page.resume_after
        if not after:
            break
    assert seen == sorted(name for name, _ in made.holdings.items())
    assert publisher.snapshots_served == 1


def test_snapshot_page_ending_at_a_bucket_boundary_has_a_resume_key() -> None:
    made = journal()
    for first in range(3):
        for number in range(2):
            made.admit(key(number, first), SPACE, SIZE, "ram")
    publisher = Publisher(made, page_entries=2)
    uptos = []
    after = b""
    for _ in range(3):
        page = publisher.answer(SnapshotRequest("b", 5, bytes([0, 1, 2]), after), 0.0)
        assert isinstance(page, SnapshotPage)
        after = page.resume_after
        uptos.append(after)
    assert uptos == [key(1, 0), key(1, 1), b""]


def test_snapshot_request_with_unsorted_buckets_is_rejected() -> None:
    with pytest.raises(ProtocolError):
        Publisher(journal()).answer(SnapshotRequest("b", 5, b"\1\0", b""), 0.0)


def test_concurrent_snapshots_are_bounded_and_slots_are_released() -> None:
    publisher = Publisher(journal(9), page_entries=2)
    question = bytes([0, 1])
    for number in range(SNAPSHOTS_AT_ONCE_MAX):
        assert isinstance(publisher.answer(SnapshotRequest(f"f{number}", 5, question, b""), 0.0), SnapshotPage)
    assert isinstance(publisher.answer(SnapshotRequest("late", 5, question, b""), 1.0), Busy)
    assert isinstance(publisher.answer(SnapshotRequest("f0", 5, question, b""), 1.0), SnapshotPage)
    assert publisher.snapshots_refused == 1
    publisher.answer(SnapshotRequest("f1", 5, question, key(8)), 2.0)
    last = publisher.answer(SnapshotRequest("f1", 5, question, key(5, first=1)), 2.0)
    assert isinstance(last, SnapshotPage)
    assert not last.resume_after
    assert isinstance(publisher.answer(SnapshotRequest("late", 5, question, b""), 2.0), SnapshotPage)
    assert isinstance(publisher.answer(SnapshotRequest("later", 5, question, b""), 2.5), Busy)
    assert isinstance(publisher.answer(SnapshotRequest("later", 5, question, b""), SNAPSHOT_IDLE_S), SnapshotPage)


def test_namespace_descriptions_are_paginated_to_fit_the_message_size_limit() -> None:
    made = Journal("a", 5)
    for number in range(1000):
        made.describe(number.to_bytes(16, "big"), bytes(DESCRIPTION_BYTES_MAX))
    publisher = Publisher(made)
    entries = publisher.answer(EntriesRequest("b", 5, 0, 8192), 0.0)
    assert isinstance(entries, Entries)
    assert 0 < len(entries.descriptions) < 1000
    assert sum(map(len, entries.descriptions)) < MESSAGE_BYTES_MAX / 2
    count, after = 0, b""
    while True:
        page = publisher.answer(DescriptionsRequest("b", 5, after), 0.0)
        assert isinstance(page, Descriptions)
        count += len(page.texts)
        assert sum(map(len, page.texts)) < MESSAGE_BYTES_MAX / 2
        after = page.resume_after
        if not after:
            break
    assert count == 1000


def test_published_fingerprints_match_the_holdings() -> None:
    made = journal(5)
    answer = Publisher(made).answer(FingerprintsRequest("b", 5), 0.0)
    assert isinstance(answer, Fingerprints)
    assert answer.buckets == made.fingerprints()
    assert not made.holdings.differing(answer.buckets)


def test_followers_share_cached_snapshot_pages_while_the_journal_changes(monkeypatch) -> None:
    made = journal(40, ring_entries=4096)
    publisher = Publisher(made, page_entries=4)
    built = []
    build = publisher._build_page
    monkeypatch.setattr(publisher, "_build_page", lambda request: built.append(request.after) or build(request))

    for number in range(20):
        follower = f"f{number}"
        seqs = [Head.from_bytes(publisher.answer(FingerprintsRequest(follower, 5), 0.0).head).seq]
        after = b""
        while after or len(seqs) == 1:
            made.admit(key(1000 + made.seq, first=2), SPACE, SIZE, "ram")
            page = publisher.answer(SnapshotRequest(follower, 5, b"\0\1", after), 0.0)
            seqs.append(Head.from_bytes(page.head).seq)
            after = page.resume_after
        assert seqs == sorted(seqs), "a follower refuses a page that is older than what it has"

    assert len(built) == len(set(built)) == 10


@pytest.mark.parametrize("why", ["it is over", "it is far behind", "the follower compares again"])
def test_expired_lagging_or_already_read_snapshot_is_not_reused(monkeypatch, why) -> None:
    made = journal(40)
    publisher = Publisher(made, page_entries=4)
    publisher.answer(FingerprintsRequest("first", 5), 0.0)
    publisher.answer(SnapshotRequest("first", 5, b"\0\1", b""), 0.0)
    made.admit(key(1000), SPACE, SIZE, "ram")

    if why == "it is far behind":
        monkeypatch.setattr("kvmesh.discovery.journal.publisher.SHARED_LAG_ENTRIES_MAX", 0)
    follower = "first" if why == "the follower compares again" else "second"
    now = SNAPSHOT_IDLE_S if why == "it is over" else 0.0

    assert Head.from_bytes(publisher.answer(FingerprintsRequest(follower, 5), now).head).seq == made.seq
    page = publisher.answer(SnapshotRequest(follower, 5, b"\0\1", b""), now)
    assert Head.from_bytes(page.head).seq == made.seq
