"""Static (ping-based) membership: the state of each member after a given sequence of messages and timeouts."""

from __future__ import annotations

import pytest

from kvmesh.discovery.events import (
    CallAnswered,
    CallFailed,
    MemberSeen,
    RequestReceived,
    Stopping,
    TimerFired,
)
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.limits import FAILED_FORGOTTEN_S, PEERS_TOLD_MAX, PING_INTERVAL_S, PING_TIMEOUT_S
from kvmesh.discovery.membership import (
    Conflict,
    HeadReceived,
    MemberChanged,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberState,
)
from kvmesh.discovery.messages import Identity, Leave, LeaveAck, MeshPing, MeshPong, Stale
from kvmesh.discovery.static.membership import NAME_CONFLICT_S, PAUSE_S, SUSPICION_S
from kvmesh.discovery.static.pings import FAILED_PING_INTERVAL_S, HEARSAY_PINGS_MAX, PINGS_AT_ONCE_MAX
from kvmesh.transport.limits import PEERS_MAX
from tests.discovery.static_driver import ME, StaticDriver, head, peer


def joined(*names: str) -> StaticDriver:
    """Return a driver whose membership the named peers have joined."""
    table = StaticDriver(*(f"{name}:1" for name in names))
    table.answering = {f"{name}:1": peer(name) for name in names}
    table.run(2 * PING_INTERVAL_S)
    assert table.kinds() == ["MemberJoined"] * len(names)
    return table


def test_seed_becomes_a_member_when_it_responds() -> None:
    table = StaticDriver("a:1")
    table.run(3.0)
    assert table.membership.members() == []
    table.answering["a:1"] = peer()
    table.run(FAILED_PING_INTERVAL_S)
    (member,) = table.membership.members()
    assert (member.name, member.role, member.state, member.address, member.epoch) == (
        "a", "agent", MemberState.ALIVE, "a:1", 10,
    )  # fmt: skip
    assert member.rtt_s is not None
    assert member.head == Head(node_id("a"), 10, 0, 0, 0)
    assert [type(event) for event in table.events[:2]] == [MemberJoined, HeadReceived]


def test_pinging_peer_becomes_member_and_is_pinged_back() -> None:
    table = StaticDriver()
    table.hear_ping(peer("b"))
    (reply,) = table.replies
    assert isinstance(reply, MeshPong)
    assert reply.identity == ME
    assert table.state("b") is MemberState.ALIVE
    assert table.pinged == ["b:1"]


def test_controller_member_has_no_journal_head() -> None:
    table = StaticDriver()
    controller = peer("c", role="controller")
    table.feed(RequestReceived(1, MeshPing(controller, b"")))
    assert [type(event) for event in table.events] == [MemberJoined]
    member = table.membership.member("c")
    assert member is not None
    assert member.head is None


def test_journal_head_of_a_node_other_than_the_ping_sender_is_ignored() -> None:
    table = StaticDriver()
    table.feed(RequestReceived(1, MeshPing(peer("c"), head(peer("d")))))
    assert [type(event) for event in table.events] == [MemberJoined]


def test_one_seed_is_enough_to_discover_all_members() -> None:
    table = StaticDriver("a:1")
    table.answering = {"a:1": peer(), "b:1": peer("b"), "c:1": peer("c"), "me:1": ME}
    table.known = ["b:1", "c:1", "me:1", "a:1"]
    table.run(2.0)
    assert {member.name for member in table.membership.members()} == {"a", "b", "c"}
    assert "me:1" not in table.pinged


def test_successive_pongs_together_list_all_member_addresses() -> None:
    table = StaticDriver()
    count = 2 * PEERS_TOLD_MAX + 10
    for number in range(count):
        table.hear_ping(peer(f"p{number}"))
    told: set[str] = set()
    for _ in range(4):
        table.replies.clear()
        table.hear_ping(peer("p0"))
        (reply,) = table.replies
        assert isinstance(reply, MeshPong)
        assert len(reply.known) == PEERS_TOLD_MAX
        told |= set(reply.known)
    assert told == {f"p{number}:1" for number in range(count)}


def test_unresponsive_address_learned_from_a_peer_is_dropped() -> None:
    table = joined("a")
    table.known = ["gone:1"]
    table.run(PING_INTERVAL_S)
    table.known = []
    table.run(30.0)
    assert table.pinged.count("gone:1") <= HEARSAY_PINGS_MAX + 1


def test_own_address_is_dropped_from_the_ping_schedule() -> None:
    table = StaticDriver("me:1", "localhost:1", "a:1")
    table.answering = {"localhost:1": ME, "a:1": peer()}
    table.run(10.0)
    assert table.pinged.count("localhost:1") == 1
    assert "me:1" not in table.pinged
    assert [member.name for member in table.membership.members()] == ["a"]


