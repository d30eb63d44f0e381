"""The chunk store: reservations for writers, leases for readers, and eviction when it is full."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, rule

from kvmesh.agent.store.chunk import Chunk
from kvmesh.protocol.messages import ReserveRefusal
from tests.mesh.agent.store.recorder import PAGE, SPACE, Recorder, key


def test_reserved_chunk_is_invisible_until_committed() -> None:
    r = Recorder(4)
    offset = r.store.reserve("me", key(1), SPACE, PAGE)
    assert offset == 0
    assert r.store.lease("you", key(1), 0.0) is None
    assert r.store.prefix_length([key(1)]) == 0
    assert r.events == []
    chunk = r.store.commit("me", key(1), 99)
    assert chunk is not None
    assert (chunk.offset, chunk.checksum) == (0, 99)
    assert r.store.prefix_length([key(1)]) == 1
    assert r.events == [("admit", 1)]


def test_second_writer_of_a_chunk_is_refused() -> None:
    r = Recorder(4)
    r.store.reserve("me", key(1), SPACE, PAGE)
    assert r.store.reserve("you", key(1), SPACE, PAGE) == ReserveRefusal.BUSY
    assert r.store.commit("you", key(1), 0) is None
    r.store.abandon("you", key(1))
    assert r.store.commit("me", key(1), 0) is not None
    assert r.store.reserve("you", key(1), SPACE, PAGE) == ReserveRefusal.EXISTS


def test_abandoned_reservation_frees_its_extent() -> None:
    r = Recorder(1)
    r.store.reserve("me", key(1), SPACE, PAGE)
    assert r.store.reserve("me", key(2), SPACE, PAGE) == ReserveRefusal.FULL
    r.store.abandon("me", key(1))
    assert r.put(2) == 0


def test_leasing_a_chain_equals_leasing_and_touching_each_chunk() -> None:
    """Compares `lease_all` with `lease` plus `touch`, given a missing chunk, an expired chunk and existing leases."""
    chain = [key(number) for number in (1, 9, 2, 3, 4)]
    singly, all_ = Recorder(4), Recorder(4)
    for r in (singly, all_):
        for number in (4, 2, 1):
            r.put(number)
        r.store.reserve("me", key(3), SPACE, PAGE, expires_s=5.0)
        r.store.commit("me", key(3), 7)
        assert r.store.lease("me", key(2), 0.0) is not None
        assert r.store.lease("you", key(4), 0.0) is not None
    expected = [chunk.key for k in chain if (chunk := singly.store.lease("you", k, 5.0)) is not None]
    singly.store.touch(chain)
    assert [chunk.key for chunk in all_.store.lease_all("you", chain, 5.0)] == expected == [key(1), key(2), key(4)]
    assert all_.events == singly.events
    assert all_.store.stats() == singly.store.stats()
    assert all_.store.lease_all("nobody", chain, 0.0) == []
    for r in (singly, all_):
        for owner in ("you", "me"):
            r.store.drop_owner(owner)
        r.store.add_owner("me")
        r.put(5, pages=2)
    assert all_.held() == singly.held() == [1, 5], "the front is the last to go"


def test_least_recently_used_chunk_is_evicted_first() -> None:
    r = Recorder(3)
    for number in (1, 2, 3):
        r.put(number)
    r.store.touch([key(1)])
    r.put(4)
    assert r.held() == [1, 3, 4]
    assert r.events[-2:] == [("evict", 2), ("admit", 4)]


def test_prefix_is_evicted_after_the_end_of_its_chain() -> None:
    r = Recorder(3)
    for number in (3, 2, 1):
        r.put(number)
    r.store.touch([key(1), key(2), key(3)])
    r.put(4)
    assert r.held() == [1, 2, 4]


@pytest.mark.parametrize("keep", ["leased", "pinned"])
def test_put_is_refused_if_all_chunks_are_leased_or_pinned(keep: str) -> None:
    r = Recorder(2)
    for number in (1, 2):
        r.put(number, pinned=keep == "pinned")
        if keep == "leased":
            assert r.store.lease("you", key(number), 0.0) is not None
    assert r.put(3) == ReserveRefusal.FULL
    assert r.held() == [1, 2]
    assert r.store.stats().refused == 1
    if keep == "leased":
        r.store.drop_owner("you")
    else:
        assert r.store.retention.unpin([key(1)])
    assert r.put(3) >= 0
    assert r.held() == [2, 3]


def test_chunk_that_cannot_fit_evicts_nothing() -> None:
    r = Recorder(4)
    for number in (1, 2, 3, 4):
        r.put(number)
    r.store.lease("you", key(2), 0.0)  # a lease in the middle, so no three contiguous pages can be freed
    assert r.put(5, pages=3) == ReserveRefusal.FULL
    assert r.held() == [1, 2, 3, 4]
    assert r.put(5, pages=2) == 2 * PAGE
    assert r.held() == [2, 5]


def test_leases_are_reference_counted() -> None:
    r = Recorder(1)
    r.put(1)
    chunk = r.store.lease("me", key(1), 0.0)
    assert chunk is r.store.lease("me", key(1), 0.0)
    assert chunk is not None
    assert r.store.leased("me", chunk.offset) is chunk
    assert (r.store.lease_count("me"), r.store.lease_count("nobody")) == (1, 0)
    assert r.store.release("me", chunk)
    assert r.put(2) == ReserveRefusal.FULL
    assert r.store.release("me", chunk)
    assert not r.store.release("me", chunk)
    assert not r.store.release("you", chunk)
    assert r.put(2) == 0


def test_dropping_an_owner_ends_its_leases_and_reservations() -> None:
    r = Recorder(3)
    r.put(1)
    r.store.lease("you", key(1), 0.0)
    r.store.lease("you", key(1), 0.0)
    r.store.reserve("you", key(2), SPACE, PAGE)
    r.store.drop_owner("you")
    r.store.drop_owner("you")
    stats = r.store.stats()
    assert (stats.leases, stats.reserved_chunks, stats.used_bytes) == (0, 0, PAGE)
    assert r.store.lease("you", key(1), 0.0) is None
    assert r.store.reserve("you", key(3), SPACE, PAGE) == ReserveRefusal.FULL


def test_a_deleted_chunk_that_is_leased_keeps_its_bytes_until_the_last_release() -> None:
    r = Recorder(2)
    r.put(1, pinned=True)
    old = r.store.lease("you", key(1), 0.0)
    assert old is not None
    assert r.store.retention.delete({key(1)})
    assert not r.store.retention.delete({key(1)})
    assert r.events[-1] == ("evict", 1)
    assert r.put(1) == PAGE, "the same key again goes elsewhere: the old bytes are still read"
    assert r.put(2) == 0 or r.held() == [2]
    assert r.store.stats().leased_chunks == 1
    r.store.release("you", old)
    assert r.store.stats().leases == 0


def test_sweep_removes_chunks_whose_ttl_has_expired() -> None:
    r = Recorder(2)
    for number, expires in ((1, 10.0), (2, None)):
        r.store.reserve("me", key(number), SPACE, PAGE, expires_s=expires)
        r.store.commit("me", key(number), 0)
    assert r.store.retention.sweep(9.9) == 0
    assert r.store.lease("me", key(1), 9.9) is not None
    assert r.store.retention.sweep(10.0) == 1
    assert r.held() == [2]
    r.store.drop_owner("me")
    assert r.store.stats().used_bytes == PAGE


def test_lease_of_an_expired_chunk_misses_even_before_the_sweep() -> None:
    r = Recorder(1)
    r.store.reserve("me", key(1), SPACE, PAGE, expires_s=5.0)
    r.store.commit("me", key(1), 0)
    assert r.store.lease("me", key(1), 5.0) is None
    assert r.held() == []


def test_pin_and_delete_report_missing_chunks() -> None:
    r = Recorder(1)
    assert not r.store.retention.prolong([key(1)], pinned=True)
    assert not r.store.retention.delete({key(1)})


@given(st.lists(st.integers(0, 7), min_size=1, max_size=40))
def test_admit_and_evict_events_match_held_chunks(numbers: list[int]) -> None:
    r = Recorder(3)
    for number in numbers:
        r.put(number)
    admitted: set[int] = set()
    for what, number in r.events:
        (admitted.add if what == "admit" else admitted.remove)(number)
    assert sorted(admitted) == r.held()


# --- concurrent writers and corrupt chunks ----------------------------------------------------------------------------
def test_concurrent_writers_get_separate_extents_and_the_first_commit_wins() -> None:
    r = Recorder(4)
    mine = r.store.reserve("me", key(1), SPACE, PAGE)
    theirs = r.store.reserve_copy("you", key(1), SPACE, PAGE)
    assert (mine, theirs) == (0, PAGE)
    assert r.store.reserve_copy("you", key(1), SPACE, PAGE) == ReserveRefusal.BUSY
    chunk = r.store.commit("you", key(1), 7)
    assert chunk is not None
    assert chunk.offset == theirs
    assert r.store.commit("me", key(1), 8) is None
    assert r.store.get(key(1)) is chunk
    assert r.store.stats().reserved_chunks == 0
    assert r.store.stats().used_bytes == PAGE
    assert r.events == [("admit", 1)]


def test_dropping_a_writer_does_not_affect_a_concurrent_one() -> None:
    r = Recorder(4)
    r.store.reserve("me", key(1), SPACE, PAGE)
    r.store.reserve_copy("you", key(1), SPACE, PAGE)
    r.store.drop_owner("me")
    assert r.store.stats().reserved_chunks == 1
    r.store.add_owner("me")
    assert r.store.reserve("me", key(1), SPACE, PAGE) == 0
    assert r.store.commit("you", key(1), 7) is not None
    assert r.store.commit("me", key(1), 7) is None


def test_expired_chunk_can_be_written_again() -> None:
    """The expiry sweep runs only once a second, so a put can find an expired chunk still in the store."""
    r = Recorder(4)
    r.store.reserve("me", key(1), SPACE, PAGE, expires_s=10.0)
    r.store.commit("me", key(1), 7)
    assert r.store.reserve("you", key(1), SPACE, PAGE, expires_s=9.9, now=9.9) == ReserveRefusal.EXISTS
    assert r.store.reserve("you", key(1), SPACE, PAGE, now=10.0) >= 0
    assert r.store.commit("you", key(1), 8) is not None
    assert r.store.retention.sweep(11.0) == 0
    assert r.events == [("admit", 1), ("evict", 1), ("admit", 1)]


def test_fetch_of_a_chunk_does_not_block_its_put() -> None:
    """A fetch may fail and its buffer may stay quarantined for a long time, so a client's own put is accepted too."""
    r = Recorder(4)
    fetched = r.store.reserve_copy("me", key(1), SPACE, PAGE)
    put = r.store.reserve("you", key(1), SPACE, PAGE)
    assert (fetched, put) == (0, PAGE)
    r.store.add_owner("other")
    assert r.store.reserve("other", key(1), SPACE, PAGE) == ReserveRefusal.BUSY, "somebody else puts it"
    r.store.drop_owner("you")
    assert r.store.reserve("other", key(1), SPACE, PAGE) == PAGE
    assert r.store.commit("other", key(1), 7) is not None
    assert r.store.commit("me", key(1), 7) is None
    assert r.store.stats().used_bytes == PAGE


