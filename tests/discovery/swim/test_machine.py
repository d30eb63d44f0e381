"""The SWIM state machine as a whole: startup, graceful leave, process pauses, timers and message dispatch."""

from __future__ import annotations

import pytest

from kvmesh.discovery.events import SetTimer, TimerFired
from kvmesh.discovery.gossip.swim.context import NodeChange
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    LeaveFinished,
    SendPacket,
    SendStreamPing,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.swim.machine import LEAVE_PACKETS_MAX, TIMER_LATE_S
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, LAN, Profile
from kvmesh.discovery.gossip.wire.messages import (
    Ack,
    Alive,
    ErrorReply,
    IndirectPing,
    Nack,
    Ping,
    PushPull,
    Suspect,
    UserMessage,
)
from kvmesh.discovery.limits import LEAVE_ROUND_S, LEAVE_ROUNDS
from tests.discovery.swim.support import (
    STRANGER,
    Lone,
    accusation,
    alive,
    at,
    death,
    departure,
    of,
    only,
    pushed,
    sent,
)


def test_new_node_lists_and_announces_itself():
    lone = Lone(seed=3)
    assert (lone.swim.own.name, len(lone.swim.table), lone.view("n1")) == ("n1", 1, (1, "ALIVE"))
    lone.hear(alive("n2"))
    told = sent(lone.run(1.0), Alive)
    assert (at(2), alive("n1")) in told
    assert lone.app.changes == [("n2", NodeChange.JOINED)], "it is no member of its own"


def test_nodes_started_together_stagger_their_probes():
    times = set()
    for seed in range(10):
        lone = Lone(seed=seed)
        lone.hear(alive("n2"))
        lone.next_ping()
        assert 100.0 <= lone.now <= 102.0
        times.add(round(lone.now, 2))
    assert len(times) >= 8


def test_sequence_numbers_start_at_random_and_wrap_at_32_bits():
    """The process that had this address before may still get answers."""
    first = {Lone(seed=seed).swim.number() for seed in range(50)}
    assert len(first) == 50
    lone = Lone()
    numbers = [lone.swim.number() for _ in range(5)]
    assert numbers == list(range(numbers[0], numbers[0] + 5))
    lone.swim._context._next_number = (1 << 32) - 1
    assert lone.swim.number() == 0


# --- messages --------------------------------------------------------------------------------------------------------


def test_user_messages_from_packets_and_streams_reach_application():
    lone = Lone(others=1)
    lone.hear(UserMessage(b"in a packet"), UserMessage(b""))
    lone.feed(UserMessageReceived(STRANGER, b"over a stream"))
    assert lone.app.users == [b"in a packet", b"", b"over a stream"]


def test_application_broadcasts_are_gossiped():
    lone = Lone(others=2)
    lone.swim.queue_user_message("head", b"old", lone.now)
    lone.swim.queue_user_message("head", b"new", lone.now)
    assert lone.swim.rumours == 1
    told = sent(lone.run(2.0), UserMessage)
    assert {word for _, word in told} == {UserMessage(b"new")}
    assert {target for target, _ in told} == {at(2), at(3)}


def test_stream_only_messages_in_packet_are_counted_as_unexpected():
    lone = Lone(others=1)
    assert lone.hear(PushPull(False, ()), ErrorReply("what?")) == []
    assert lone.swim.counters.unexpected == 2


def test_packet_messages_are_handled_in_order():
    lone = Lone(others=1)
    lone.hear(alive("n9"), accusation("n9"), alive("n9", 2), death("n9", 2))
    assert lone.app.changes[-4:] == [
        ("n9", NodeChange.JOINED), ("n9", NodeChange.SUSPECTED), ("n9", NodeChange.TRUSTED), ("n9", NodeChange.FAILED),
    ]  # fmt: skip


def test_unsolicited_replies_are_ignored():
    lone = Lone(others=1)
    assert lone.hear(Ack(1), Nack(1), Ack(1, b"payload")) == []
    assert lone.feed(StreamPingAnswered(1)) == []
    assert lone.feed(StreamFailed(1, "why")) == []