def test_member_with_two_addresses_is_listed_once_and_pinged_at_only_one() -> None:
    """The seed list says localhost, but peers report the node by its host name. It must not be counted twice."""
    table = StaticDriver("localhost:9")
    table.answering = {"localhost:9": peer(), "a:1": peer(), "b:1": peer("b")}
    table.known = ["a:1", "b:1"]
    table.run(10.0)
    member = table.membership.member("a")
    assert member is not None
    assert member.address == "localhost:9"
    assert "a:1" not in table.pinged
    assert len(table.membership.members()) == 2


def test_silent_member_becomes_suspect_then_failed_and_recovers_on_response() -> None:
    table = joined("a")
    (member,) = table.membership.members()
    assert table.membership.reach("a") == ("a:1", member.rtt_s)
    table.answering.clear()
    begin = table.now
    table.run_while(MemberState.ALIVE)
    assert table.membership.reach("a") is None
    assert table.now - begin <= PING_INTERVAL_S * 1.1 + 2 * PING_TIMEOUT_S + 0.6
    suspected = table.now
    table.run_while(MemberState.SUSPECT)
    assert SUSPICION_S <= table.now - suspected <= SUSPICION_S + PING_TIMEOUT_S + 0.1
    assert table.state() is MemberState.FAILED
    assert table.kinds() == ["MemberChanged", "MemberFailed"]
    table.answering["a:1"] = peer()
    table.run(FAILED_PING_INTERVAL_S + 0.5)
    assert table.kinds() == ["MemberJoined"]


def test_a_suspect_that_answers_is_alive_again() -> None:
    table = joined("a")
    table.answering.clear()
    table.run_while(MemberState.ALIVE)
    table.answering["a:1"] = peer()
    table.run(1.0)
    assert table.state() is MemberState.ALIVE
    assert table.kinds() == ["MemberChanged", "MemberChanged"]


def test_ping_lost_soon_after_a_message_does_not_make_member_suspect() -> None:
    table = joined("a")
    for _ in range(20):
        table.answering.clear()
        while not table.calls:
            table.run(0.05)
        table.feed(CallFailed(table.calls.pop().tag))
        table.answering["a:1"] = peer()
        table.run(1.0)
    assert table.kinds() == []


@pytest.mark.long  # a whole day passes, second by second
def test_failed_member_is_pinged_less_often_and_eventually_forgotten() -> None:
    table = StaticDriver()
    table.hear_ping(peer())
    table.run(20.0)
    assert table.state() is MemberState.FAILED
    table.pinged.clear()
    table.run(50.0)
    assert 5 <= len(table.pinged) <= 50 / FAILED_PING_INTERVAL_S + 2
    table.run(FAILED_FORGOTTEN_S + 61.0, step_s=1.0)
    assert table.membership.members() == []


@pytest.mark.parametrize("sign", ["ping", "answer to its follower"])
def test_member_stays_alive_in_one_way_partition_while_its_messages_arrive(sign: str) -> None:
    """A one-way partition: the member's messages arrive, but pings to it go unanswered. Its state must not flap."""
    table = joined("a")
    table.answering.clear()
    for _ in range(60):
        if sign == "ping":
            table.hear_ping(peer())
        else:
            table.feed(MemberSeen("a", 10))
        table.run(PING_INTERVAL_S)
    assert table.state() is MemberState.ALIVE
    assert table.kinds() == []


def test_member_seen_event_with_wrong_epoch_or_name_is_ignored() -> None:
    table = joined("a")
    table.answering.clear()
    for _ in range(8):
        table.run(1.0)
        table.feed(MemberSeen("a", 9))
        table.feed(MemberSeen("nobody", 10))
    assert table.state() is MemberState.FAILED


def test_local_process_pause_does_not_mark_members_as_failed() -> None:
    """Simulates SIGSTOP for 30 s. Calls that timed out during the pause are reported first, as in a real event loop."""
    table = joined("a", "b")
    table.answering.clear()
    while not table.calls:
        table.run(0.05)
    calls = list(table.calls)
    table.now += 30.0
    for call in calls:
        table.feed(CallFailed(call.tag))
    table.answering = {"a:1": peer("a"), "b:1": peer("b")}
    table.run(3.0)
    assert table.kinds() == []
    assert table.membership.counters.pauses == 1


