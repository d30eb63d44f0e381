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
    SwimDriver,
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
    driver = SwimDriver(seed=3)
    assert (driver.swim.own.name, len(driver.swim.table), driver.view("n1")) == ("n1", 1, (1, "ALIVE"))
    driver.hear(alive("n2"))
    told = sent(driver.run(1.0), Alive)
    assert (at(2), alive("n1")) in told
    assert driver.app.changes == [("n2", NodeChange.JOINED)], "it is no member of its own"


def test_nodes_started_together_stagger_their_probes():
    times = set()
    for seed in range(10):
        driver = SwimDriver(seed=seed)
        driver.hear(alive("n2"))
        driver.next_ping()
        assert 100.0 <= driver.now <= 102.0
        times.add(round(driver.now, 2))
    assert len(times) >= 8


def test_sequence_numbers_start_at_random_and_wrap_at_32_bits():
    """Acks for the previous process at this address may still arrive, and must not match a new ping."""
    first = {SwimDriver(seed=seed).swim.number() for seed in range(50)}
    assert len(first) == 50
    driver = SwimDriver()
    numbers = [driver.swim.number() for _ in range(5)]
    assert numbers == list(range(numbers[0], numbers[0] + 5))
    driver.swim._context._next_number = (1 << 32) - 1
    assert driver.swim.number() == 0


# --- messages --------------------------------------------------------------------------------------------------------


def test_user_messages_from_packets_and_streams_reach_application():
    driver = SwimDriver(others=1)
    driver.hear(UserMessage(b"in a packet"), UserMessage(b""))
    driver.feed(UserMessageReceived(STRANGER, b"over a stream"))
    assert driver.app.users == [b"in a packet", b"", b"over a stream"]


def test_application_broadcasts_are_gossiped():
    driver = SwimDriver(others=2)
    driver.swim.queue_user_message("head", b"old", driver.now)
    driver.swim.queue_user_message("head", b"new", driver.now)
    assert driver.swim.rumours == 1
    told = sent(driver.run(2.0), UserMessage)
    assert {word for _, word in told} == {UserMessage(b"new")}
    assert {target for target, _ in told} == {at(2), at(3)}


def test_stream_only_messages_in_packet_are_counted_as_unexpected():
    driver = SwimDriver(others=1)
    assert driver.hear(PushPull(False, ()), ErrorReply("what?")) == []
    assert driver.swim.counters.unexpected == 2


def test_packet_messages_are_handled_in_order():
    driver = SwimDriver(others=1)
    driver.hear(alive("n9"), accusation("n9"), alive("n9", 2), death("n9", 2))
    assert driver.app.changes[-4:] == [
        ("n9", NodeChange.JOINED), ("n9", NodeChange.SUSPECTED), ("n9", NodeChange.TRUSTED), ("n9", NodeChange.FAILED),
    ]  # fmt: skip


def test_unsolicited_replies_are_ignored():
    driver = SwimDriver(others=1)
    assert driver.hear(Ack(1), Nack(1), Ack(1, b"payload")) == []
    assert driver.feed(StreamPingAnswered(1)) == []
    assert driver.feed(StreamFailed(1, "why")) == []


def test_application_timer_fires_when_due():
    driver, called = SwimDriver(), list[float]()
    driver.swim.call_at(driver.now + 2.5, called.append)
    driver.run(2.4)
    assert called == []
    driver.run(0.2)
    assert called == [102.5]


# --- timers ----------------------------------------------------------------------------------------------------------


def test_any_event_runs_overdue_timers():
    driver = SwimDriver(others=1)
    driver.now = driver.wake_at + 0.5
    actions = driver.hear(Ack(1))
    assert actions, "the timer ran"
    assert driver.wake_at > driver.now - 0.5


def test_state_machine_without_timers_schedules_no_wakeup():
    driver = SwimDriver()
    driver.swim._context.timers._heap.clear()
    assert only(of(driver.swim.handle(TimerFired(), driver.now), SetTimer)).at == float("inf")


