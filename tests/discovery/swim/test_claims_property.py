"""Property tests of SWIM for arbitrary messages in arbitrary order.

Membership views converge, incarnation numbers never decrease, stale messages do not revive a node that has left, tables
stay bounded, and no message raises an exception.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.discovery.events import NEVER, Event, SetTimer, Started, TimerFired
from kvmesh.discovery.gossip.membership import GossipMembership
from kvmesh.discovery.gossip.swim import context, probes
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    PacketReceived,
    PushPullAnswered,
    PushPullReceived,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.swim.machine import Swim
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN
from kvmesh.discovery.gossip.swim.push_pull import JOIN_DIALS_MAX
from kvmesh.discovery.gossip.wire import codec
from kvmesh.discovery.gossip.wire.errors import WireError
from kvmesh.discovery.gossip.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    NodeState,
    Ping,
    PushedNode,
    PushPull,
    Suspect,
    UserMessage,
)
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec
from kvmesh.discovery.head import Head
from kvmesh.discovery.membership import CONFLICTS_MAX
from kvmesh.discovery.messages import Identity
from tests.discovery.swim.support import STRANGER, SwimDriver, accusation, alive, at, death, departure, pushed

ALIVE, SUSPECT, DEAD, LEFT = NodeState
NAMES = ["n2", "n3", "n4"]

# --- message order ---------------------------------------------------------------------------------------------------

CLAIM = st.tuples(st.sampled_from(NAMES), st.sampled_from(NodeState), st.integers(1, 6))
"""A claim about a node: its name, state and incarnation."""


def message_of(claim: tuple[str, NodeState, int]) -> Message:
    name, state, incarnation = claim
    return (alive, accusation, lambda *told: death(*told, accuser="n9"), departure)[state](name, incarnation)


def view_of(driver: SwimDriver) -> dict[str, tuple[int, str] | None]:
    return {name: driver.view(name) for name in NAMES}


def knowing_all() -> SwimDriver:
    driver = SwimDriver()
    driver.hear(*(alive(name, 1) for name in NAMES))
    return driver


@given(st.lists(CLAIM, max_size=12).flatmap(lambda claims: st.tuples(st.just(claims), st.permutations(claims))))
def test_membership_views_converge_regardless_of_message_order(orders: tuple[list[tuple[str, NodeState, int]], ...]):
    views = []
    for claims in orders:
        driver = knowing_all()
        for claim in claims:
            driver.hear(message_of(claim))
        views.append(view_of(driver))
    for name in NAMES:
        told = [(1, ALIVE), *((incarnation, state) for who, state, incarnation in orders[0] if who == name)]
        incarnation, state = max(told)
        assert views[0][name] == views[1][name] == (incarnation, state.name)


@given(
    st.lists(st.tuples(CLAIM, st.booleans()), max_size=12).flatmap(
        lambda claims: st.tuples(st.just(claims), st.permutations(claims))
    )
)
def test_membership_views_converge_when_updates_arrive_by_push_pull(
    orders: tuple[list[tuple[tuple[str, NodeState, int], bool]], ...],
):
    """A push/pull turns a peer's dead nodes into suspects, so order matters until those suspicions expire."""
    views = []
    for claims in orders:
        driver = knowing_all()
        for claim, in_a_push_pull in claims:
            if in_a_push_pull:
                driver.pull(pushed(claim[0], claim[2], claim[1]))
            else:
                driver.hear(message_of(claim))
        assert driver.view("n1") == (1, "ALIVE")
        for name in NAMES:
            if (suspicion := driver.node(name).suspicion) is not None:
                driver.swim._merger.on_dead(Dead(driver.node(name).incarnation, name, "n1"), suspicion.deadline)
        views.append(view_of(driver))
    assert views[0] == views[1]


ANY_WORD = st.one_of(
    CLAIM.map(message_of),
    st.builds(
        lambda name, incarnation, place, start: alive(name, incarnation, at(place), b"%d" % start),
        st.sampled_from(["n1", *NAMES]),
        st.integers(0, 8),
        st.sampled_from([1, 2, 3, 4, 50, 51]),
        st.integers(0, 3),
    ),
    st.builds(accusation, st.sampled_from(["n1", *NAMES]), st.integers(0, 8), st.sampled_from(["n1", *NAMES, "n9"])),
    st.builds(Dead, st.integers(0, 8), st.sampled_from(["n1", *NAMES]), st.sampled_from(["n1", *NAMES, "n9"])),
)
ANY_PUSHED = st.builds(
    lambda name, incarnation, state, place, start: pushed(name, incarnation, state, at(place), b"%d" % start),
    st.sampled_from(["n1", *NAMES]),
    st.integers(0, 8),
    st.sampled_from(NodeState),
    st.sampled_from([1, 2, 3, 4, 50, 51]),
    st.integers(0, 3),
)
HAPPENING = st.one_of(
    st.lists(ANY_WORD, min_size=1, max_size=4).map(tuple),
    st.lists(ANY_PUSHED, min_size=1, max_size=4).map(lambda nodes: PushPull(False, tuple(nodes))),
    st.sampled_from([0.1, 1.0, 40.0]),
    st.just("a pause"),
)


