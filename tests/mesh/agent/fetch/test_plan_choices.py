"""`ReadPlan`, one event at a time: which holder it asks next, and when it gives up."""

import pytest

from kvmesh.agent.fetch.events import (
    ChunkFailed,
    ChunksReceived,
    FailChunks,
    FetchStarted,
    FinishFetch,
    Holder,
    ReadFinished,
    Referred,
    StartRead,
    StopRead,
    TimerFired,
)
from kvmesh.agent.fetch.plan import ReadPlan
from kvmesh.protocol.reasons import Reason
from tests.mesh.agent.fetch.plan_simulation import MIB


def holder(chunk_s, chunks=range(1), rtt_s=0.0):
    """A holder that is expected to send one of these chunks in `chunk_s`."""
    return Holder([chunks], MIB / chunk_s, rtt_s)


class Fetch:
    """A plan whose holders the test plays. Each step returns the new reads, as {holder: chunks}."""

    def __init__(self, *holders, deadline=60.0, awaits_referral=False):
        self._plan = ReadPlan(max(holder.end for holder in holders), MIB, holders, deadline)
        self._reads = []
        self.lost = {}
        self.stopped = []
        """The holders whose reads were cancelled."""
        self.is_finished = False

        if awaits_referral:
            self._plan.await_referral()
        self.first = self.handle(FetchStarted(), 0.0)

    def handle(self, event, now):
        asked = {}
        for action in self._plan.handle(event, now):
            if isinstance(action, StartRead):
                self._reads.append(action)
                asked.setdefault(action.holder, []).extend(action.chunks)
            elif isinstance(action, StopRead):
                self.stopped.append(self._reads[action.read].holder)
            elif isinstance(action, FailChunks):
                self.lost |= dict.fromkeys(action.chunks, action.reason)
            self.is_finished |= isinstance(action, FinishFetch)
        return asked

    def dies(self, holder, now=0.0):
        return self.handle(ReadFinished(self._last_read(holder)), now)

    def lacks(self, holder, chunk, now=0.0):
        return self.handle(ChunkFailed(self._last_read(holder), chunk), now)

    def sends(self, holder, chunks, now=0.0):
        return self.handle(ChunksReceived(self._last_read(holder), chunks), now)

    def waits_until(self, now):
        return self.handle(TimerFired(), now)

    def _last_read(self, holder):
        return max(start.read for start in self._reads if start.holder == holder)


# --- the first choice ---
@pytest.mark.parametrize(
    ("holders", "chosen"),
    [
        ([holder(0.004), holder(0.001), holder(0.002)], 1),
        ([holder(0.001, rtt_s=0.01), holder(0.004)], 1),
        ([holder(0.001), holder(0.001)], 0),
        ([Holder([range(1)]), holder(0.004)], 1),
    ],
    ids=["the fastest", "the round trip counts", "the first of equals", "the measured one"],
)
def test_chunk_is_asked_of_the_holder_that_delivers_it_soonest(holders, chosen):
    assert Fetch(*holders).first == {chosen: [0]}


# --- after a failure ---
@pytest.mark.parametrize(("first", "second"), [("dies", "dies"), ("lacks", "lacks"), ("dies", "lacks")])
def test_failed_chunk_goes_to_the_next_fastest_holder_and_to_no_third(first, second):
    fetch = Fetch(holder(0.001), holder(0.008), holder(0.004))
    fail = {"dies": fetch.dies, "lacks": lambda index: fetch.lacks(index, 0)}

    assert fail[first](0) == {2: [0]}
    assert fail[second](2) == {}
    assert fetch.lost == {0: Reason.HOLDER_GONE if second == "dies" else Reason.EVICTED}
    assert fetch.is_finished


def test_chunks_that_only_a_dead_holder_has_are_lost_at_once_even_if_they_were_not_asked_for():
    fetch = Fetch(holder(0.01, range(4)), holder(0.01, range(4, 100)))
    assert 99 not in fetch.first[1]

    fetch.dies(1)
    assert fetch.lost == dict.fromkeys(range(4, 100), Reason.HOLDER_GONE)
    assert not fetch.is_finished, "the prefix is still of use"


def test_chunk_is_lost_if_the_only_other_holder_has_died_before():
    fetch = Fetch(holder(0.01, range(2)), holder(0.01, range(2)))
    assert fetch.first == {0: [0], 1: [1]}
    fetch.sends(0, [0], 0.01)
    assert fetch.dies(1, 0.01) == {0: [1]}

    assert fetch.lacks(0, 1, 0.01) == {}
    assert fetch.lost == {1: Reason.EVICTED}