def test_corrupt_chunk_is_removed_and_its_extent_quarantined() -> None:
    r = Recorder(32)
    r.put(1)
    wrong = r.store.get(key(1))
    assert wrong is not None
    assert r.store.quarantine(wrong)
    assert not r.store.quarantine(wrong)
    assert r.events == [("admit", 1), ("evict", 1)]
    assert r.store.lease("you", key(1), 0.0) is None
    for number in range(2, 40):
        assert r.put(number) != wrong.offset
    stats = r.store.stats()
    assert (stats.corrupt, stats.quarantined_bytes) == (1, PAGE)
    r.store.retention.delete({key(39)})
    assert r.store.stats().used_bytes == 31 * PAGE


def test_extent_of_a_leased_corrupt_chunk_is_quarantined_at_its_last_release() -> None:
    r = Recorder(32)
    r.put(1)
    wrong = r.store.lease("you", key(1), 0.0)
    assert wrong is not None
    r.store.quarantine(wrong)
    assert r.store.stats().quarantined_bytes == 0
    r.store.drop_owner("you")
    assert r.store.stats().quarantined_bytes == PAGE
    assert r.put(1) != wrong.offset


def test_quarantine_is_capped_and_releases_its_oldest_extent() -> None:
    r = Recorder(32)
    offsets = []
    for number in range(1, 4):
        offsets.append(r.put(number))
        chunk = r.store.get(key(number))
        assert chunk is not None
        r.store.quarantine(chunk)
    assert r.store.stats().quarantined_bytes == 2 * PAGE
    assert r.put(9) == offsets[0]
    assert r.put(10, pages=29) >= 0
    assert r.store.stats().used_bytes == 32 * PAGE


