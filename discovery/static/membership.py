"""Static membership: all-to-all pings over a list of addresses. One reachable address suffices to discover all nodes.

    alive ──(a ping lost, and silent for an interval and a timeout)──▶ suspect ──(silent for SUSPICION_S)──▶ failed
      ▲                                                                   │                                     │
      └───────────────── it sends a ping, a ping response or a journal-sync response ───────────────────────────┘
    any ──(it leaves)──▶ left ──(a message with a larger epoch)──▶ alive

A ping contains the identity of its sender, so both ends learn of each other. A response lists other members.
Rules:

1. A member is identified by its name, not by its address. A newer epoch of a name replaces the old address. An older
   epoch is ignored. If its messages continue, that is reported as a name conflict.
2. Any message shows that its sender is alive. So a member that reaches this node but cannot be reached stays alive.
3. After a pause of this process (SIGSTOP, a sleeping laptop) lost pings do not count: all members are pinged again
   before one is suspected.

Sans-IO. `kvmesh.discovery.static.pings` chooses when to ping which address; this module evaluates the responses.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from kvmesh.discovery.events import (
    Action,
    CallAnswered,
    CallFailed,
    CallTag,
    Event,
    JournalChanged,
    MemberSeen,
    Notify,
    Reply,
    RequestReceived,
    SendCall,
    SetTimer,
    Started,
    Stopping,
)
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.limits import PING_INTERVAL_S, PING_TIMEOUT_S
from kvmesh.discovery.membership import (
    Conflict,
    ConflictTable,
    HeadReceived,
    Member,
    MemberChanged,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MembershipEvent,
    MemberState,
)
from kvmesh.discovery.messages import Identity, Leave, LeaveAck, MeshPing, MeshPong
from kvmesh.discovery.static.pings import PingPace, PingSchedule
from kvmesh.discovery.static.table import PeerTable, StaticPeer

PINGS_LOST_UNTIL_SUSPECT: Final = 1
SUSPICION_S: Final = 3.0
"""How long a member is suspect before it counts as failed."""
PAUSE_S: Final = 2.0
"""If this process handles no event for this long, assume that it was paused (for example by SIGSTOP). Responses that
seem lost may then still be waiting in its receive queues."""
NAME_CONFLICT_S: Final = 5.0
"""If a message with an older epoch arrives this long after the newer epoch was first seen, it is treated as a name
conflict (two processes use the same name) rather than as a delayed packet."""


_PINGS_LOST_UNTIL_FAILED = 2
"""How many pings to a suspect member must be lost before it is marked failed. Elapsed time alone is not enough, because
pings can be delayed in the send queue."""
_SWEEP_S = 60.0
"""How often members that have been gone for a day are removed."""


@dataclass(slots=True)
class PingCounters:
    """The counters of a static membership since startup."""

    pings_sent: int = 0
    pings_lost: int = 0
    pings_answered: int = 0
    """Pings of others that this process answered."""
    pauses: int = 0
    """Times that this process was paused."""
    stale: int = 0
    """Messages whose epoch is older than the newest one known for their sender's name."""
    conflicts: int = 0
    refused: int = 0
    """Processes and addresses that were ignored because of `PEERS_MAX`."""
    malformed: int = 0
    """Responses of the wrong type for their request."""