def happen(driver: SwimDriver, what: tuple[Message, ...] | PushPull | float | str) -> None:
    match what:
        case tuple():
            driver.hear(*what)
        case PushPull():
            driver.pull(*what.nodes)
        case float():
            driver.run(what)
        case _:
            driver.sleep(60.0)


@pytest.mark.slow  # many long message sequences
@given(st.lists(HAPPENING, max_size=20))
def test_incarnations_never_decrease(happenings: list[object]):
    driver = knowing_all()
    for what in happenings:
        before = {node.name: node.incarnation for node in driver.swim.table}
        happen(driver, what)  # type: ignore[arg-type]
        for node in driver.swim.table:
            assert node.incarnation >= before[node.name]
            assert (node.state is SUSPECT) == (node.suspicion is not None)
        assert driver.view("n1") == (driver.swim.own.incarnation, "ALIVE")
        assert driver.swim.table.live_count == sum(not node.is_gone for node in driver.swim.table)


# --- nodes that have left --------------------------------------------------------------------------------------------


@st.composite
def anything_old(draw: st.DrawFn) -> tuple[Message, ...] | PushPull | float | str:
    """Draw any event, except claims that give n3 an incarnation above 5 or a later start."""

    def is_old(name: str, incarnation: int, meta: bytes) -> bool:
        return name != "n3" or (incarnation <= 5 and meta <= b"2")

    what = draw(HAPPENING)
    if isinstance(what, tuple):
        return tuple(
            message for message in what if is_old(message.node, message.incarnation, getattr(message, "meta", b"2"))
        )  # type: ignore[attr-defined]
    if isinstance(what, PushPull):
        return PushPull(False, tuple(node for node in what.nodes if is_old(node.name, node.incarnation, node.meta)))
    return what


@pytest.mark.slow  # many long message sequences
@given(st.lists(anything_old(), max_size=20), st.lists(anything_old(), max_size=20))
def test_stale_messages_do_not_revive_departed_node(
    before: list[tuple[Message, ...] | PushPull | float | str],
    after: list[tuple[Message, ...] | PushPull | float | str],
):
    driver = knowing_all()
    driver.hear(alive("n3", 5, meta=b"2"))
    for what in before:
        happen(driver, what)
    driver.hear(departure("n3", 5))
    assert driver.view("n3") == (5, "LEFT")
    for what in after:
        happen(driver, what)
        assert driver.view("n3") == (5, "LEFT")


# --- arbitrary input -------------------------------------------------------------------------------------------------

NAME = st.one_of(
    st.sampled_from(["n1", "n2", "n3", "n4", "x" * 128]),
    st.integers(0, 40).map(lambda number: f"m{number}"),
    st.text(max_size=6),
)
IP = st.one_of(
    st.sampled_from([at(1).ip, at(2).ip, at(3).ip, bytes(16)]), st.binary(min_size=4, max_size=4), st.just(b"")
)
PORTS = st.one_of(st.sampled_from([7946, 7946, 1, 65535]), st.integers(0, 65535))
NUMBER = st.one_of(st.integers(0, 8), st.integers(0, (1 << 32) - 1), st.just((1 << 32) - 1))
IDENTITY = Identity("n1", "agent", 5, "10.0.0.1:7000", {})


def meta_like() -> st.SearchStrategy[bytes]:
    """Node metadata in kvmesh's format, in Serf's, or arbitrary bytes."""
    ours = fresh_membership(0).swim.own.meta
    serf = b"\xff\x82\xa4role\xa4serf\xa2dc\xa4east"
    broken = ours.replace(b"mesh_port", b"mesh_pork")
    return st.one_of(st.sampled_from([ours, serf, broken, b"", b"1"]), st.binary(max_size=40), st.binary(max_size=512))


def payload_like() -> st.SearchStrategy[bytes]:
    """User message payloads: journal heads, Serf messages, key operations, or arbitrary bytes."""
    heads = st.builds(
        lambda name, epoch, seq: b"KH" + Head(name, epoch, seq, 1, 1).to_bytes(),
        st.sampled_from([bytes(16), b"i" * 16]),
        st.integers(0, 1 << 63),
        st.integers(0, 1 << 63),
    )
    intents = st.builds(
        lambda kind, number, name: bytes([kind, 0x82]) + b"\xa5LTime" + bytes([number]) + b"\xa4Node" + name,
        st.integers(0, 1),
        st.integers(0, 127),
        st.sampled_from([b"\xa2n1", b"\xa2n2", b"\xa1s"]),
    )
    prefixed = st.builds(
        bytes.__add__, st.sampled_from([b"KH", b"KK", b"KK\x01", b"\x00", b"\x02"]), st.binary(max_size=80)
    )
    return st.one_of(heads, intents, prefixed, st.binary(max_size=300))


