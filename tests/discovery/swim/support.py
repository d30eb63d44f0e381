"""Helpers for the SWIM tests: message builders, a recorder of callbacks, and a driver of one state machine.

In these tests, a node's metadata is a restart counter in ASCII (``b"3"``), which shows which of two processes of the
same name is newer. Non-numeric metadata has no order, like the metadata of a non-kvmesh node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from random import Random

from kvmesh.discovery.events import NEVER, Action, Event, Notify, SetTimer, Started, Stopping, TimerFired
from kvmesh.discovery.gossip.swim.context import NodeChange
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    PacketReceived,
    PushPullAnswered,
    PushPullReceived,
    RefusePushPull,
    SendPacket,
    SendStreamPing,
    StartPushPull,
)
from kvmesh.discovery.gossip.swim.machine import Swim
from kvmesh.discovery.gossip.swim.nodes import SwimNode
from kvmesh.discovery.gossip.swim.profile import LAN, Profile
from kvmesh.discovery.gossip.wire.messages import (
    VERSIONS,
    Ack,
    Alive,
    Dead,
    Endpoint,
    Message,
    NodeState,
    Ping,
    PushedNode,
    PushPull,
    Suspect,
)

PORT = 7946
ME = Endpoint(bytes([10, 0, 0, 1]), PORT)
STRANGER = Endpoint(bytes([10, 9, 9, 9]), PORT)
WRONG_VERSIONS = bytes([1, 5, 5, 2, 4, 4])
"""A memberlist version vector (``Vsn``) whose application (delegate) protocol is incompatible with kvmesh's."""


