"""The simulator itself: its clock, network and streams."""

from __future__ import annotations

from random import Random

import pytest

from kvmesh.discovery.events import Action, Event, SetTimer
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    PacketReceived,
    PushPullAnswered,
    PushPullReceived,
    SendPacket,
    SendStreamPing,
    SendUserMessage,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.wire.messages import Endpoint, Nack, Ping, PushPull
from kvmesh.discovery.membership import Conflict, Member, Membership
from tests.sim.event_queue import EventQueue
from tests.sim.measures import Spread, quantile
from tests.sim.network import Network, NetworkFaults
from tests.sim.process import SOCKET_BUFFER_PACKETS, Node, Start, ip_of
from tests.sim.wire import Counted, Encoded, Wire


class _Recorder:
    """A fake membership that emits the actions in `to_do`, and records the events that it receives."""

    def __init__(self) -> None:
        self.got: list[tuple[float, object]] = []
        self.to_do: list[Action] = []

    def members(self) -> list[Member]:
        return []

    def member(self, name: str) -> Member | None:
        return None

    def conflicts(self) -> list[Conflict]:
        return []

    def handle(self, event: Event, now: float) -> list[Action]:
        self.got.append((now, event))
        if isinstance(event, PushPullReceived):
            return [AnswerPushPull(event.token, PushPull(False, (), b"theirs"))]
        actions, self.to_do = self.to_do, []
        return actions


class _NodePair:
    """Two nodes, `a` and `b`, on a simulated network."""

    def __init__(self, faults: NetworkFaults | None = None, wire: Wire | None = None) -> None:
        self.event_queue = EventQueue()
        self.network = Network(self.event_queue, Random(1), faults or NetworkFaults(), wire)
        self.recorders = [_Recorder(), _Recorder()]
        self.a, self.b = (self._node(number) for number in range(2))

    def _node(self, number: int) -> Node:
        def kind(node: Node, random: Random) -> Membership:
            return self.recorders[number]

        start = Start("ab"[number], 1, ip_of(number + 1))
        node = Node(start, kind, self.network, Random(2), lambda viewer, event: None)
        node.begin()
        self.recorders[number].got.clear()
        return node

    def do(self, *actions: Action) -> None:
        """Make node `a` perform `actions`, then run for a minute."""
        self.recorders[0].to_do += actions
        self.a.change_head()
        self.recorders[0].got.clear()
        self.event_queue.run_for(60.0)

    def got(self, number: int) -> list[object]:
        return [event for _, event in self.recorders[number].got]


def test_simulated_clock_runs_callbacks_in_time_order() -> None:
    event_queue, seen = EventQueue(), list[str]()
    event_queue.after(2.0, seen.append, "late")
    event_queue.after(1.0, lambda: event_queue.at(0.0, seen.append, "now"))
    event_queue.run_for(1.0)
    assert seen == ["now"]
    assert event_queue.run_until_true(lambda: len(seen) == 2, within_s=5.0)
    assert seen == ["now", "late"]
    assert not event_queue.run_until_true(lambda: False, within_s=5.0)


def test_quantile_picks_sample_and_is_nan_when_empty() -> None:
    assert quantile([3.0, 1.0, 2.0], 0.5) == 2.0
    assert quantile([3.0, 1.0, 2.0], 0.99) == 3.0
    assert quantile([], 0.5) != quantile([], 0.5)


def test_spread_reports_propagation_time_to_a_given_fraction_of_nodes() -> None:
    spread = Spread(0.0, 200, [number / 100 for number in range(199)])
    assert spread.until(0.5) == pytest.approx(0.99)
    assert spread.until(0.99) == pytest.approx(1.97)
    assert spread.until(1.0) == float("inf")


@pytest.mark.parametrize("wire", [None, Counted(encrypted=True), Encoded(), Encoded(key=bytes(16))])
def test_simulated_packet_is_delivered(wire: Wire | None) -> None:
    pair = _NodePair(wire=wire)
    pair.do(SendPacket(pair.b.endpoint, (Nack(7), Nack(8)), crc=True))
    assert pair.got(1) == [PacketReceived(pair.a.endpoint, (Nack(7), Nack(8)))]
    assert (pair.a.sent_bytes > 28) == (wire is not None)


def test_counted_packet_size_approximates_encoded_size() -> None:
    for crc in (False, True):
        for messages in ((Nack(7),), (Nack(7), Ping(1, "b"))):
            for key in (None, bytes(16)):
                counted, encoded = Counted(encrypted=key is not None), Encoded(key=key)
                counted.packet(messages, crc)
                assert len(encoded.packet(messages, crc)) <= counted.packet_bytes <= encoded.packet_bytes + 16