# --- leaving ---------------------------------------------------------------------------------------------------------


def test_each_leave_round_sends_user_messages_then_the_leave_announcement():
    driver = SwimDriver(others=3)
    driver.hear(alive("n1", 4), death("n4"))
    driver.run(2.0, silent=())
    driver.swim.leave_with(b"first", b"second")
    driver.done.clear()
    began_at = driver.now
    driver.stop()
    driver.run(1.0, silent=())
    goodbye = (UserMessage(b"first"), UserMessage(b"second"), departure("n1", 5))
    said = [
        (when, action)
        for when, action in driver.done
        if isinstance(action, SendPacket) and goodbye[0] in action.messages
    ]
    assert [packet.messages for _, packet in said] == [goodbye] * 2 * LEAVE_ROUNDS
    assert {packet.target for _, packet in said} == {at(2), at(3)}, "not to the dead"
    assert all(packet.crc for _, packet in said)
    assert sorted({round(when - began_at, 6) for when, _ in said}) == [
        pytest.approx(LEAVE_ROUND_S * number) for number in range(LEAVE_ROUNDS)
    ]
    departed_at = only([when for when, action in driver.done if action == LeaveFinished()])
    assert departed_at == pytest.approx(began_at + LEAVE_ROUND_S * LEAVE_ROUNDS)


def test_leave_without_live_peers_finishes_at_once():
    assert LeaveFinished() in SwimDriver().stop()
    driver = SwimDriver(others=2)
    driver.hear(death("n2", 1, "n3"), departure("n3"))
    assert LeaveFinished() in driver.stop()


def test_leave_notifies_bounded_number_of_peers():
    driver = SwimDriver(others=LEAVE_PACKETS_MAX + 20)
    packets = [action for action in of(driver.stop(), SendPacket) if departure("n1") in action.messages]
    assert len({packet.target for packet in packets}) == len(packets) == LEAVE_PACKETS_MAX


def test_repeated_stop_calls_emit_leave_finished_only_once():
    driver = SwimDriver(others=2)
    driver.stop()
    driver.stop()
    driver.run(1.0, silent=())
    driver.stop()
    assert [action for _, action in driver.done].count(LeaveFinished()) == 1


def test_leaving_node_neither_refutes_nor_probes():
    driver = SwimDriver(others=3)
    driver.stop()
    driver.hear(accusation("n1"), death("n1"), alive("n1", 9, meta=b"0"), alive("n1", 9, place=at(50), meta=b"2"))
    assert (driver.view("n1"), driver.swim.counters.refutations) == ((1, "LEFT"), 0)
    assert driver.app.conflicts == []
    actions = driver.run(5.0)
    assert not sent(actions, Ping)
    assert not sent(actions, Alive)
    assert of(driver.pull(pushed("n2")), AnswerPushPull)[0].state.nodes.count(pushed("n1", 1, 3)) == 1


def test_leaving_node_acks_accuser_without_refuting():
    driver = SwimDriver(others=3)
    driver.stop()
    driver.run(2.0)
    actions = driver.hear(Ping(7, "n1", *at(2), "n2"), Suspect(1, "n1", "n2"))
    assert sent(actions, Ack) == [(at(2), Ack(7))]
    assert sent(actions, Alive) == []


# --- pauses ----------------------------------------------------------------------------------------------------------


def paused(seconds: float, profile: Profile = LAN) -> SwimDriver:
    """Return a driver whose node was paused for `seconds` while it suspected n3 and awaited an ack."""
    driver = SwimDriver(profile, others=9)
    driver.hear(accusation("n3", 1, "n4"))
    driver.drain_gossip()
    driver.next_ping()
    driver.done.clear()
    for action in driver.sleep(seconds):
        driver.answer(action)  # ack any probe that starts after the pause
    return driver