class StoreMachine(RuleBasedStateMachine):
    """Runs the store's operations in any order, and checks that leased bytes never move and no space leaks."""

    owners = Bundle("owners")

    def __init__(self) -> None:
        super().__init__()
        self.recorder = Recorder(16)  # one page may stay in quarantine
        self.store = self.recorder.store
        self.leases: dict[str, list[Chunk]] = {}
        self.names = itertools.count()

    @rule(target=owners)
    def come(self) -> str:
        name = f"owner {next(self.names)}"
        self.store.add_owner(name)
        self.leases[name] = []
        return name

    @rule(owner=owners)
    def go(self, owner: str) -> None:
        self.store.drop_owner(owner)
        self.leases.pop(owner, None)

    @rule(
        owner=owners,
        number=st.integers(0, 9),
        pages=st.sampled_from([1, 1, 3, 8]),
        speculative=st.booleans(),
        pinned=st.booleans(),
        parent=st.integers(0, 9),
    )
    def reserve(self, owner: str, number: int, pages: int, speculative: bool, pinned: bool, parent: int) -> None:
        """Parent keys may form a cycle, since a client can send any key."""
        if speculative:
            self.store.reserve_copy(owner, key(number), SPACE, pages * PAGE, parent=key(parent))
        else:
            self.store.reserve(owner, key(number), SPACE, pages * PAGE, parent=key(parent), pinned=pinned)

    @rule(number=st.integers(0, 9))
    def quarantine(self, number: int) -> None:
        chunk = self.store.get(key(number))
        if chunk is not None:
            self.store.quarantine(chunk)

    @rule(owner=owners, number=st.integers(0, 9))
    def commit(self, owner: str, number: int) -> None:
        self.store.commit(owner, key(number), number)

    @rule(owner=owners, number=st.integers(0, 9))
    def abandon(self, owner: str, number: int) -> None:
        self.store.abandon(owner, key(number))

    @rule(owner=owners, number=st.integers(0, 9))
    def lease(self, owner: str, number: int) -> None:
        chunk = self.store.lease(owner, key(number), 0.0)
        if chunk is not None:
            self.leases[owner].append(chunk)

    @rule(owner=owners, numbers=st.lists(st.integers(0, 9), max_size=4))
    def lease_all(self, owner: str, numbers: list[int]) -> None:
        if owner in self.leases:
            self.leases[owner] += self.store.lease_all(owner, [key(number) for number in numbers], 0.0)

    @rule(owner=owners)
    def release(self, owner: str) -> None:
        if self.leases.get(owner):
            assert self.store.release(owner, self.leases[owner].pop())

    @rule(number=st.integers(0, 9), pinned=st.booleans())
    def pin(self, number: int, pinned: bool) -> None:
        table = self.store.retention
        table.prolong([key(number)], pinned=True) if pinned else table.unpin([key(number)])

    @rule(number=st.integers(0, 9))
    def delete(self, number: int) -> None:
        self.store.retention.delete({key(number)})

    @invariant()
    def leased_bytes_belong_to_one_chunk(self) -> None:
        leased = {id(c): c for chunks in self.leases.values() for c in chunks}.values()
        held = [c for c in (self.store.get(key(n)) for n in range(10)) if c is not None]
        regions = sorted({(c.offset, c.offset + c.size_bytes, id(c)) for c in [*leased, *held]})
        assert all(end <= start for (_, end, _), (start, _, _) in itertools.pairwise(regions))

    @invariant()
    def leases_add_up(self) -> None:
        assert self.store.stats().leases == sum(map(len, self.leases.values()))

    def teardown(self) -> None:
        for owner in ("me", "you", *self.leases):
            self.store.drop_owner(owner)
        for number in range(10):
            self.store.retention.delete({key(number)})
        stats = self.store.stats()
        assert stats.used_bytes == stats.quarantined_bytes <= PAGE
        assert stats.reserved_chunks == 0


TestStoreMachine = StoreMachine.TestCase


def test_releasing_a_stale_chunk_does_not_affect_the_new_chunk_at_its_offset() -> None:
    r = Recorder(1)
    r.put(1)
    gone = r.store.get(key(1))
    assert gone is not None
    r.put(2)
    held = r.store.lease("me", key(2), 0.0)
    assert held is not None
    assert held.offset == gone.offset
    assert not r.store.release("me", gone)
    assert held.leases == 1