def test_simulated_network_drops_duplicates_and_partitions_packets() -> None:
    packets = [SendPacket(Endpoint(ip_of(2), 7946), (Nack(number),)) for number in range(400)]
    pair = _NodePair(NetworkFaults(loss=0.3))
    pair.do(*packets)
    assert 220 < len(pair.got(1)) < 340
    pair = _NodePair(NetworkFaults(duplication=0.5))
    pair.do(*packets)
    assert 540 < len(pair.got(1)) < 660
    pair = _NodePair(NetworkFaults(late=0.5))
    pair.do(*packets)
    numbers = [event.messages[0].seq for event in pair.got(1)]  # type: ignore[attr-defined]
    assert sorted(numbers) == list(range(400)) != numbers
    pair = _NodePair()
    pair.network.cut.add((pair.b.ip, pair.a.ip))
    pair.do(packets[0])
    assert len(pair.got(1)) == 1
    pair.network.cut.add((pair.a.ip, pair.b.ip))
    pair.do(packets[0])
    assert len(pair.got(1)) == 1


def test_packets_for_a_stopped_process_wait_in_a_bounded_buffer() -> None:
    pair = _NodePair()
    pair.b.stop()
    pair.do(*[SendPacket(pair.b.endpoint, (Nack(number),)) for number in range(SOCKET_BUFFER_PACKETS + 10)])
    assert pair.got(1) == []
    pair.b.resume()
    assert len(pair.got(1)) == SOCKET_BUFFER_PACKETS
    assert pair.network.overflowed == 10


@pytest.mark.parametrize("wire", [None, Counted(), Encoded(key=bytes(16))])
def test_simulated_stream_carries_request_and_response(wire: Wire | None) -> None:
    pair = _NodePair(wire=wire)
    ours = PushPull(True, (), b"ours")
    pair.do(
        StartPushPull(1, pair.b.endpoint, ours, 5.0),
        SendStreamPing(2, pair.b.endpoint, Ping(2, "b"), 5.0),
        SendUserMessage(3, pair.b.endpoint, b"word", 5.0),
    )
    pulled = next(event for event in pair.got(1) if isinstance(event, PushPullReceived))
    assert (pulled.state, pulled.source.ip) == (ours, pair.a.ip)
    assert pulled.source.port != pair.a.endpoint.port
    assert [event.payload for event in pair.got(1) if isinstance(event, UserMessageReceived)] == [b"word"]
    assert PushPullAnswered(1, PushPull(False, (), b"theirs")) in pair.got(0)
    assert StreamPingAnswered(2) in pair.got(0)
    assert not pair.b.tokens


def _stream_fails(pair: _NodePair, reason: str, *, name: str = "b") -> float:
    """Send a stream ping, assert that it fails with `reason`, and return how long that took."""
    at = pair.event_queue.now
    pair.do(SendStreamPing(2, pair.b.endpoint, Ping(2, name), 5.0))
    (when, event), *more = pair.recorders[0].got
    assert event == StreamFailed(2, reason)
    assert not more
    return when - at


def test_simulated_stream_fails_on_wrong_name_crash_partition_or_pause() -> None:
    assert _stream_fails(_NodePair(), "closed without an answer", name="somebody else") < 0.1
    pair = _NodePair()
    pair.b.crash()
    assert _stream_fails(pair, "connection refused") < 0.1
    pair = _NodePair()
    pair.b.crash(host_up=False)
    assert _stream_fails(pair, "timed out") == pytest.approx(5.0)
    pair = _NodePair()
    pair.network.cut.add((pair.b.ip, pair.a.ip))
    assert _stream_fails(pair, "timed out") == pytest.approx(5.0)
    pair = _NodePair()
    pair.b.stop()
    assert _stream_fails(pair, "timed out") == pytest.approx(5.0)


def test_lost_tcp_segments_delay_simulated_stream() -> None:
    pair = _NodePair(NetworkFaults(loss=0.3))
    took = []
    for number in range(200):
        begin = pair.event_queue.now
        pair.do(StartPushPull(number, pair.b.endpoint, PushPull(False, (), bytes(20_000)), 50.0))
        took += [when - begin for when, event in pair.recorders[0].got if isinstance(event, PushPullAnswered)]
    assert 170 < len(took) < 200
    assert quantile(took, 0.1) > 0.2
    assert 0.5 < quantile(took, 0.5) < 5.0


def test_harness_detects_timer_busy_loop() -> None:
    class Restless(_Recorder):
        def handle(self, event: Event, now: float) -> list[Action]:
            return [SetTimer(now)]

    pair = _NodePair()
    node = Node(Start("c", 1, ip_of(9)), lambda node, random: Restless(), pair.network, Random(1), lambda *_: None)
    node.begin()
    with pytest.raises(AssertionError, match="again and again"):
        pair.event_queue.run_for(1.0)