def test_local_process_pause_does_not_make_peers_suspect():
    driver = paused(60.0)
    assert driver.swim.counters.pauses == 1
    assert driver.view("n3") == (1, "SUSPECT")
    suspicion = driver.node("n3").suspicion
    assert suspicion is not None
    assert suspicion.deadline == pytest.approx(driver.now + 24.0)
    driver.run(10.0, silent=())
    assert driver.swim.counters.probes_failed == 0
    assert driver.swim.health == 0
    assert {node.state.name for node in driver.swim.table if node.name != "n3"} == {"ALIVE"}
    assert driver.view("n3") == (1, "SUSPECT")
    driver.run(14.1, silent=())
    assert driver.view("n3") == (1, "DEAD"), "but silent it must not stay"


def test_node_starts_push_pull_after_process_pause():
    exchange = only(of([action for _, action in paused(60.0).done], StartPushPull))
    assert exchange.target in {at(number) for number in range(2, 11) if number != 3}


def test_pause_discards_pending_indirect_pings():
    driver = SwimDriver(others=3)
    ping = only(sent(driver.hear(IndirectPing(78, *at(3), "n3", True, *at(2), "n2")), Ping))[1]
    assert sent(driver.sleep(60.0) + driver.run(2.0, silent=()), Nack) == []
    assert sent(driver.hear(Ack(ping.seq)), Ack) == []


def test_slightly_late_timer_is_not_counted_as_process_pause():
    driver = SwimDriver(others=9)
    driver.run(3.0, silent=())
    driver.sleep(driver.wake_at - driver.now + TIMER_LATE_S)
    assert driver.swim.counters.pauses == 0
    driver.sleep(driver.wake_at - driver.now + TIMER_LATE_S + 0.01)
    assert driver.swim.counters.pauses == 1


def test_pause_is_detected_when_packet_arrives_before_timer():
    driver = SwimDriver(others=9)
    ping = driver.next_ping()
    driver.now += 60.0
    driver.hear(Ack(ping.seq))
    assert driver.swim.counters.pauses == 1
    assert driver.node(ping.node).rtt_s is None, "a minute was not the round trip"


def test_probing_resumes_after_pause():
    driver = paused(60.0)
    probes = driver.swim.counters.probes
    driver.run(10.0, silent=())
    assert 8 <= driver.swim.counters.probes - probes <= 11


def test_pause_during_indirect_probe_does_not_double_probe_rate():
    driver = SwimDriver(others=9)
    driver.next_ping()
    stream = only(of(driver.run(0.6), SendStreamPing))
    for action in driver.sleep(30.0):
        driver.answer(action)
    driver.feed(StreamPingAnswered(stream.number))
    probes = driver.swim.counters.probes
    driver.run(20.0, silent=())
    assert driver.swim.counters.probes - probes <= 21
    assert driver.swim.counters.probes_failed == 0


def test_each_pause_postpones_suspicion_timeout():
    driver = paused(60.0, KVMESH_LAN)
    for _ in range(5):
        driver.run(1.4, silent=())
        driver.sleep(30.0)
        assert driver.view("n3") == (1, "SUSPECT")
    driver.run(100.0, silent=["n3"])
    assert driver.view("n3") == (1, "DEAD")


# --- memory ----------------------------------------------------------------------------------------------------------


def test_repeated_suspicions_do_not_accumulate_timers():
    """The timers of refuted suspicions must not accumulate until their deadlines."""
    driver = SwimDriver(others=9)
    for incarnation in range(2, 2000):
        driver.hear(alive("n3", incarnation), accusation("n3", incarnation, "n4"), accusation("n3", incarnation, "n5"))
        driver.hear(accusation("n1", incarnation), accusation("n3", incarnation, f"n{incarnation}"))
    assert len(driver.swim._context.timers._heap) < 30
    driver.run(3.0, silent=())
    assert driver.view("n3") == (1999, "SUSPECT")
    driver.run(2.0, silent=())
    assert driver.view("n3") == (1999, "DEAD"), "and the last one still counts"
