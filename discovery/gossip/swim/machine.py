"""SWIM with Lifeguard, compatible with memberlist: the whole protocol as one sans-IO state machine.

    events   `Started`, `Stopping`, `TimerFired`, and the events in `events` (packets, streams, DNS results)
    actions  the actions in `events`, `SetTimer` for the next `TimerFired`, and `Notify` for the operator

    state_merger  applies alive, suspect and dead messages
    probes        the failure detector: which node is probed, and what a timeout means
    push_pull     full state sync: join, repair, reconnect
    context       what these three share: the node table, the broadcast queues and the timers

The layer above is an `Application`, which is notified of each change from within `handle`.

A pause of this process (SIGSTOP, a frozen container) is detected by a timer that fires far too late. Responses missed
during the pause then count against no peer, and an immediate push/pull catches up.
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
"""If a timer fires more than this long after its deadline, assume that the process was paused, not just busy."""
LEAVE_PACKETS_MAX: Final = 64
"""How many members a leaving node notifies directly in each round. They gossip to the rest."""


class Swim:
    """One node's protocol state machine. `own` is the alive message that the node announces."""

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
        self._merger = StateMerger(
            self._context,
            on_suspicion=lambda suspect, suspicion: self._prober.on_suspicion(suspect, suspicion),
            on_namesake=lambda now: self._push_pull.repair_soon(now),
            on_earlier_start=lambda address, now: self._prober.ping_namesake(address, now),
        )
        self._push_pull = PushPullSync(self._context, self._merger, seeds, known)
        self._prober = Prober(self._context, self._merger, self._push_pull)
        self._app = app
        self._leave_messages: tuple[Message, ...] = ()
        self._last_live_count = 1

    # --- interface for the application -------------------------------------------------------------------------------

    @property
    def own(self) -> SwimNode:
        """This node's own entry in the table."""
        return self._context.own

    @property
    def table(self) -> NodeTable:
        """All known nodes, including this one."""
        return self._context.table

    @property
    def counters(self) -> SwimCounters:
        """The counters since startup."""
        counters = self._context.counters
        counters.rumours_dropped = self._context.rumours.dropped + self._context.user_messages.dropped
        return counters

    @property
    def is_joining(self) -> bool:
        """Whether this node has seeds other than itself, but has not met any peer yet."""
        return self._push_pull.is_joining

    @property
    def has_namesake(self) -> bool:
        """Whether a process that started earlier still uses this node's name."""
        return self._prober.namesake is not None

    @property
    def seed_refusals(self) -> list[str]:
        """The error message of each seed that is not a known member and refused this node's last push/pull."""
        return self._push_pull.seed_refusals

    @property
    def join_refusal(self) -> str:
        """The reason why seeds reject this node, if the rejecting seeds outnumber its live peers; otherwise empty."""
        return self._push_pull.join_refusal

    @property
    def health(self) -> int:
        """The local health score; 0 is healthy."""
        return self._context.awareness.score

    @property
    def rumours(self) -> int:
        """The number of queued broadcasts."""
        return len(self._context.rumours) + len(self._context.user_messages)

    def number(self) -> int:
        """Allocate a unique id for an outgoing TCP stream that the application opens."""
        return self._context.number()

    def queue_user_message(self, name: str, payload: bytes, now: float) -> None:
        """Broadcast a user message, replacing a queued one with that name. Call only from within `handle`."""
        self._context.queue_user_message(name, payload, now)

    def update_own_node(self, ip: bytes, meta: bytes, now: float) -> None:
        """Announce a new address and new metadata. A push/pull follows, since packets to the old address are lost."""
        if self._context.leaving:
            return  # a higher incarnation would cancel the leave

        own = self._context.own
        own.endpoint = own.endpoint._replace(ip=ip)
        own.meta = meta
        self._merger.raise_incarnation(own.incarnation, now)
        self._context.timers.call_at(now, self._push_pull.sync_with_random_node)

    def call_at(self, when: float, call: Callable[[float], None]) -> None:
        """Schedule a callback of the application."""
        self._context.timers.call_at(when, call)

    # --- events ---------------------------------------------------------------------------------------------------

    def handle(self, event: Event, now: float) -> list[Action]:
        """Handle one event. The caller must perform the returned actions in order."""
        context = self._context
        context.actions = []

        late_s = now - context.timers.next_at()
        if late_s >= 0:
            if late_s > TIMER_LATE_S:
                self._resume(late_s, now)
            context.timers.run(now)

        match event:
            case PacketReceived(source, messages):
                self._on_packet(messages, source, now)
            case PushPullReceived():
                self._push_pull.on_request(event, now)
            case PushPullAnswered(number, state):
                self._push_pull.on_response(number, state, now)
            case StreamPingAnswered(number):
                self._prober.on_stream_ack(number)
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

        if context.table.live_count != self._last_live_count:
            self._last_live_count = context.table.live_count
            self._push_pull.on_members_changed(now)
        return [*context.actions, SetTimer(context.timers.next_at())]

    def _on_packet(self, messages: Sequence[Message], source: Endpoint, now: float) -> None:
        is_accused = len(messages) > 1 and self._refute_suspicions(messages, now)
        for message in messages:
            if type(message) is Ping:
                self._prober.on_ping(message, source, now, is_accused=is_accused)
            else:
                self._on_message(message, source, now)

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

    def _refute_suspicions(self, messages: Sequence[Message], now: float) -> bool:
        """Refute the packet's suspect messages about this node, and return whether there were any.

        They come after the ping in the packet, but are handled first so that the ack can carry the refutation.
        """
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
        """Recover from a pause of this process."""
        context = self._context
        context.counters.pauses += 1
        context.timers.delay(late_s)
        self._prober.discard_pending(now)
        self._merger.restart_suspicions(now)
        self._push_pull.sync_with_random_node(now)

    # --- leaving --------------------------------------------------------------------------------------------------

    def leave_with(self, *payloads: bytes) -> None:
        """Set the user messages that are sent ahead of this node's leave message."""
        self._leave_messages = tuple(UserMessage(payload) for payload in payloads)

    def _leave(self, now: float) -> None:
        if not self._context.leaving:
            self._merger.leave(now)
            self._send_leave(LEAVE_ROUNDS, now)

    def _send_leave(self, rounds_left: int, now: float) -> None:
        """Send the leave message directly to some members, which gossip it to the rest. It is repeated for
        `rounds_left` rounds, to tolerate packet loss."""
        context = self._context
        own = context.own
        members = context.table.random_nodes(LEAVE_PACKETS_MAX, lambda node: not node.is_gone)
        targets = {node.endpoint: node.reads_crc for node in members}
        for endpoint in self._push_pull.pending_targets():
            targets.setdefault(endpoint, False)  # a peer in mid push/pull may already list this node as a member

        if not targets or not rounds_left:
            context.actions.append(LeaveFinished())
            return

        messages = (*self._leave_messages, Dead(own.incarnation, own.name, own.name))
        context.actions.extend(SendPacket(endpoint, messages, crc=reads_crc) for endpoint, reads_crc in targets.items())
        context.timers.call_at(now + LEAVE_ROUND_S, lambda then: self._send_leave(rounds_left - 1, then))
