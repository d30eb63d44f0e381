"""SWIM with Lifeguard, as memberlist speaks it: the whole protocol as one sans-IO machine.

    events   Started, Stopping, Ticked, and those of `events` (packets, streams, names that were looked up)
    actions  those of `events`, `SetTimer` when the next `TimerFired` is due, `Notify` of what an operator should know

    state_merger  what a message about a node changes
    probes        the failure detector: which node is probed, and what a timeout means
    push_pull     full state sync: join, repair, reconnect
    context       the node table, the rumours, the timers: what these three share

The layer above is an `Application`: it is told of each change at once, from within `handle`. A pause of this process
(SIGSTOP, a frozen container) shows as a timer that is far too late: then nothing that went unanswered meanwhile counts
against anybody, and a push/pull says at once what was missed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from kvmesh.discovery.events import Action, Event, SetTimer, Started, Stopping, TimerFired
from kvmesh.discovery.gossip.swim.context import Application, SwimContext, SwimCounters
from kvmesh.discovery.gossip.swim.events import (
    LeaveFinished,
    PacketReceived,
    PushPullAnswered,
    PushPullReceived,
    SeedResolved,
    SendPacket,
    StreamFailed,
    StreamPingAnswered,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.swim.nodes import ALIVE, NodeTable, SwimNode
from kvmesh.discovery.gossip.swim.probes import Prober
from kvmesh.discovery.gossip.swim.profile import Profile
from kvmesh.discovery.gossip.swim.push_pull import PushPullSync
from kvmesh.discovery.gossip.swim.state_merger import StateMerger
from kvmesh.discovery.gossip.wire.messages import (
    Ack,
    Alive,
    Dead,
    Endpoint,
    IndirectPing,
    Message,
    Nack,
    Ping,
    Suspect,
    UserMessage,
)
from kvmesh.discovery.limits import LEAVE_ROUND_S, LEAVE_ROUNDS

TIMER_LATE_S: Final = 1.0
"""A timer that is late by so much was not late because of work: this process did not run."""
LEAVE_PACKETS_MAX: Final = 64
"""Members that a leaving node tells itself, in each of its rounds; they tell the others."""


class Swim:
    """One node's part of the protocol. `own` is what it says of itself."""

    def __init__(
        self,
        own: Alive,
        app: Application,
        *,
        profile: Profile,
        random: Random,
        seeds: Sequence[str] = (),
        known: Sequence[Endpoint] = (),
        packet_overhead_bytes: int = 0,
    ) -> None:
        node = SwimNode(own.node, own.endpoint, own.meta, own.versions, own.incarnation, ALIVE, 0.0, 0.0)
        self._context = SwimContext(node, profile, random, app, packet_overhead_bytes)
        self._merger = StateMerger(self._context)
        self._push_pull = PushPullSync(self._context, self._merger, seeds, known)
        self._prober = Prober(self._context, self._merger, self._push_pull)
        self._app = app
        self._last_words: tuple[Message, ...] = ()
        self._members_there = 1

    # --- what there is to see -------------------------------------------------------------------------------------

    @property
    def own(self) -> SwimNode:
        """This node, as it tells of itself."""
        return self._context.own

    @property
    def table(self) -> NodeTable:
        """Everyone, this node included."""
        return self._context.table

    @property
    def counters(self) -> SwimCounters:
        """Since the start."""
        counters = self._context.counters
        counters.rumours_dropped = self._context.rumours.dropped + self._context.user_messages.dropped
        return counters

    @property
    def is_joining(self) -> bool:
        """See `PushPullSync.is_joining`."""
        return self._push_pull.is_joining

    @property
    def has_namesake(self) -> bool:
        """Whether a process that started earlier still uses this node's name."""
        return self._prober.namesake is not None

    @property
    def seed_refusals(self) -> list[str]:
        """See `PushPullSync.seed_refusals`."""
        return self._push_pull.seed_refusals

    @property
    def join_refusal(self) -> str:
        """See `PushPullSync.join_refusal`."""
        return self._push_pull.join_refusal

    @property
    def health(self) -> int:
        """How badly this node itself does: 0 is well."""
        return self._context.awareness.score

    @property
    def rumours(self) -> int:
        """Rumours that wait to be told."""
        return len(self._context.rumours) + len(self._context.user_messages)

    def number(self) -> int:
        """A number for a stream of the layer above."""
        return self._context.number()

    def queue_user_message(self, name: str, payload: bytes, now: float) -> None:
        """Gossip a user message, in place of the one of that name that still waits. Only from within `handle`."""
        self._context.queue_user_message(name, payload, now)

    def restate(self, ip: bytes, meta: bytes, now: float) -> None:
        """Tell everyone another address and another meta of this node. What was sent to the old address is lost, so an
        exchange follows."""
        if self._context.leaving:
            return  # a higher incarnation would cancel the leave
        own = self._context.own
        own.endpoint, own.meta = own.endpoint._replace(ip=ip), meta
        self._merger.raise_incarnation(own.incarnation, now)
        self._context.timers.call_at(now, self._push_pull.sync_with_random_node)

    def call_at(self, when: float, call: Callable[[float], None]) -> None:
        """Have the layer above called back."""
        self._context.timers.call_at(when, call)

    # --- events ---------------------------------------------------------------------------------------------------

    def handle(self, event: Event, now: float) -> list[Action]:
        """Take one event; the actions are to be performed in order."""
        shared = self._context
        shared.actions = []
        late_s = now - shared.timers.next_at()
        if late_s >= 0:
            if late_s > TIMER_LATE_S:
                self._resume(late_s, now)
            shared.timers.run(now)
        match event:
            case PacketReceived(source, messages):
                is_accused = len(messages) > 1 and self._hear_accusations(messages, now)
                for message in messages:
                    if type(message) is Ping:
                        self._prober.on_ping(message, source, now, is_accused=is_accused)
                    else:
                        self._on_message(message, source, now)
            case PushPullReceived():
                self._push_pull.on_pulled(event, now)
            case PushPullAnswered(number, state):
                self._push_pull.on_exchanged(number, state, now)
            case StreamPingAnswered(number):
                self._prober.on_stream_pinged(number)
                self._push_pull.on_name_confirmed(number, now)
            case StreamFailed(number, reason, is_refused):
                self._push_pull.on_failed(number, reason, is_refused=is_refused)
            case SeedResolved():
                self._push_pull.on_resolved(event, now)
            case UserMessageReceived(_, payload):
                self._app.on_user(payload, now)
            case Started():
                self._start(now)
            case Stopping():
                self._leave(now)
            case _:
                assert isinstance(event, TimerFired)
        if shared.table.live_count != self._members_there:
            self._members_there = shared.table.live_count
            self._push_pull.on_members_changed(now)
        return [*shared.actions, SetTimer(shared.timers.next_at())]

    def _on_message(self, message: Message, source: Endpoint, now: float) -> None:
        match message:
            case Ack():
                self._prober.on_ack(message, now)
            case Alive():
                self._merger.on_alive(message, now)
            case Suspect():
                self._merger.on_suspect(message, now)
            case UserMessage(payload):
                self._app.on_user(payload, now)
            case IndirectPing():
                self._prober.on_indirect_ping(message, source, now)
            case Nack():
                self._prober.on_nack(message)
            case Dead():
                self._merger.on_dead(message, now)
            case _:
                self._context.counters.unexpected += 1

    def _hear_accusations(self, messages: Sequence[Message], now: float) -> bool:
        """Whether the sender suspects this node. It says so after its ping; the answer to the ping is to refute it."""
        accused = False
        for message in messages:
            if type(message) is Suspect and message.node == self._context.own.name:
                accused = True
                self._merger.on_suspect(message, now)
        return accused

    def _start(self, now: float) -> None:
        own = self._context.own
        own.changed_at = own.seen_at = now
        self._merger.announce(now)
        self._prober.start(now)
        self._push_pull.start(now)

    def _resume(self, late_s: float, now: float) -> None:
        """This process did not run for a while."""
        shared = self._context
        shared.counters.pauses += 1
        shared.timers.delay(late_s)
        self._prober.forget(now)
        self._merger.restart_suspicions(now)
        self._push_pull.sync_with_random_node(now)

    # --- leaving --------------------------------------------------------------------------------------------------

    def leave_with(self, *words: bytes) -> None:
        """User messages that are sent before this node's leave message."""
        self._last_words = tuple(UserMessage(payload) for payload in words)

    def _leave(self, now: float) -> None:
        if not self._context.leaving:
            self._merger.leave(now)
            self._say_goodbye(LEAVE_ROUNDS, now)

    def _say_goodbye(self, rounds: int, now: float) -> None:
        """Some members hear it directly, several times since packets get lost; all others hear it from them."""
        shared = self._context
        own = shared.own
        hearers = shared.table.random_nodes(LEAVE_PACKETS_MAX, lambda node: not node.is_gone)
        targets = {node.endpoint: node.reads_crc for node in hearers}
        for endpoint in self._push_pull.dialled():
            targets.setdefault(endpoint, False)  # it may believe that this node is there before this one knows of it
        if not targets or not rounds:
            shared.actions.append(LeaveFinished())
            return
        words = (*self._last_words, Dead(own.incarnation, own.name, own.name))
        shared.actions.extend(SendPacket(endpoint, words, crc=reads_crc) for endpoint, reads_crc in targets.items())
        shared.timers.call_at(now + LEAVE_ROUND_S, lambda then: self._say_goodbye(rounds - 1, then))