def test_application_timer_fires_when_due():
    lone, called = Lone(), list[float]()
    lone.swim.call_at(lone.now + 2.5, called.append)
    lone.run(2.4)
    assert called == []
    lone.run(0.2)
    assert called == [102.5]


# --- alarms ----------------------------------------------------------------------------------------------------------


def test_any_event_runs_overdue_timers():
    lone = Lone(others=1)
    lone.now = lone.wake_at + 0.5
    actions = lone.hear(Ack(1))
    assert actions, "the timer ran"
    assert lone.wake_at > lone.now - 0.5


def test_state_machine_without_timers_schedules_no_wakeup():
    lone = Lone()
    lone.swim._context.timers._heap.clear()
    assert only(of(lone.swim.handle(TimerFired(), lone.now), SetTimer)).at == float("inf")


# --- leaving ---------------------------------------------------------------------------------------------------------


def test_each_leave_round_sends_user_messages_then_the_leave_announcement():
    lone = Lone(others=3)
    lone.hear(alive("n1", 4), death("n4"))
    lone.run(2.0, silent=())
    lone.swim.leave_with(b"first", b"second")
    lone.done.clear()
    began_at = lone.now
    lone.stop()
    lone.run(1.0, silent=())
    goodbye = (UserMessage(b"first"), UserMessage(b"second"), departure("n1", 5))
    said = [
        (when, action) for when, action in lone.done if isinstance(action, SendPacket) and goodbye[0] in action.messages
    ]
    assert [packet.messages for _, packet in said] == [goodbye] * 2 * LEAVE_ROUNDS
    assert {packet.target for _, packet in said} == {at(2), at(3)}, "not to the dead"
    assert all(packet.crc for _, packet in said)
    assert sorted({round(when - began_at, 6) for when, _ in said}) == [
        pytest.approx(LEAVE_ROUND_S * number) for number in range(LEAVE_ROUNDS)
    ]
    departed_at = only([when for when, action in lone.done if action == LeaveFinished()])
    assert departed_at == pytest.approx(began_at + LEAVE_ROUND_S * LEAVE_ROUNDS)


def test_leave_without_live_peers_finishes_at_once():
    assert LeaveFinished() in Lone().stop()
    lone = Lone(others=2)
    lone.hear(death("n2", 1, "n3"), departure("n3"))
    assert LeaveFinished() in lone.stop()


def test_leave_notifies_bounded_number_of_peers():
    lone = Lone(others=LEAVE_PACKETS_MAX + 20)
    packets = [one for one in of(lone.stop(), SendPacket) if departure("n1") in one.messages]
    assert len({packet.target for packet in packets}) == len(packets) == LEAVE_PACKETS_MAX


def test_repeated_stop_calls_emit_leave_finished_only_once():
    lone = Lone(others=2)
    lone.stop()
    lone.stop()
    lone.run(1.0, silent=())
    lone.stop()
    assert [action for _, action in lone.done].count(LeaveFinished()) == 1


def test_leaving_node_neither_refutes_nor_probes():
    lone = Lone(others=3)
    lone.stop()
    lone.hear(accusation("n1"), death("n1"), alive("n1", 9, meta=b"0"), alive("n1", 9, place=at(50), meta=b"2"))
    assert (lone.view("n1"), lone.swim.counters.refutations) == ((1, "LEFT"), 0)
    assert lone.app.conflicts == []
    actions = lone.run(5.0)
    assert not sent(actions, Ping)
    assert not sent(actions, Alive)
    assert of(lone.pull(pushed("n2")), AnswerPushPull)[0].state.nodes.count(pushed("n1", 1, 3)) == 1


def test_leaving_node_acks_accuser_without_refuting():
    lone = Lone(others=3)
    lone.stop()
    lone.run(2.0)
    actions = lone.hear(Ping(7, "n1", *at(2), "n2"), Suspect(1, "n1", "n2"))
    assert sent(actions, Ack) == [(at(2), Ack(7))]
    assert sent(actions, Alive) == []


# --- pauses ----------------------------------------------------------------------------------------------------------


def paused(seconds: float, profile: Profile = LAN) -> Lone:
    """A machine that suspects n3, waits for the answer of somebody, and then does not run for a while."""
    lone = Lone(profile, others=9)
    lone.hear(accusation("n3", 1, "n4"))
    lone.quiet()
    lone.next_ping()
    lone.done.clear()
    for action in lone.sleep(seconds):
        lone.answer(action)  # a probe of now
    return lone


