"""Gossip rounds: choice of recipients, timing, retransmit counts and packet size limits."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from kvmesh.discovery.events import Action
from kvmesh.discovery.gossip.swim.context import RUMOURS_MAX
from kvmesh.discovery.gossip.swim.events import SendPacket
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, LAN, Profile
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Ack, Alive, Dead, IndirectPing, Ping, UserMessage
from kvmesh.discovery.gossip.wire.packet_codec import PacketCodec, overhead_bytes
from tests.discovery.swim.support import SwimDriver, accusation, alive, at, death, departure, of, only, sent


def rounds(actions: list[Action]) -> list[SendPacket]:
    """Return the packets of gossip rounds, leaving out pings and acks."""
    return [
        packet for packet in of(actions, SendPacket) if not isinstance(packet.messages[0], Ping | Ack | IndirectPing)
    ]


# --- recipients ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("profile", "hearers"), [(LAN, 3), (replace(LAN, gossip_nodes=4), 4)])
def test_gossip_round_targets_distinct_nodes(profile: Profile, hearers: int):
    driver = SwimDriver(profile, others=8)
    driver.hear(alive("n20"))
    driver.run_until(lambda: bool(rounds([action for _, action in driver.done])))
    packets = rounds([action for _, action in driver.done])
    assert len({packet.target for packet in packets}) == len(packets) == hearers
    assert all(packet.messages == (alive("n20"),) for packet in packets)


def test_gossip_rounds_eventually_reach_every_peer():
    driver = SwimDriver(others=9)
    for incarnation in range(2, 12):
        driver.hear(alive("n2", incarnation))
        driver.run(0.5, silent=())
    told = {packet.target for packet in rounds([action for _, action in driver.done])}
    assert told == {at(number) for number in range(2, 11)}


def test_gossip_rounds_keep_interval_and_stop_when_queue_is_empty():
    driver = SwimDriver(others=9)
    driver.hear(alive("n20"))
    driver.run(5.0, silent=())
    times = sorted({when for when, action in driver.done if rounds([action])})
    assert driver.swim.rumours == 0
    assert all(later - earlier == pytest.approx(0.2) for earlier, later in itertools.pairwise(times))
    told = sum(alive("n20") in action.messages for _, action in driver.done if isinstance(action, SendPacket))
    assert told == 8, "with eleven nodes, 4 * ceil(log10(12)) times"


def test_kvmesh_profile_enforces_minimum_transmit_count_in_small_cluster():
    driver = SwimDriver(KVMESH_LAN, others=3)
    driver.hear(alive("n3", 2))
    driver.run(5.0, silent=())
    told = sum(alive("n3", 2) in action.messages for _, action in driver.done if isinstance(action, SendPacket))
    assert told == KVMESH_LAN.transmits_min == 18


def test_kvmesh_profile_gossips_at_once_then_at_interval():
    driver = SwimDriver(KVMESH_LAN, others=9)
    driver.run(1.0, silent=())
    driver.done.clear()
    driver.hear(alive("n20"))
    driver.run(0.0)
    assert rounds([action for _, action in driver.done])
    began_at = driver.now
    driver.drain_gossip()
    driver.now = max(driver.now, began_at)
    driver.hear(alive("n20", 2))
    driver.run(1.0, silent=())
    assert min(when for when, action in driver.done if rounds([action])) >= began_at + 0.1


def test_gossip_reaches_recently_failed_but_not_departed_nodes():
    driver = SwimDriver(others=5)
    driver.hear(death("n2", 1, "n5"), departure("n3"), accusation("n4"))

    def told_within(seconds: float) -> set[int]:
        before, until = len(driver.done), driver.now + seconds
        while driver.now < until:
            driver.hear(alive("n6", driver.node("n6").incarnation + 1))
            driver.run(min(0.5, until - driver.now), silent=())
        return {packet.target.ip[3] for packet in rounds([action for _, action in driver.done[before:]])}

    failed_at = driver.now
    assert told_within(3.0) == {2, 4, 5, 6}
    while driver.now < failed_at + 29:
        driver.run(1.0, silent=())
    assert 2 in told_within(failed_at + 30 - driver.now)
    driver.run(0.1)
    assert 2 not in told_within(3.0)


def test_gossip_packets_have_crc_if_receiver_supports_it():
    driver = SwimDriver()
    driver.hear(alive("n2"), alive("n3", versions=b""))
    packets = rounds(driver.run(2.0))
    assert {(packet.target, packet.crc) for packet in packets} == {(at(2), True), (at(3), False)}


def test_broadcasts_expire_without_peers():
    driver = SwimDriver()
    assert driver.swim.rumours == 1, "its own word"
    assert driver.run(5.0) == []
    assert driver.swim.rumours == 0


# --- packet size -----------------------------------------------------------------------------------------------------


def test_user_broadcasts_fill_remaining_packet_space():
    driver = SwimDriver(others=3)
    for number in range(40):
        driver.swim.queue_user_message(f"word {number}", bytes([number]) * 100, driver.now)
    driver.hear(alive("n20", meta=b"m" * 500), alive("n21", meta=b"m" * 500))
    packet = rounds(driver.run(0.3))[0]
    assert [type(message) for message in packet.messages] == [Alive, Alive, UserMessage, UserMessage]


def test_only_newest_broadcast_about_node_is_sent():
    driver = SwimDriver(others=3)
    driver.hear(alive("n3", 5), accusation("n3", 5), death("n3", 5))
    told = {message for packet in rounds(driver.run(3.0, silent=())) for message in packet.messages}
    assert told == {death("n3", 5)}


@pytest.mark.parametrize("keyring", [None, Keyring([bytes(16)])], ids=["plain", "encrypted"])
@pytest.mark.parametrize("label", ["", "a-label-of-some-length" * 3])
def test_packets_respect_profile_size_limit(keyring: Keyring | None, label: str):
    """Measures encoded packets with the largest names, metadata and user messages."""
    codec = PacketCodec(keyring, label)
    overhead = overhead_bytes(keyring is not None, label)
    driver = SwimDriver(KVMESH_LAN, overhead_bytes=overhead, meta=b"1")
    names = [f"n{number}".ljust(128, "x") for number in range(2, 12)]
    for number, name in enumerate(names, 2):
        driver.hear(alive(name, (1 << 32) - 2, place=at(number), meta=b"m" * 512))
    for number in range(30):
        driver.swim.queue_user_message(f"word {number}", bytes(37 * number % 256), driver.now)
    largest = 0
    for step in range(60):
        driver.hear(Ping(step, "n1", *at(2), names[0]), accusation(names[step % 10], (1 << 32) - 2, names[step % 7]))
        driver.hear(IndirectPing(step, *at(3), names[1], True, *at(2), names[0]))
        driver.hear(alive(names[step % 10], (1 << 32) - 1, place=at(2 + step % 10), meta=bytes([step % 250]) * 512))
        driver.run(0.1, silent=())
    assert any(
        isinstance(message, Dead | UserMessage)
        for _, message in sent([action for _, action in driver.done], UserMessage)
    )
    for packet in of([action for _, action in driver.done], SendPacket):
        sealed = codec.seal(packet.messages, crc=True)
        assert len(sealed) <= KVMESH_LAN.packet_bytes_max
        assert codec.open(sealed) == list(packet.messages)
        largest = max(largest, len(sealed))
    assert largest > KVMESH_LAN.packet_bytes_max - 60, "and the room is used"


def test_broadcast_queue_is_bounded_and_counts_drops():
    driver = SwimDriver(others=2)
    for number in range(RUMOURS_MAX + 10):
        driver.swim.queue_user_message(f"word {number}", b"w", driver.now)
    assert driver.swim.rumours == RUMOURS_MAX
    assert driver.swim.counters.rumours_dropped == 10


def test_oversized_broadcast_does_not_block_others():
    driver = SwimDriver(others=2)
    driver.swim.queue_user_message("too large", bytes(5000), driver.now)
    driver.hear(alive("n2", 2))
    driver.run(3.0, silent=())
    assert (at(3), alive("n2", 2)) in sent([action for _, action in driver.done], Alive)
    assert only([len(driver.swim._context.user_messages)]) == 1