class StaticMembership:
    """Implements `kvmesh.discovery.membership.Membership` for a list of peers."""

    def __init__(
        self, identity: Identity, seeds: Sequence[str], *, head: Callable[[], Head | None], random: Random
    ) -> None:
        self.identity = identity
        self.counters = PingCounters()
        self._head = head
        self._peers = PeerTable()
        self._conflicts = ConflictTable()
        self._schedule = PingSchedule(seeds, identity.address, self._pace, random)

        self._started_at = self._swept_at = 0.0
        self._last_at: float | None = None
        self._stopping = False

    # --- members -------------------------------------------------------------------------------------------------

    def members(self) -> list[Member]:
        """All members except this process, failed and left ones included."""
        return [peer.member() for peer in self._peers]

    def member(self, name: str) -> Member | None:
        """The member with this name; None if it is unknown."""
        peer = self._peers.get(name)
        return None if peer is None else peer.member()

    def reach(self, name: str) -> tuple[str, float | None] | None:
        """The address of a live member, and the smoothed round-trip time to it."""
        peer = self._peers.get(name)
        if peer is None or peer.state is not MemberState.ALIVE:
            return None
        return peer.address, peer.rtt_s

    def conflicts(self) -> list[Conflict]:
        """The current name conflicts: node names that are in use by two processes."""
        return self._conflicts.all()

    # --- events --------------------------------------------------------------------------------------------------

    def handle(self, event: Event, now: float) -> list[Action]:
        """Process one event. The actions are `SendCall`, `Reply`, `Notify` and `SetTimer`."""
        if isinstance(event, JournalChanged):
            return []  # nothing to send: every ping already carries the journal head

        if self._last_at is not None and now - self._last_at > PAUSE_S:
            self._resume(now)
        self._last_at = now
        if isinstance(event, Stopping):
            return self._leave()

        events: list[MembershipEvent] = []
        replies: list[Action] = []
        match event:
            case Started():
                self._started_at = self._swept_at = now
                self._schedule.start(now)
            case RequestReceived(token, MeshPing() as ping):
                events = self._learn(ping, None, now)
                self.counters.pings_answered += 1
                replies = [Reply(token, MeshPong(self.identity, self._head_bytes(), self._peers.some_addresses()))]
            case RequestReceived(token, Leave() as leave):
                events = self._on_leave(leave, now)
                replies = [Reply(token, LeaveAck())]
            case CallAnswered(tag, MeshPong() as pong):
                events = self._on_pong(tag.number, pong, now)
            case CallAnswered(_, LeaveAck()):
                pass
            case CallAnswered(tag, _):
                self.counters.malformed += 1
                events = self._on_lost(tag.number, now)
            case CallFailed(tag):
                events = self._on_lost(tag.number, now)
            case MemberSeen(name, epoch):
                events = self._on_seen(name, epoch, now)
            case _:
                self._sweep(now)

        return [*map(Notify, events), *replies, *self._ping_due(now)]

    def _ping_due(self, now: float) -> list[Action]:
        if self._stopping:
            return []

        actions: list[Action] = []
        for number, address in self._schedule.due(now):
            self.counters.pings_sent += 1
            ping = MeshPing(self.identity, self._head_bytes())
            actions.append(SendCall(CallTag("", number), address, ping, PING_TIMEOUT_S))

        # Wake up at least once per ping interval, so that a longer gap between events reveals a process pause.
        actions.append(SetTimer(min(self._schedule.wake_at(), now + PING_INTERVAL_S)))
        return actions

    def _leave(self) -> list[Action]:
        self._stopping = True
        leave = Leave(self.identity.name, self.identity.epoch)
        return [
            SendCall(CallTag("", self._schedule.number()), peer.address, leave, PING_TIMEOUT_S)
            for peer in self._peers
            if not peer.is_gone
        ]

    def _resume(self, now: float) -> None:
        """Recover from a pause of this process: the pings that were lost meanwhile do not count."""
        self.counters.pauses += 1
        for peer in self._peers:
            peer.lost = 0
            peer.epoch_since = now
            if not peer.is_gone:
                peer.heard_at = now
            if peer.state is MemberState.SUSPECT:
                peer.changed_at = now
        self._schedule.start(now)

    # --- responses -----------------------------------------------------------------------------------------------

    def _on_pong(self, number: int, pong: MeshPong, now: float) -> list[MembershipEvent]:
        ping = self._schedule.answered(number, now)
        if ping is None:
            return []
        address, sent_at, previous_name = ping
        if (pong.identity.name, pong.identity.epoch) == (self.identity.name, self.identity.epoch):
            self._schedule.drop_own(address)
            return []

        name = pong.identity.name
        events: list[MembershipEvent] = []
        previous = self._peers.get(previous_name)
        if previous_name != name and previous is not None and previous.address == address and not previous.is_gone:
            # Another process has taken over this address, so the previous one is gone.
            previous.set_state(MemberState.FAILED, now)
            events.append(MemberFailed(previous.member()))

        self._schedule.set_name(address, name)
        events += self._learn(pong, address, now)
        peer = self._peers.get(name)
        if peer is not None and peer.address == address:
            peer.measured(max(now - sent_at, 0.0))

        self._schedule.settle(address, now)
        for known in pong.known:
            self._on_known_address(known, now)
        return events

    def _on_seen(self, name: str, epoch: int, now: float) -> list[MembershipEvent]:
        """Mark a member alive because it responded to this node's journal follower."""
        peer = self._peers.get(name)
        if peer is None or peer.identity.epoch != epoch or peer.state is MemberState.LEFT:
            return []
        return self._revive(peer, now)

    def _on_known_address(self, address: str, now: float) -> None:
        """Ping an address that another member reports as alive, unless it is already a current member's."""
        peer = self._peers.by_address(address)
        if peer is not None and not peer.is_gone:
            return
        if peer is not None and peer.state is MemberState.FAILED:
            address = peer.address
        self._try_address(address, now)

    def _try_address(self, address: str, now: float) -> None:
        if not self._schedule.try_address(address, now):
            self.counters.refused += 1

    def _on_lost(self, number: int, now: float) -> list[MembershipEvent]:
        ping = self._schedule.lost(number, now)
        if ping is None:
            return []

        self.counters.pings_lost += 1
        address, _, name = ping
        peer = self._peers.get(name)
        if peer is None or peer.address != address:
            return []
        return self._missed(peer, now)

    def _missed(self, peer: StaticPeer, now: float) -> list[MembershipEvent]:
        """Count a lost ping to `peer`, which may make it suspect or failed."""
        peer.lost += 1
        silent_s = now - peer.heard_at

        if peer.state is MemberState.ALIVE:
            if peer.lost >= PINGS_LOST_UNTIL_SUSPECT and silent_s >= PING_INTERVAL_S + PING_TIMEOUT_S:
                peer.set_state(MemberState.SUSPECT, now)
                peer.lost = 0
                return [MemberChanged(peer.member())]
        elif (
            peer.state is MemberState.SUSPECT
            and peer.lost >= _PINGS_LOST_UNTIL_FAILED
            and now - peer.changed_at >= SUSPICION_S
        ):
            peer.set_state(MemberState.FAILED, now)
            self._conflicts.solve(peer.identity.name)
            return [MemberFailed(peer.member())]
        return []

    # --- names and epochs ----------------------------------------------------------------------------------------

    def _learn(self, message: MeshPing | MeshPong, answered_at: str | None, now: float) -> list[MembershipEvent]:
        """Learn the identity of a process from its ping, or from its response at the address `answered_at`."""
        identity = message.identity
        head = _head_of(message)
        if identity.name == self.identity.name:
            return self._on_own_name(identity, answered_at, now)

        peer = self._peers.get(identity.name)
        address = answered_at or identity.address
        if peer is None:
            return self._joined(StaticPeer(identity, address, head, MemberState.ALIVE, now, now, now), now)

        if identity.epoch < peer.identity.epoch:
            return self._on_older_epoch(peer, identity, answered_at, head, now)
        if identity.epoch > peer.identity.epoch:
            return self._restarted(peer, identity, address, head, now)
        if peer.state is MemberState.LEFT:
            return []
        if identity.address != peer.identity.address:
            return self._conflict(identity.name, peer.identity.address, identity.address)

        if answered_at is not None and answered_at != peer.address and peer.lost:
            self._move(peer, answered_at, now)
        if head is not None and (peer.head is None or head.seq >= peer.head.seq):
            peer.head = head
        return [*self._revive(peer, now), *_head_event(peer)]

    def _on_own_name(self, identity: Identity, answered_at: str | None, now: float) -> list[MembershipEvent]:
        """Report a conflict if another running process has the name of this one."""
        if identity.epoch == self.identity.epoch:
            return []

        # A ping just after startup may be a late one from this node's previous run. A response cannot be.
        is_running = answered_at is not None or now - self._started_at > NAME_CONFLICT_S
        if not is_running:
            return []
        return self._conflict(identity.name, self.identity.address, answered_at or identity.address)

    def _on_older_epoch(
        self, peer: StaticPeer, identity: Identity, answered_at: str | None, head: Head | None, now: float
    ) -> list[MembershipEvent]:
        """Handle a message with an older epoch than the known one of its name.

        The older epoch takes over if the newer one is gone (two processes had this name), or if it responds at the same
        address (the peer's clock was set back before it restarted). Only a response to a ping proves that the older
        epoch is still running. Any other message may have been delayed, so the sender's address is pinged first.
        """
        self.counters.stale += 1
        if peer.is_gone or answered_at == peer.address:
            if answered_at is not None:
                return self._restarted(peer, identity, answered_at, head, now)
            self._try_address(identity.address, now)
            return []

        address = answered_at or identity.address
        if now - peer.epoch_since > NAME_CONFLICT_S and address != peer.address:
            return self._conflict(identity.name, peer.address, address)
        return []

    def _joined(self, peer: StaticPeer, now: float) -> list[MembershipEvent]:
        replaced = self._peers.to_replace()
        if replaced is not None:
            self._forget(replaced)
        if self._peers.is_full:
            self.counters.refused += 1
            return []

        self._peers.add(peer)
        self._schedule.watch(peer.address, peer.identity.name, now)
        return [MemberJoined(peer.member()), *_head_event(peer)]

    def _restarted(
        self, peer: StaticPeer, identity: Identity, address: str, head: Head | None, now: float
    ) -> list[MembershipEvent]:
        was_gone = peer.is_gone
        self._peers.restart(peer, identity)
        peer.set_state(MemberState.ALIVE, now)
        peer.head = head
        peer.heard_at = peer.epoch_since = now
        peer.lost = 0
        peer.rtt_s = None
        self._move(peer, address, now)

        member = peer.member()
        event = MemberJoined(member) if was_gone else MemberChanged(member)
        return [event, *_head_event(peer)]

    def _move(self, peer: StaticPeer, address: str, now: float) -> None:
        """Change the address at which `peer` is reached."""
        if address != peer.address:
            self._schedule.unwatch(peer.address, peer.identity.name)
        peer.address = address
        self._schedule.watch(address, peer.identity.name, now)

    def _revive(self, peer: StaticPeer, now: float) -> list[MembershipEvent]:
        previous_state = peer.state
        peer.heard_at = now
        peer.lost = 0
        if previous_state is MemberState.ALIVE:
            return []

        peer.set_state(MemberState.ALIVE, now)
        self._schedule.watch(peer.address, peer.identity.name, now)
        if previous_state is MemberState.SUSPECT:
            return [MemberChanged(peer.member())]
        return [MemberJoined(peer.member())]

    def _on_leave(self, leave: Leave, now: float) -> list[MembershipEvent]:
        peer = self._peers.get(leave.name)
        if peer is None or leave.epoch < peer.identity.epoch or peer.state is MemberState.LEFT:
            return []

        peer.set_state(MemberState.LEFT, now)
        self._conflicts.solve(leave.name)
        self._schedule.unwatch(peer.address, leave.name)
        return [MemberLeft(peer.member())]

    def _conflict(self, name: str, address: str, other_address: str) -> list[MembershipEvent]:
        conflict = Conflict(name, address, other_address)
        if not self._conflicts.add(conflict):
            return []
        self.counters.conflicts += 1
        return [conflict]

    # --- helpers -------------------------------------------------------------------------------------------------

    def _pace(self, name: str | None) -> PingPace:
        """How often to ping the address of `name`."""
        peer = self._peers.get(name)
        if peer is None or peer.is_gone:
            return PingPace.SLOW
        if peer.lost or peer.state is MemberState.SUSPECT:
            return PingPace.QUICK
        return PingPace.STEADY

    def _head_bytes(self) -> bytes:
        head = self._head()
        return b"" if head is None else head.to_bytes()

    def _forget(self, peer: StaticPeer) -> None:
        self._peers.remove(peer)
        self._schedule.unwatch(peer.address, peer.identity.name)

    def _sweep(self, now: float) -> None:
        if now - self._swept_at >= _SWEEP_S:
            self._swept_at = now
            for peer in self._peers.long_gone(now):
                self._forget(peer)


def _head_of(message: MeshPing | MeshPong) -> Head | None:
    """The journal head in a message. None if it is absent, or if its node id or epoch is not the sender's."""
    if not message.head:
        return None
    head = Head.from_bytes(message.head)
    is_senders = head.node_id == node_id(message.identity.name) and head.epoch == message.identity.epoch
    return head if is_senders else None


def _head_event(peer: StaticPeer) -> list[MembershipEvent]:
    if peer.head is None:
        return []
    return [HeadReceived(peer.identity.name, peer.head)]