def fresh_membership(seed: int) -> GossipMembership:
    return GossipMembership(
        IDENTITY,
        at(1),
        head=lambda: Head(b"i" * 16, 5, 1, 1, 1),
        random=Random(seed),
        seeds=["seed:1"],
        known=[at(2), at(77)],
    )


PACKET_MESSAGE = st.one_of(
    st.builds(Ping, NUMBER, NAME, IP, PORTS, NAME),
    st.builds(IndirectPing, NUMBER, IP, PORTS, NAME, st.booleans(), IP, PORTS, NAME),
    st.builds(Ack, NUMBER, st.binary(max_size=20)),
    st.builds(Nack, NUMBER),
    st.builds(Suspect, NUMBER, NAME, NAME),
    st.builds(Dead, NUMBER, NAME, NAME),
    st.builds(
        Alive,
        NUMBER,
        NAME,
        IP,
        PORTS,
        meta_like(),
        st.one_of(st.just(b""), st.just(bytes([1, 5, 5, 2, 5, 5])), st.binary(max_size=8)),
    ),
    st.builds(UserMessage, payload_like()),
)
PUSHED = st.builds(
    PushedNode,
    NAME,
    IP,
    PORTS,
    meta_like(),
    NUMBER,
    st.integers(0, 3),
    st.sampled_from([b"", bytes([1, 5, 5, 2, 5, 5])]),
)
PUSH_PULL = st.builds(PushPull, st.booleans(), st.lists(PUSHED, max_size=5).map(tuple), payload_like())
ANYTHING = st.one_of(
    st.lists(PACKET_MESSAGE, min_size=1, max_size=5).map(tuple),
    st.lists(PACKET_MESSAGE, min_size=1, max_size=5).map(tuple),
    PUSH_PULL,
    st.tuples(st.just("answer"), PUSH_PULL),
    st.tuples(st.just("user"), payload_like()),
    st.sampled_from(["acked", "stream pinged", "stream failed", "resolved", "a pause"]),
    st.sampled_from([0.0, 0.05, 0.3, 2.0]),
)


def over_the_wire(messages: Sequence[Message]) -> tuple[Message, ...]:
    """Encode and decode `messages`, dropping those that the codec rejects."""
    arrived = []
    for message in messages:
        try:
            arrived.append(codec.decode(codec.encode(message)))
        except WireError:
            continue
    return tuple(arrived)


def state_over_the_wire(state: PushPull) -> PushPull:
    reader = StreamCodec(None).reader(answer=False)
    try:
        arrived = reader.feed(StreamCodec(None).seal(state, answer=False))
    except WireError:
        return PushPull(False, ())
    assert isinstance(arrived, PushPull)
    return arrived