def at(number: int) -> Endpoint:
    """The address of the node ``n<number>``."""
    return Endpoint(bytes([10, 0, number // 256, number % 256]), PORT)


def alive(
    name: str, incarnation: int = 1, place: Endpoint | None = None, meta: bytes = b"1", versions: bytes = VERSIONS
) -> Alive:
    """Build a SWIM alive message. The address, `place`, defaults to 10.0.0.5 for the name ``n5``, and so on."""
    place = place or at(int(name[1:]))
    return Alive(incarnation, name, place.ip, place.port, meta, versions)


def pushed(
    name: str,
    incarnation: int = 1,
    state: int = NodeState.ALIVE,
    place: Endpoint | None = None,
    meta: bytes = b"1",
    versions: bytes = VERSIONS,
) -> PushedNode:
    """Build a node's entry in a push/pull state."""
    place = place or at(int(name[1:]))
    return PushedNode(name, place.ip, place.port, meta, incarnation, state, versions)


class RecordingApp:
    """A fake application layer on top of SWIM (memberlist's delegate) that records the callbacks that it receives."""

    def __init__(self) -> None:
        self.changes: list[tuple[str, NodeChange]] = []
        self.conflicts: list[tuple[str, Endpoint, Endpoint]] = []
        self.users: list[bytes] = []
        self.states: list[bytes] = []
        self.own_state = b"of n1"

    def compare_starts(self, known: bytes, told: bytes) -> int | None:
        return int(told) - int(known) if known.isdigit() and told.isdigit() else None

    def on_change(self, node: SwimNode, change: NodeChange, now: float) -> None:
        self.changes.append((node.name, change))

    def on_conflict(self, node: SwimNode, other: Endpoint) -> None:
        self.conflicts.append((node.name, node.endpoint, other))

    def on_user(self, payload: bytes, now: float) -> None:
        self.users.append(payload)

    def state(self) -> bytes:
        return self.own_state

    def on_state(self, state: bytes, now: float) -> None:
        self.states.append(state)


class SwimDriver:
    """Runs the SWIM state machine of one node, named "n1", in virtual time. The test supplies the peers' messages.

    The actions that the state machine emits are recorded in `done`, with their times.
    """

    def __init__(
        self,
        profile: Profile = LAN,
        *,
        seeds: Sequence[str] = (),
        known: Sequence[Endpoint] = (),
        others: int = 0,
        seed: int = 0,
        overhead_bytes: int = 0,
        meta: bytes = b"1",
    ) -> None:
        self.app = RecordingApp()
        self.swim = Swim(
            Alive(1, "n1", ME.ip, ME.port, meta, VERSIONS),
            self.app,
            profile=profile,
            random=Random(seed),
            seeds=seeds,
            known=known,
            packet_overhead_bytes=overhead_bytes,
        )
        self.profile = profile
        self.now = 100.0
        self.wake_at = NEVER
        self.done: list[tuple[float, Action]] = []
        self.feed(Started())
        if others:
            self.hear(*(alive(f"n{number}") for number in range(2, 2 + others)))
            self.drain_gossip()

    # --- input ----------------------------------------------------------------------------------------------------

    def feed(self, event: Event) -> list[Action]:
        """Pass an event to the SWIM state machine, and return the resulting actions except `SetTimer`."""
        if self.wake_at <= self.now:
            self.wake_at = NEVER  # the timer has fired
        actions = self.swim.handle(event, self.now)
        for action in actions:
            if isinstance(action, SetTimer):
                self.wake_at = action.at
        assert self.wake_at == self.swim._context.timers.next_at(), "the next timer has no alarm"
        recorded = [action for action in actions if not isinstance(action, SetTimer)]
        self.done += [(self.now, action) for action in recorded]
        return recorded

    def hear(self, *messages: Message, source: Endpoint = STRANGER) -> list[Action]:
        """Deliver `messages` to the node under test in one gossip packet, and return the resulting actions."""
        return self.feed(PacketReceived(source, messages))

    def pull(self, *nodes: PushedNode, join: bool = False, state: bytes = b"", token: int = 7) -> list[Action]:
        """Deliver a peer's push/pull request."""
        return self.feed(PushPullReceived(token, STRANGER, PushPull(join, nodes, state)))

    def exchanged(self, exchange: StartPushPull, *nodes: PushedNode, state: bytes = b"") -> list[Action]:
        """Deliver the peer's response to a push/pull that the node under test started."""
        return self.feed(PushPullAnswered(exchange.number, PushPull(False, nodes, state)))

    def stop(self) -> list[Action]:
        return self.feed(Stopping())

    def run(self, seconds: float, *, silent: Collection[str] | None = None) -> list[Action]:
        """Advance time, fire timers when they are due, and return the resulting actions.

        By default no ping is acked. If `silent` is given, every peer that is not named in `silent` acks.
        """
        until = self.now + seconds
        before = len(self.done)
        firings = 0

        while self.wake_at <= until:
            firings = firings + 1 if self.wake_at <= self.now else 0
            self.now = max(self.now, self.wake_at)
            assert firings < 100, "an alarm that rings for ever in one moment"
            for action in self.feed(TimerFired()):
                if silent is not None:
                    self.answer(action, silent)

        self.now = until
        return [action for _, action in self.done[before:]]

    def sleep(self, seconds: float) -> list[Action]:
        """Simulate a process pause: skip `seconds` without firing timers, then fire the overdue ones."""
        self.now += seconds
        return self.feed(TimerFired())

    def drain_gossip(self) -> None:
        """Run until the broadcast queue is empty, acking all pings. Then clear the recorded actions."""
        while self.swim.rumours:
            self.run(0.1, silent=())
        self.done.clear()

    def answer(self, action: Action, silent: Collection[str] = ()) -> None:
        """Ack the pings in `action`, except those to the nodes in `silent`."""
        if isinstance(action, SendPacket):
            for message in action.messages:
                if isinstance(message, Ping) and message.node not in silent:
                    self.hear(Ack(message.seq), source=action.target)

    # --- inspection and stepping ----------------------------------------------------------------------------------

    def view(self, name: str) -> tuple[int, str] | None:
        """Return a node's incarnation and state in the local table, or None if it is unknown."""
        node = self.swim.table.get(name)
        return None if node is None else (node.incarnation, node.state.name)

    def node(self, name: str) -> SwimNode:
        node = self.swim.table.get(name)
        assert node is not None
        return node

    def fire_next_timer(self) -> list[Action]:
        """Advance to the next timer, fire it, and return the resulting actions."""
        assert self.wake_at < NEVER
        self.now = max(self.now, self.wake_at)
        return self.feed(TimerFired())

    def run_until(self, condition: Callable[[], bool], *, within_s: float = 100.0) -> None:
        """Fire timers one by one until `condition` holds."""
        until = self.now + within_s
        while not condition():
            self.fire_next_timer()
            assert self.now <= until, "it did not come to that"

    def next_ping(self, name: str = "") -> Ping:
        """Run until `name` (by default, any node) is pinged, and return that ping. Pings to other nodes are acked."""
        for _ in range(1000):
            for action in self.fire_next_timer():
                for message in action.messages if isinstance(action, SendPacket) else ():
                    if isinstance(message, Ping) and (not name or message.node == name):
                        return message
                self.answer(action)
        raise AssertionError(f"{name or 'nobody'} was never probed")


def of[Chosen](actions: Sequence[Action], kind: type[Chosen]) -> list[Chosen]:
    """Return the actions of type `kind`."""
    return [action for action in actions if isinstance(action, kind)]


def sent[Chosen](actions: Sequence[Action], kind: type[Chosen]) -> list[tuple[Endpoint, Chosen]]:
    """Return the target and the message for each sent message of type `kind`."""
    return [
        (action.target, message)
        for action in of(actions, SendPacket)
        for message in action.messages
        if isinstance(message, kind)
    ]


def only[Chosen](found: Sequence[Chosen]) -> Chosen:
    """Assert that `found` has exactly one item, and return it."""
    assert len(found) == 1, f"one was expected: {found}"
    return found[0]


def notices(actions: Sequence[Action]) -> list[object]:
    return [action.event for action in of(actions, Notify)]


def accusation(name: str, incarnation: int = 1, accuser: str = "n2") -> Suspect:
    return Suspect(incarnation, name, accuser)


def death(name: str, incarnation: int = 1, accuser: str = "n2") -> Dead:
    assert accuser != name, "that would be a departure"
    return Dead(incarnation, name, accuser)


def departure(name: str, incarnation: int = 1) -> Dead:
    return Dead(incarnation, name, name)


__all__ = [
    "AnswerPushPull",
    "RecordingApp",
    "RefusePushPull",
    "SendPacket",
    "SendStreamPing",
    "StartPushPull",
    "SwimDriver",
    "accusation",
    "alive",
    "at",
    "death",
    "departure",
    "notices",
    "of",
    "only",
    "pushed",
    "sent",
]