def test_local_process_pause_does_not_make_peers_suspect():
    lone = paused(60.0)
    assert lone.swim.counters.pauses == 1
    assert lone.view("n3") == (1, "SUSPECT")
    suspicion = lone.node("n3").suspicion
    assert suspicion is not None
    assert suspicion.deadline == pytest.approx(lone.now + 24.0)
    lone.run(10.0, silent=())
    assert lone.swim.counters.probes_failed == 0
    assert lone.swim.health == 0
    assert {node.state.name for node in lone.swim.table if node.name != "n3"} == {"ALIVE"}
    assert lone.view("n3") == (1, "SUSPECT")
    lone.run(14.1, silent=())
    assert lone.view("n3") == (1, "DEAD"), "but silent it must not stay"


def test_node_starts_push_pull_after_process_pause():
    exchange = only(of([action for _, action in paused(60.0).done], StartPushPull))
    assert exchange.target in {at(number) for number in range(2, 11) if number != 3}


def test_pause_discards_pending_indirect_pings():
    lone = Lone(others=3)
    ping = only(sent(lone.hear(IndirectPing(78, *at(3), "n3", True, *at(2), "n2")), Ping))[1]
    assert sent(lone.sleep(60.0) + lone.run(2.0, silent=()), Nack) == []
    assert sent(lone.hear(Ack(ping.seq)), Ack) == []


def test_slightly_late_timer_is_not_counted_as_process_pause():
    lone = Lone(others=9)
    lone.run(3.0, silent=())
    lone.sleep(lone.wake_at - lone.now + TIMER_LATE_S)
    assert lone.swim.counters.pauses == 0
    lone.sleep(lone.wake_at - lone.now + TIMER_LATE_S + 0.01)
    assert lone.swim.counters.pauses == 1


def test_pause_is_detected_when_packet_arrives_before_timer():
    lone = Lone(others=9)
    ping = lone.next_ping()
    lone.now += 60.0
    lone.hear(Ack(ping.seq))
    assert lone.swim.counters.pauses == 1
    assert lone.node(ping.node).rtt_s is None, "a minute was not the round trip"


def test_probing_resumes_after_pause():
    lone = paused(60.0)
    probes = lone.swim.counters.probes
    lone.run(10.0, silent=())
    assert 8 <= lone.swim.counters.probes - probes <= 11


def test_pause_during_indirect_probe_does_not_double_probe_rate():
    lone = Lone(others=9)
    lone.next_ping()
    stream = only(of(lone.run(0.6), SendStreamPing))
    for action in lone.sleep(30.0):
        lone.answer(action)
    lone.feed(StreamPingAnswered(stream.number))
    probes = lone.swim.counters.probes
    lone.run(20.0, silent=())
    assert lone.swim.counters.probes - probes <= 21
    assert lone.swim.counters.probes_failed == 0


def test_each_pause_postpones_suspicion_timeout():
    lone = paused(60.0, KVMESH_LAN)
    for _ in range(5):
        lone.run(1.4, silent=())
        lone.sleep(30.0)
        assert lone.view("n3") == (1, "SUSPECT")
    lone.run(100.0, silent=["n3"])
    assert lone.view("n3") == (1, "DEAD")


# --- memory ----------------------------------------------------------------------------------------------------------


def test_repeated_suspicions_do_not_accumulate_timers():
    """Each suspicion has a deadline; timers of those that are over must not pile up until then."""
    lone = Lone(others=9)
    for incarnation in range(2, 2000):
        lone.hear(alive("n3", incarnation), accusation("n3", incarnation, "n4"), accusation("n3", incarnation, "n5"))
        lone.hear(accusation("n1", incarnation), accusation("n3", incarnation, f"n{incarnation}"))
    assert len(lone.swim._context.timers._heap) < 30
    lone.run(3.0, silent=())
    assert lone.view("n3") == (1999, "SUSPECT")
    lone.run(2.0, silent=())
    assert lone.view("n3") == (1999, "DEAD"), "and the last one still counts"