def test_missing_chunk_is_not_left_waiting_for_a_holder_that_died_over_another_chunk():
    fetch = Fetch(holder(0.01, range(2)), holder(0.01, range(2)))
    fetch.dies(1)

    assert fetch.lacks(0, 0) == {}
    assert fetch.lost == dict.fromkeys(range(2), Reason.EVICTED)


def test_missing_chunk_goes_to_a_holder_that_is_sending_rather_than_to_a_faster_untried_one():
    fetch = Fetch(holder(0.001), holder(0.002), holder(0.01, range(2)))
    assert fetch.first == {0: [0], 2: [1]}

    assert fetch.lacks(0, 0) == {2: [0]}


def test_holder_that_lacked_a_chunk_gets_no_more_until_the_other_one_dies():
    fetch = Fetch(holder(0.01, range(8)), holder(0.01, range(8)))
    assert fetch.first == {0: [0, 2], 1: [1, 3]}

    fetch.sends(0, [0], 0.01)
    assert 0 not in fetch.handle(ChunkFailed(0, 2), 0.01)

    assert 0 in fetch.dies(1, 0.01)


# --- late holders ---
def test_late_chunk_is_hedged_at_the_fastest_other_holder_but_not_before_it_is_late():
    fetch = Fetch(holder(0.001), holder(0.008), holder(0.004))

    assert fetch.waits_until(0.02) == {}
    assert fetch.waits_until(0.03) == {2: [0]}


def test_late_chunk_is_not_hedged_at_a_holder_that_would_be_no_faster():
    fetch = Fetch(holder(0.001), holder(0.1))

    assert fetch.waits_until(0.15) == {}
    assert fetch.stopped == []
    assert fetch.waits_until(0.25) == {1: [0]}


def test_late_chunk_is_not_hedged_at_a_dead_holder():
    fetch = Fetch(holder(0.01, range(2)), holder(0.01, range(2)))
    fetch.dies(1)

    assert fetch.waits_until(5.0) == {}
    assert (fetch.stopped, fetch.lost) == ([], {})


@pytest.mark.parametrize("fault", ["dies", "lacks", "is late"])
def test_chunks_of_a_failed_relay_go_back_to_the_holder(fault):
    fetch = Fetch(holder(0.01, range(3)), awaits_referral=True)
    assert fetch.handle(Referred(0, 3, 0), 0.0) == {1: [1, 2]}
    fetch.sends(0, [0], 0.01)

    faults = {
        "dies": lambda: fetch.dies(1, 0.02),
        "lacks": lambda: fetch.lacks(1, 2, 0.02),
        "is late": lambda: fetch.waits_until(1.0),
    }
    assert faults[fault]() == {0: [1, 2]}
    assert fetch.lost == {}


# --- giving up ---
@pytest.mark.parametrize(("chunk_s", "is_tried"), [(1.9, True), (2.1, False)])
def test_holder_is_tried_if_twice_its_rate_would_meet_the_deadline(chunk_s, is_tried):
    fetch = Fetch(holder(chunk_s), deadline=1.0)

    assert bool(fetch.first) == is_tried
    assert fetch.is_finished != is_tried


def test_holder_whose_round_trip_exceeds_the_deadline_is_not_tried():
    assert Fetch(holder(0.001, rtt_s=2.1), deadline=1.0).lost == {0: Reason.SLOWER_THAN_COMPUTING}


def test_fetch_gives_up_early_if_only_a_dead_holder_would_have_been_fast_enough():
    fetch = Fetch(holder(0.01, range(2)), holder(1.5, range(2)), deadline=1.0)
    assert fetch.first == {0: [0]}
    assert fetch.dies(0, 0.1) == {1: [0, 1]}

    fetch.waits_until(0.5)
    assert fetch.lost == dict.fromkeys(range(2), Reason.SLOWER_THAN_COMPUTING)
    assert fetch.stopped == [1]


def test_fetch_goes_on_while_another_holder_could_still_meet_the_deadline():
    fetch = Fetch(holder(0.1), holder(0.2), deadline=1.0)

    assert fetch.waits_until(0.8) == {1: [0]}
    assert not fetch.is_finished