def test_local_process_pause_restarts_the_suspicion_timer() -> None:
    table = joined("a")
    table.answering.clear()
    table.run_while(MemberState.ALIVE)
    table.calls.clear()
    table.now += PAUSE_S + 30.0
    table.feed(TimerFired())
    table.run(SUSPICION_S - 0.2)
    assert table.state() is MemberState.SUSPECT
    table.run(1.0)
    assert table.state() is MemberState.FAILED


def test_member_restarted_at_new_address_is_pinged_only_at_that_address() -> None:
    """Guards against still using a member's old address after it restarts at a new one."""
    table = StaticDriver()
    table.hear_ping(peer())
    table.hear_ping(peer(epoch=11, address="elsewhere:1"))
    member = table.membership.member("a")
    assert member is not None
    assert (member.epoch, member.address) == (11, "elsewhere:1")
    table.pinged.clear()
    table.answering["elsewhere:1"] = peer(epoch=11, address="elsewhere:1")
    table.run(10.0)
    assert set(table.pinged) == {"elsewhere:1"}
    assert table.kinds() == ["MemberJoined", "MemberChanged"]


@pytest.mark.parametrize("away_s", [0.0, 60.0])
def test_member_restart_is_detected_even_if_its_clock_was_set_back(away_s: float) -> None:
    table = joined("a")
    table.answering.clear()
    table.run(away_s)
    table.answering["a:1"] = peer(epoch=9)
    table.run(60.0)
    member = table.membership.member("a")
    assert member is not None
    assert (member.epoch, member.state) == (9, MemberState.ALIVE)


def test_single_ping_from_older_epoch_is_ignored_without_a_name_conflict() -> None:
    table = joined("a")
    table.hear_ping(peer(epoch=9, address="old:1"))
    assert table.kinds() == []
    member = table.membership.member("a")
    assert member is not None
    assert (member.epoch, member.address) == (10, "a:1")
    assert table.membership.counters.stale == 1
    assert table.membership.conflicts() == []


def test_repeated_pings_from_older_epoch_are_reported_as_a_name_conflict() -> None:
    table = joined("a")
    table.run(NAME_CONFLICT_S)
    for _ in range(3):
        table.hear_ping(peer(epoch=9, address="old:1"))
    assert table.membership.conflicts() == [Conflict("a", "a:1", "old:1")]
    assert table.kinds() == ["Conflict"]
    assert table.membership.counters.conflicts == 1


def test_same_epoch_at_two_addresses_is_a_name_conflict() -> None:
    table = joined("a")
    table.hear_ping(peer(address="copy:1"))
    assert table.membership.conflicts() == [Conflict("a", "a:1", "copy:1")]


def test_process_using_our_name_is_reported_as_conflict_and_not_added() -> None:
    table = StaticDriver("twin:1")
    table.hear_ping(Identity("me", "agent", 49, "me:1"))  # a delayed ping from this node's previous run
    assert table.membership.conflicts() == []
    table.answering["twin:1"] = Identity("me", "agent", 49, "twin:1")
    table.run(NAME_CONFLICT_S + 1.0)
    assert table.membership.conflicts() == [Conflict("me", "me:1", "twin:1")]
    table.hear_ping(Identity("me", "agent", 60, "third:1"))
    assert Conflict("me", "me:1", "third:1") in table.membership.conflicts()
    assert table.membership.members() == []


def test_name_conflict_table_is_bounded() -> None:
    table = joined("a")
    for number in range(100):
        table.hear_ping(peer(address=f"copy:{number}"))
    assert len(table.membership.conflicts()) == 64
    assert table.membership.counters.conflicts == 100


def test_new_name_at_a_members_address_replaces_that_member() -> None:
    table = joined("a")
    table.answering["a:1"] = peer("b", address="a:1")
    table.run(10.0)
    assert table.state("a") is MemberState.FAILED
    assert table.state("b") is MemberState.ALIVE


def test_member_behind_nat_is_contacted_at_the_address_that_responds() -> None:
    table = StaticDriver("nat:1")
    table.hear_ping(peer(address="inside:1"))
    table.answering["nat:1"] = peer(address="inside:1")
    table.run(8.0)
    member = table.membership.member("a")
    assert member is not None
    assert (member.state, member.address) == (MemberState.ALIVE, "nat:1")


def test_leave_takes_effect_immediately_and_rejoining_needs_a_new_epoch() -> None:
    table = joined("a")
    table.feed(RequestReceived(2, Leave("a", 9)))
    assert table.state() is MemberState.ALIVE
    table.feed(RequestReceived(2, Leave("a", 10)))
    table.feed(RequestReceived(2, Leave("a", 10)))
    table.feed(RequestReceived(2, Leave("nobody", 10)))
    assert table.state() is MemberState.LEFT
    assert isinstance(table.replies[-1], LeaveAck)
    table.hear_ping(peer())  # a ping that was in flight during the leave
    table.feed(MemberSeen("a", 10))
    table.run(10.0)
    assert table.state() is MemberState.LEFT
    assert table.kinds() == ["MemberLeft"]
    table.hear_ping(peer(epoch=11))
    assert table.kinds() == ["MemberJoined"]