class Attacked:
    """A membership that receives arbitrary input. Everything that it sends must be encodable."""

    def __init__(self) -> None:
        self.membership = fresh_membership(1)
        self.now = 50.0
        self.asked: list[int] = []
        """The sequence numbers of the pings that the membership sent."""
        self.streams: list[int] = []
        self.wake_at = NEVER
        self.sources = 0
        """A counter that gives each packet a different source address."""
        self.feed(Started())

    @property
    def swim(self) -> Swim:
        return self.membership.swim

    def feed(self, event: Event) -> None:
        if self.wake_at <= self.now:
            self.wake_at = NEVER
        for action in self.membership.handle(event, self.now):
            match action:
                case SetTimer(when):
                    self.wake_at = when
                case SendPacket(_, messages):
                    assert over_the_wire(messages) == messages, "it sends nothing that a peer could not read"
                    self.asked += [message.seq for message in messages if isinstance(message, Ping)]
                case StartPushPull(number, _, state, _):
                    self.streams.append(number)
                    assert state_over_the_wire(state) == state
                case AnswerPushPull(_, state):
                    assert state_over_the_wire(state) == state
                case SendStreamPing(number):
                    self.streams.append(number)
        assert self.wake_at == self.swim._context.timers.next_at()

    def happen(self, what: object) -> None:
        match what:
            case ("answer", PushPull() as state):
                if self.streams:
                    self.feed(PushPullAnswered(self.streams.pop(), state_over_the_wire(state)))
            case ("user", bytes(payload)):
                self.feed(UserMessageReceived(STRANGER, payload))
            case tuple():
                self.sources += 1
                self.feed(PacketReceived(at(300 + self.sources), over_the_wire(what)))
            case PushPull():
                self.feed(PushPullReceived(1, STRANGER, state_over_the_wire(what)))
            case "acked":
                if self.asked:
                    self.feed(PacketReceived(STRANGER, (Ack(self.asked[-1]),)))
            case "stream pinged":
                if self.streams:
                    self.feed(StreamPingAnswered(self.streams[-1]))
            case "stream failed":
                if self.streams:
                    self.feed(StreamFailed(self.streams.pop(), "why"))
            case "resolved":
                self.feed(SeedResolved("seed:1", tuple(at(number) for number in range(2, 100))))
            case "a pause":
                self.now += 60.0
                self.feed(TimerFired())
            case float():
                self.run(what)

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self.wake_at <= until:
            self.now = max(self.now, self.wake_at)
            self.feed(TimerFired())
        self.now = until

    def check_bounds(self, nodes_max: int, rumours_max: int, relays_max: int) -> None:
        membership, swim = self.membership, self.swim
        shared, prober, exchanger = swim._context, swim._prober, swim._push_pull
        assert len(swim.table) == len(swim.table._nodes) <= nodes_max
        assert swim.table.live_count == sum(not node.is_gone for node in swim.table)
        assert len(shared.rumours) <= rumours_max
        assert len(shared.user_messages) <= rumours_max
        assert sum(map(len, shared.rumours._tiers)) == len(shared.rumours)
        assert len(shared.rumours._tiers) <= 64
        assert len(prober._relays) <= relays_max
        assert len(prober._suspect_pings) <= relays_max
        assert len(exchanger._pending) <= JOIN_DIALS_MAX * 3 + nodes_max
        assert len(exchanger._join_failures) <= 4 * JOIN_DIALS_MAX
        assert len(exchanger._resolving) <= 1
        for node in swim.table:
            if node.suspicion is not None:
                assert len(node.suspicion._accusers) <= KVMESH_LAN.suspicion_mult - 2 + 1
        assert len(membership._heads._names) == len([node for node in swim.table if not node.is_gone]) - 1
        assert set(membership._heads._heads) <= {name for name, _ in membership._heads._names.values()}
        assert len(membership.conflicts()) <= CONFLICTS_MAX
        assert len(membership.members()) == len(swim.table) - 1


@pytest.mark.long  # many long message sequences
@given(st.lists(ANYTHING, max_size=40))
def test_arbitrary_input_keeps_swim_tables_bounded(happenings: list[object]):
    """The limits are lowered so that the input reaches them. All pending work must eventually expire."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(context, "GOSSIP_NODES_MAX", 6)
        patched.setattr(context, "RUMOURS_MAX", 5)
        patched.setattr(probes, "RELAYS_MAX", 4)
        attacked = Attacked()
        for what in happenings:
            attacked.happen(what)
            attacked.check_bounds(6, 5, 4)
            assert attacked.swim.own.state is ALIVE
        attacked.run(12.0)
        assert not attacked.swim._prober._relays
        assert len(attacked.swim._prober._suspect_pings) <= 4
        assert len(attacked.swim._context.timers._heap) <= 12 + 60 * len(attacked.swim.table)


def test_message_flood_fills_every_bounded_table():
    """`test_arbitrary_input_keeps_swim_tables_bounded` would prove nothing if its limits could not be reached."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(context, "GOSSIP_NODES_MAX", 6)
        patched.setattr(context, "RUMOURS_MAX", 5)
        patched.setattr(probes, "RELAYS_MAX", 4)
        attacked = Attacked()
        for number in range(40):
            name = f"m{number}"
            attacked.happen((
                alive(name, 1, at(2 + number)), accusation("m1", 1, name), accusation("m1", number, name),
                IndirectPing(number, *at(3), "m1", True, *at(4), "m2"), UserMessage(b"KH" + bytes(48)),
                alive("m1", 1, at(100 + number)),
                UserMessage(b"\x01\x82\xa5LTime\x05\xa4Node\xa1" + bytes([65 + number])),
            ))  # fmt: skip
            attacked.check_bounds(6, 5, 4)
        counters = attacked.swim.counters
        assert len(attacked.swim.table) == 6
        assert len(attacked.swim._prober._relays) == 4
        assert counters.refused > 0
        assert counters.rumours_dropped > 0
        assert counters.conflicts > 0


def test_wire_round_trip_helper_drops_unencodable_messages():
    assert over_the_wire([Ping(1, "a"), Alive(1, "a", b"123", 1, b"", b""), Suspect(1, "a\n", "b")]) == (Ping(1, "a"),)
