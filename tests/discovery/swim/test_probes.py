"""SWIM's failure detector: choosing probe targets, handling timeouts, and acking and relaying other nodes' probes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvmesh.discovery.events import Notify
from kvmesh.discovery.gossip.swim.context import NodeChange
from kvmesh.discovery.gossip.swim.events import SendPacket, SendStreamPing, StreamFailed, StreamPingAnswered
from kvmesh.discovery.gossip.swim.probes import NAMESAKE_S, RELAYS_MAX, UdpBlocked
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, LAN
from kvmesh.discovery.gossip.wire.messages import Ack, Alive, Endpoint, IndirectPing, Nack, Ping, Suspect
from kvmesh.discovery.reports import log_event
from tests.discovery.swim.support import (
    ME,
    STRANGER,
    StartPushPull,
    SwimDriver,
    accusation,
    alive,
    at,
    of,
    only,
    pushed,
    sent,
)

# --- outgoing probes -------------------------------------------------------------------------------------------------


def test_probe_pings_one_node():
    driver = SwimDriver(others=3)
    ping = driver.next_ping()
    target, first = only(sent([action for _, action in driver.done], Ping)[-1:])
    assert first is ping
    assert target == at(int(ping.node[1:]))
    assert (ping.source_ip, ping.source_port, ping.source_node) == (*ME, "n1")


def test_each_node_is_probed_once_per_round_at_probe_interval():
    driver = SwimDriver(others=5)
    driver.answer(only(of(driver.run(1.0), SendPacket)))
    pings = []
    for _ in range(10):
        packet = only(of(driver.run(1.0), SendPacket))  # a healthy cluster needs one packet per interval
        pings.append(only(sent([packet], Ping))[1].node)
        driver.answer(packet)
    assert driver.swim.counters.probes_indirect == 0
    assert sorted(set(pings)) == ["n2", "n3", "n4", "n5", "n6"]
    assert max(pings.count(name) for name in pings) <= 3


def test_ack_ends_probe_and_records_rtt():
    driver = SwimDriver(others=3)
    ping = driver.next_ping()
    node, asked_at = driver.node(ping.node), driver.done[-1][0]
    driver.now = asked_at + 0.125
    driver.hear(Ack(ping.seq))
    assert node.rtt_s == pytest.approx(0.125)
    assert node.seen_at == driver.now
    driver.run(0.8)
    assert driver.swim.counters.probes_indirect == 0


def test_unanswered_probe_tries_indirect_and_tcp_then_marks_suspect_then_dead():
    driver = SwimDriver(others=5)
    ping = driver.next_ping("n3")
    began_at = driver.now
    driver.run(0.49)
    assert driver.swim.counters.probes_indirect == 0
    actions = driver.run(0.02)  # the probe's timeout
    asked = sent(actions, IndirectPing)
    assert len(asked) == 3
    for target, question in asked:
        assert target in (at(2), at(4), at(5), at(6))
        assert question == IndirectPing(ping.seq, *at(3), "n3", True, *ME, "n1")
    assert len({target for target, _ in asked}) == 3
    stream = only(of(actions, SendStreamPing))
    assert (stream.target, stream.ping, stream.number) == (at(3), ping, ping.seq)
    assert stream.timeout_s == pytest.approx(0.5)
    driver.feed(StreamFailed(stream.number, "refused"))
    assert driver.view("n3") == (1, "ALIVE")
    driver.run(0.5)  # the interval is over
    assert driver.view("n3") == (1, "SUSPECT")
    suspicion = driver.node("n3").suspicion
    assert suspicion is not None
    # With 6 nodes the minimum timeout is 4 probe intervals. Without confirmations it is six times that.
    assert suspicion.deadline - driver.now == pytest.approx(24.0, abs=0.1)
    assert driver.app.changes[-1] == ("n3", NodeChange.SUSPECTED)
    driver.run(suspicion.deadline - driver.now - 0.01)
    assert driver.view("n3") == (1, "SUSPECT")
    driver.run(0.02)
    assert driver.view("n3") == (1, "DEAD")
    assert ("n3", NodeChange.FAILED) in driver.app.changes
    assert driver.swim.counters.deaths >= 1
    assert driver.now - began_at < 26.0


def test_failed_probe_gossips_suspicion():
    driver = SwimDriver(others=2)
    driver.next_ping("n3")
    driver.run(1.0)
    told = sent(driver.run(0.5), Suspect)
    assert (at(2), Suspect(1, "n3", "n1")) in told
    assert (at(3), Suspect(1, "n3", "n1")) in told, "the suspect hears it, too"


@pytest.mark.parametrize("late_s", [0.6, 0.9])
def test_late_ack_completes_probe_without_rtt_sample(late_s: float):
    """A late ack may be direct or relayed: both have the same sequence number, so the RTT is unknown."""
    driver = SwimDriver(others=4)
    ping = driver.next_ping()
    driver.run(late_s)
    assert driver.swim.counters.probes_indirect == 1
    driver.hear(Ack(ping.seq))
    driver.run(0.35)
    assert driver.view(ping.node) == (1, "ALIVE")
    assert driver.swim.counters.probes_failed == 0
    assert driver.node(ping.node).rtt_s is None, "nobody knows which of the questions it answers"


def test_ack_with_wrong_sequence_number_is_ignored():
    driver = SwimDriver(others=2)
    ping = driver.next_ping()
    driver.hear(Ack(ping.seq + 1), Ack(ping.seq - 1))
    driver.run(1.0)
    assert driver.view(ping.node) == (1, "SUSPECT")


def test_tcp_fallback_ack_prevents_suspicion():
    driver = SwimDriver(others=4)
    ping = driver.next_ping()
    stream = only(of(driver.run(0.55), SendStreamPing))
    driver.feed(StreamPingAnswered(stream.number))
    assert driver.swim.counters.probes_saved_by_stream == 0
    driver.run(0.45)
    assert driver.swim.counters.probes_saved_by_stream == 1
    assert driver.view(ping.node) == (1, "ALIVE")


def test_tcp_fallback_ack_of_other_probe_is_ignored():
    driver = SwimDriver(others=4)
    ping = driver.next_ping()
    only(of(driver.run(0.55), SendStreamPing))
    driver.feed(StreamPingAnswered(ping.seq + 1))
    driver.run(0.45)
    assert driver.view(ping.node) == (1, "SUSPECT")


def test_indirect_probes_are_relayed_only_through_other_alive_nodes():
    driver = SwimDriver(others=5)
    driver.hear(accusation("n5"), accusation("n6"))
    driver.next_ping("n3")
    assert {target for target, _ in sent(driver.run(0.55), IndirectPing)} == {at(2), at(4)}


def test_probes_do_not_overlap():
    driver = SwimDriver(others=5)
    pings = sent(driver.run(30.0), Ping)
    numbers = [ping.seq for _, ping in pings]
    assert len(set(numbers)) == len(numbers)
    assert driver.swim.counters.probes == driver.swim.counters.probes_failed + 1


# --- repeated pings (a kvmesh extension) -----------------------------------------------------------------------------


def test_kvmesh_profile_repeats_ping_until_ack():
    driver = SwimDriver(replace(KVMESH_LAN, suspect_ping_interval_s=0.0), others=3)
    ping = driver.next_ping()
    driver.run(0.2)
    repeated = [message for _, message in sent([action for _, action in driver.done], Ping) if message.seq == ping.seq]
    assert 3 <= len(repeated) <= 4
    assert set(repeated) == {ping}
    driver.hear(Ack(ping.seq))
    assert driver.node(ping.node).rtt_s is None
    assert not [message for _, message in sent(driver.run(0.2), Ping) if message.seq == ping.seq]


def test_kvmesh_profile_stops_pinging_when_probe_ends():
    driver = SwimDriver(replace(KVMESH_LAN, suspect_ping_interval_s=0.0), others=3)
    ping = driver.next_ping()
    driver.run(0.5)
    assert driver.view(ping.node) == (1, "SUSPECT")
    assert not [message for _, message in sent(driver.run(3.0), Ping) if message.seq == ping.seq]


# --- local health score ----------------------------------------------------------------------------------------------


def failed_probe(driver: SwimDriver, nacks: int) -> int:
    """Run a probe that gets `nacks` nacks and no ack. Return the change of the health score."""
    before, failed = driver.swim.health, driver.swim.counters.probes_failed
    ping = driver.next_ping()
    driver.run(0.55)
    driver.hear(*(Nack(ping.seq) for _ in range(nacks)), Nack(ping.seq + 5))
    driver.run_until(lambda: driver.swim.counters.probes_failed > failed)
    assert driver.node(ping.node).state.name == "SUSPECT"
    return driver.swim.health - before


@pytest.mark.parametrize(("nacks", "delta"), [(0, 3), (1, 2), (2, 1), (3, 0), (9, 0)])
def test_each_missing_nack_worsens_local_health_score(nacks: int, delta: int):
    assert failed_probe(SwimDriver(others=6), nacks) == delta


def test_failed_probe_without_nack_support_costs_one_health_point():
    driver = SwimDriver()
    driver.hear(*(alive(f"n{number}", versions=b"") for number in range(2, 8)))
    ping = driver.next_ping()
    asked = sent(driver.run(0.55), IndirectPing)
    assert [question.nack for _, question in asked] == [False, False, False]
    driver.run_until(lambda: driver.swim.counters.probes_failed == 1)
    assert driver.node(ping.node).state.name == "SUSPECT"
    assert driver.swim.health == 1
    alone = SwimDriver(others=1)
    assert failed_probe(alone, 0) == 1


def test_successful_probe_improves_health():
    driver = SwimDriver(others=6)
    assert failed_probe(driver, 1) == 2
    for health in (1, 0, 0):
        driver.hear(Ack(driver.next_ping().seq))
        assert driver.swim.health == health


def test_probe_acked_only_over_tcp_fallback_improves_local_health_score():
    driver = SwimDriver(others=6)
    assert failed_probe(driver, 2) == 1
    driver.next_ping()
    driver.feed(StreamPingAnswered(only(of(driver.run(0.55), SendStreamPing)).number))
    driver.run_until(lambda: driver.swim.counters.probes_saved_by_stream == 1, within_s=1.5)
    assert driver.swim.health == 0


def test_bad_health_scales_probe_interval_but_not_probe_timeout():
    driver = SwimDriver(others=6)
    assert failed_probe(driver, 0) == 3
    ping = driver.next_ping()
    stream = only(of(driver.run(0.55), SendStreamPing))
    assert stream.timeout_s == pytest.approx(3.5)
    driver.run(3.4)
    assert driver.view(ping.node) == (1, "ALIVE")
    driver.run(0.1)
    assert driver.view(ping.node) == (1, "SUSPECT")


def test_refuting_a_suspicion_worsens_local_health_score():
    driver = SwimDriver(others=3)
    driver.hear(accusation("n1"))
    assert driver.swim.health == 1


# --- suspects --------------------------------------------------------------------------------------------------------


def test_probe_of_suspect_carries_suspect_message():
    driver = SwimDriver(others=2)
    driver.hear(accusation("n3", 4))
    driver.drain_gossip()
    ping = driver.next_ping("n3")
    packet = only(
        [candidate for candidate in of([action for _, action in driver.done], SendPacket) if ping in candidate.messages]
    )
    assert packet.messages[:2] == (ping, Suspect(4, "n3", "n1"))


def test_kvmesh_profile_repings_suspect_after_half_the_minimum_suspicion_timeout():
    driver = SwimDriver(KVMESH_LAN, others=10)
    driver.hear(accusation("n3"))
    suspicion = driver.node("n3").suspicion
    assert suspicion is not None
    driver.drain_gossip()
    insisted = []
    while driver.now < 106 and driver.node("n3").suspicion is suspicion:
        packets = [packet for packet in of(driver.run(0.05), SendPacket) if packet.target == at(3)]
        asked = driver.swim._prober._suspect_pings  # excludes gossip rounds and regular probes
        for packet in packets:
            if isinstance(ping := packet.messages[0], Ping) and ping.seq in asked:
                assert Suspect(1, "n3", "n1") in packet.messages
                insisted.append(driver.now)
    assert insisted[0] >= suspicion.half_time
    assert len(insisted) >= 4


def test_kvmesh_profile_sends_extra_indirect_pings_that_request_no_nack():
    driver = SwimDriver(KVMESH_LAN, others=10)
    ping = driver.next_ping()
    driver.done.clear()
    driver.run(KVMESH_LAN.probe_interval_s)
    asked = [
        (when, message.nack)
        for when, action in driver.done
        if isinstance(action, SendPacket)
        for message in action.messages
        if isinstance(message, IndirectPing) and message.seq == ping.seq
    ]
    first = min(when for when, _ in asked)
    assert [nack for when, nack in asked if when == first] == [True] * 3
    later = [nack for when, nack in asked if when > first]
    assert len(later) >= 6
    assert not any(later)


def test_one_name_active_at_two_addresses_is_a_conflict():
    driver = SwimDriver(others=2)
    elsewhere = Ping(9, "n1", *at(50), "n3")
    driver.hear(elsewhere, source=at(50))
    driver.hear(elsewhere, source=at(50))
    assert driver.app.conflicts == [], "a new start of n3, maybe, of which nothing was heard yet"
    driver.run(5.0, silent=())  # n3 acks probes at its known address
    driver.hear(elsewhere, source=at(50))
    assert driver.app.conflicts == [("n3", at(3), at(50))]
    forged = Ping(9, "n1", *at(60), "n2")
    for _ in range(3):
        driver.hear(forged, source=at(61))
        driver.run(5.0, silent=())
    assert len(driver.app.conflicts) == 1


def test_relayed_ack_from_node_at_new_address_is_not_a_name_conflict():
    driver = SwimDriver(others=3)
    restarted = Ping(9, "n1", *at(50), "n3")
    driver.hear(restarted, source=at(50))
    began_at = driver.now
    while driver.now <= began_at + NAMESAKE_S:
        ping = driver.next_ping("n3")
        assert sent(driver.run(0.6), IndirectPing)
        driver.hear(Ack(ping.seq), source=at(2))
    driver.hear(restarted, source=at(50))
    assert (driver.view("n3"), driver.app.conflicts) == ((1, "ALIVE"), [])


def test_delayed_pings_from_before_a_peer_restart_are_not_a_name_conflict():
    """n3 has restarted at another address, and packets of its previous process are still in flight."""
    driver = SwimDriver(others=2)
    late = Ping(9, "n1", *at(50), "n3")
    driver.hear(late, source=at(50))
    driver.run(NAMESAKE_S / 2, silent=())  # n3 acks at its new address
    driver.hear(late, source=at(50))
    assert driver.app.conflicts == []
    driver.run(NAMESAKE_S, silent=())
    driver.hear(late, source=at(50))
    assert driver.app.conflicts == [("n3", at(3), at(50))], "nothing is that late"


def insisting(driver: SwimDriver) -> Ping:
    """Run until a suspect gets an extra ping, outside the regular probes, and return that ping."""
    for _ in range(200):
        for action in driver.run(0.05):
            if isinstance(action, SendPacket) and any(type(message) is Suspect for message in action.messages):
                ping = action.messages[0]
                if isinstance(ping, Ping) and ping.seq in driver.swim._prober._suspect_pings:
                    return ping
            driver.answer(action)
    raise AssertionError("nobody asked")


def test_suspect_ack_without_refutation_triggers_push_pull():
    """The push/pull informs the suspect of the suspicion, and returns its refutation."""
    driver = SwimDriver(KVMESH_LAN, others=10)
    driver.hear(accusation("n3"))
    suspicion = driver.node("n3").suspicion
    assert suspicion is not None
    ping = insisting(driver)
    exchange = only(of(driver.hear(Ack(ping.seq)), StartPushPull))
    assert exchange.target == at(3)
    assert suspicion.half_time > driver.now, "it begins again"
    assert driver.view("n3") == (1, "SUSPECT")
    driver.exchanged(exchange, pushed("n3", 2))
    assert driver.view("n3") == (2, "ALIVE")


def test_suspect_refuting_in_ack_triggers_no_push_pull():
    driver = SwimDriver(KVMESH_LAN, others=10)
    driver.hear(accusation("n3"))
    ping = insisting(driver)
    assert not of(driver.hear(alive("n3", 2), Ack(ping.seq)), StartPushPull)
    assert driver.view("n3") == (2, "ALIVE")


def test_memberlist_profile_does_not_reping_suspects():
    driver = SwimDriver(LAN, others=10)
    driver.hear(accusation("n3"))
    driver.run(10.0)
    assert not driver.swim._prober._suspect_pings


# --- incoming probes -------------------------------------------------------------------------------------------------


def test_ping_is_acked():
    driver = SwimDriver(others=3)
    assert sent(driver.hear(Ping(77, "n1", *at(2), "n2")), Ack) == [(at(2), Ack(77))]
    assert driver.node("n2").seen_at == driver.now


def test_ping_without_node_name_is_acked():
    driver = SwimDriver(others=3)
    assert sent(driver.hear(Ping(77, "")), Ack) == [(STRANGER, Ack(77))]


def test_ping_for_other_node_name_is_not_acked():
    """The peers of a node that had this address before must not conclude that it is still alive."""
    driver = SwimDriver(others=3)
    assert driver.hear(Ping(77, "n9", *at(2), "n2")) == []
    assert driver.swim.counters.pings_misdirected == 1


@pytest.mark.parametrize(
    ("source", "answered_to"),
    [
        ((*at(2), "n2"), at(2)),
        ((*at(9), "n2"), STRANGER),  # not n2's known address
        ((*at(2), "n9"), STRANGER),  # an unknown node
        ((b"", 0, "n2"), STRANGER),
        ((b"", 0, ""), STRANGER),
    ],
)
def test_ack_goes_to_pings_stated_source_only_if_that_is_a_known_member(
    source: tuple[bytes, int, str], answered_to: Endpoint
):
    driver = SwimDriver(others=3)
    ip, port, name = source
    assert sent(driver.hear(Ping(77, "n1", ip, port, name)), Ack) == [(answered_to, Ack(77))]
    relayed = sent(driver.hear(IndirectPing(78, *at(3), "n3", True, ip, port, name)), Ping)
    assert [target for target, _ in relayed] == [at(3)]
    assert sent(driver.hear(Ack(relayed[0][1].seq)), Ack) == [(answered_to, Ack(78))]


def test_ack_to_accuser_carries_refutation():
    driver = SwimDriver(others=3)
    actions = driver.hear(Ping(77, "n1", *at(2), "n2"), Suspect(1, "n1", "n2"))
    packet = only([candidate for candidate in of(actions, SendPacket) if Ack(77) in candidate.messages])
    assert packet.target == at(2)
    assert packet.messages[:2] == (Ack(77), alive("n1", 2))
    assert driver.swim.counters.refutations == 1


def test_stale_suspect_message_is_refuted_without_raising_incarnation():
    """The accuser has missed the refutation, so it is sent again with the same incarnation."""
    driver = SwimDriver(others=3)
    driver.hear(Suspect(1, "n1", "n2"))
    driver.drain_gossip()
    actions = driver.hear(Ping(77, "n1", *at(2), "n2"), Suspect(1, "n1", "n2"))
    assert (at(2), alive("n1", 2)) in sent(actions, Alive)
    assert driver.swim.counters.refutations == 1


def test_ack_piggybacks_broadcasts():
    driver = SwimDriver(others=3)
    driver.hear(alive("n9"))
    packet = only(of(driver.hear(Ping(77, "n1", *at(2), "n2")), SendPacket))
    assert packet.messages == (Ack(77), alive("n9"))


def test_indirect_ping_is_relayed_and_ack_forwarded():
    driver = SwimDriver(others=3)
    target, ping = only(sent(driver.hear(IndirectPing(78, *at(3), "n3", True, *at(2), "n2")), Ping))
    assert target == at(3)
    assert ping == Ping(ping.seq, "n3", *ME, "n1")
    assert ping.seq != 78
    assert sent(driver.hear(Ack(ping.seq)), Ack) == [(at(2), Ack(78))]
    assert sent(driver.hear(Ack(ping.seq)), Ack) == [], "once"
    assert sent(driver.run(1.0), Nack) == []
    assert driver.swim.counters.relayed == 1


@pytest.mark.parametrize("wanted", [True, False])
def test_relay_sends_nack_on_timeout_only_if_requested(wanted: bool):
    driver = SwimDriver(others=3)
    _target, ping = only(sent(driver.hear(IndirectPing(78, *at(3), "n3", wanted, *at(2), "n2")), Ping))
    assert sent(driver.run(0.49), Nack) == []
    assert sent(driver.run(0.02), Nack) == ([(at(2), Nack(78))] if wanted else [])
    assert sent(driver.hear(Ack(ping.seq)), Ack) == [], "too late"


def test_indirect_ping_is_relayed_only_to_known_address():
    driver = SwimDriver(others=3)
    assert driver.hear(IndirectPing(78, *at(9), "n9", True, *at(2), "n2")) == []
    assert driver.swim.counters.refused == 1
    target, _ = only(sent(driver.hear(IndirectPing(78, *STRANGER, "n3", True, *at(2), "n2")), Ping))
    assert target == at(3)


def test_node_never_sends_packets_to_itself():
    driver = SwimDriver(others=3)
    assert driver.hear(IndirectPing(78, *ME, "n1", True, *at(2), "n2")) == []
    assert driver.swim.counters.refused == 1
    assert [packet.target for packet in of(driver.hear(Ping(1, "n1", *ME, "n1")), SendPacket)] == [STRANGER]


def test_concurrent_indirect_pings_are_bounded():
    driver = SwimDriver(others=3)
    for number in range(RELAYS_MAX + 10):
        driver.hear(IndirectPing(number, *at(3), "n3", True, *at(2), "n2"))
    assert len(driver.swim._prober._relays) == RELAYS_MAX
    assert driver.swim.counters.refused == 10
    driver.run(0.6)
    assert not driver.swim._prober._relays


def test_blocked_udp_is_reported_once(caplog):
    driver = SwimDriver(others=1)
    for _ in range(12):
        driver.next_ping()
        driver.feed(StreamPingAnswered(only(of(driver.run(0.55), SendStreamPing)).number))
    for notice in of([action for _, action in driver.done], Notify):
        if isinstance(notice.event, UdpBlocked):
            log_event(notice.event)
    assert caplog.text.count("n2 answers gossip probes over TCP but not UDP") == 1