def test_stopping_sends_leave_to_live_members_and_ends_pings() -> None:
    table = joined("a", "b")
    table.feed(RequestReceived(2, Leave("b", 10)))
    table.calls.clear()
    table.feed(Stopping())
    assert [(call.address, call.message) for call in table.calls] == [("a:1", Leave("me", 50))]
    table.feed(CallAnswered(table.calls.pop().tag, LeaveAck()))
    table.now += 10.0
    table.feed(TimerFired())
    assert table.calls == []
    assert table.membership.counters.malformed == 0


def test_non_pong_response_counts_as_a_lost_ping() -> None:
    table = joined("a")
    table.answering.clear()
    while not table.calls:
        table.run(0.05)
    counters = table.membership.counters
    before = counters.pings_lost
    table.feed(CallAnswered(table.calls.pop().tag, Stale(head(peer()))))
    assert (counters.malformed, counters.pings_lost) == (1, before + 1)


def test_pings_in_flight_are_bounded_and_every_address_is_pinged() -> None:
    table = StaticDriver(*(f"p{number}:1" for number in range(3 * PINGS_AT_ONCE_MAX)))
    assert len(table.calls) == PINGS_AT_ONCE_MAX
    table.run(3.0)
    assert len(table.calls) <= PINGS_AT_ONCE_MAX
    assert len(set(table.pinged)) == 3 * PINGS_AT_ONCE_MAX


@pytest.mark.slow  # fills the table to its limit of 4,096 members
def test_full_member_table_admits_a_node_only_by_evicting_one_that_left() -> None:
    table = StaticDriver()
    for number in range(PEERS_MAX):
        table.hear_ping(peer(f"p{number}"))
    table.hear_ping(peer("more"))
    assert table.state("more") is None
    assert table.membership.counters.refused == 1
    table.feed(RequestReceived(1, Leave("p7", 10)))
    table.hear_ping(peer("more"))
    assert table.state("more") is MemberState.ALIVE
    assert table.state("p7") is None
    assert len(table.membership.members()) == PEERS_MAX


def test_membership_events_carry_the_member() -> None:
    table = joined("a")
    table.answering.clear()
    table.run(10.0)
    changed, failed = table.events
    assert isinstance(changed, MemberChanged)
    assert isinstance(failed, MemberFailed)
    assert (changed.member.state, failed.member.state) == (MemberState.SUSPECT, MemberState.FAILED)
    table.hear_ping(peer(epoch=11))
    table.feed(RequestReceived(2, Leave("a", 11)))
    left = table.events[-1]
    assert isinstance(left, MemberLeft)
    assert left.member.state is MemberState.LEFT


@pytest.mark.parametrize("end", ["leaves", "fails"])
def test_older_of_two_same_named_nodes_rejoins_after_newer_leaves_or_fails(end: str) -> None:
    # No seeds, so the older process's address is not pinged once the newer process has taken over the name.
    table = StaticDriver()
    older, newer = peer(epoch=10), peer(epoch=20, address="a:2")
    table.answering = {"a:1": older}
    table.feed(RequestReceived(0, MeshPing(older, head(older))))
    table.run(2)
    table.answering["a:2"] = newer
    table.feed(RequestReceived(1, MeshPing(newer, head(newer))))
    assert table.membership.member("a").epoch == 20  # type: ignore[union-attr]
    del table.answering["a:2"]
    if end == "leaves":
        table.feed(RequestReceived(2, Leave("a", 20)))
    table.run(12)
    assert table.state() in (MemberState.LEFT, MemberState.FAILED)
    table.feed(RequestReceived(3, MeshPing(older, head(older))))  # the older process keeps pinging
    table.run(2)
    member = table.membership.member("a")
    assert member is not None
    assert (member.state, member.epoch, member.address) == (MemberState.ALIVE, 10, "a:1")


def test_late_ping_from_an_older_epoch_does_not_revive_a_member() -> None:
    table = StaticDriver("a:1")
    table.answering = {"a:1": peer(epoch=20, address="a:1")}
    table.run(2)
    table.answering.clear()
    table.run(12)
    assert table.state() is MemberState.FAILED
    table.feed(RequestReceived(1, MeshPing(peer(epoch=10, address="a:9"), b"")))
    table.run(5)
    assert table.state() is MemberState.FAILED
