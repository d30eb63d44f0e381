"""Cluster membership on top of the SWIM protocol in `kvmesh.discovery.gossip.swim`.

    swim          reports that a node with opaque metadata is alive, suspect, failed or left
    this module   decodes the node's role, epoch and mesh address from the metadata, and spreads journal digests
    the core      sees `Member`s and their events, as with any other membership

A node broadcasts its journal digest (`Head`) when its journal has changed, at most once per `head_interval_s`, and
rebroadcasts newer digests of its peers. Each push/pull carries all digests. A kvmesh node's journal is followed as soon
as the node joins, so a lost digest only delays a follower's noticing that it is behind. The `serf` module has what is
needed to share a cluster with Serf agents.

Sans-IO; runs wherever the core runs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from random import Random
from typing import Final

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.events import (
    NEVER,
    Action,
    Event,
    JournalChanged,
    KeyOperationRequested,
    MemberSeen,
    Notify,
    Refuse,
    RequestReceived,
    Started,
    Stopping,
    TimerFired,
)
from kvmesh.discovery.gossip.head_table import HeadTable, pack_heads, unpack_heads
from kvmesh.discovery.gossip.keys import ID_BYTES, PAYLOAD_PREFIX, KeyManager
from kvmesh.discovery.gossip.meta import Foreign, NodeMeta, decode_meta
from kvmesh.discovery.gossip.serf import SerfIntents, SerfMessage, is_serf
from kvmesh.discovery.gossip.swim.context import NodeChange
from kvmesh.discovery.gossip.swim.events import AddressChanged, StreamFailed, UserMessageReceived
from kvmesh.discovery.gossip.swim.machine import Swim
from kvmesh.discovery.gossip.swim.nodes import SwimNode
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, Profile
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import VERSIONS, Alive, Endpoint, format_endpoint
from kvmesh.discovery.head import Head
from kvmesh.discovery.limits import INCARNATION_MAX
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
from kvmesh.discovery.messages import Identity

HEAD_INTERVAL_S: Final = 1.0
"""The minimum time between a node's broadcasts of its journal digest. Peers poll the journal itself for changes; a
digest only lets them notice that they have fallen behind."""
HEADS_PER_S_MAX: Final = 8.0
"""The cluster-wide rate limit on journal digest broadcasts, since gossip delivers each one to every node many times."""


HEAD_PREFIX: Final = b"KH"
"""The prefix of a gossip user message that carries one journal digest. Serf agents log it as an unknown message type,
and ignore it."""
_STATES: Final = (MemberState.ALIVE, MemberState.SUSPECT, MemberState.FAILED, MemberState.LEFT)


@dataclass(slots=True)
class GossipCounters:
    """Counters of the membership layer since startup. The SWIM protocol's counters are in `SwimCounters`."""

    heads_told: int = 0
    """Broadcasts of this node's journal digest."""
    heads_taken: int = 0
    """Received digests that were newer than the stored ones."""
    malformed: int = 0
    """Metadata, digests and push/pull states that could not be decoded."""
    foreign: int = 0
    """User messages from another application."""


class GossipMembership:
    """Implements `kvmesh.discovery.membership.Membership` with gossip, as the `Application` of `Swim`."""

    def __init__(
        self,
        identity: Identity,
        endpoint: Endpoint,
        *,
        head: Callable[[], Head | None],
        random: Random,
        profile: Profile = KVMESH_LAN,
        seeds: Sequence[str] = (),
        known: Sequence[Endpoint] = (),
        packet_overhead_bytes: int = 0,
        public_key: bytes = b"",
        keyring: Keyring | None = None,
        save_keys: Callable[[], None] = lambda: None,
    ) -> None:
        """`keyring` is the one that the network encrypts with. `save_keys` persists it across restarts."""
        self.identity = identity
        self.public_key = public_key
        self.counters = GossipCounters()
        self._head = head
        self._heads = HeadTable()
        self._serf = SerfIntents(identity.name)
        self._conflicts = ConflictTable()
        self._events: list[MembershipEvent] = []
        """The membership events collected during the current `handle` call, which returns them as `Notify` actions."""
        self._key_actions: list[Action] = []
        self._foreign_seen = False
        self._head_due = False
        self._head_timer_set = False
        self._head_sent_at = -NEVER

        mesh_port = int(identity.address.rpartition(":")[2])
        self._meta = NodeMeta(identity.role, mesh_port, identity.epoch, public_key=public_key, facts=identity.meta)
        self.swim = Swim(
            Alive(
                _first_incarnation(identity.epoch),
                identity.name,
                endpoint.ip,
                endpoint.port,
                self._meta.encode(),
                VERSIONS,
            ),
            self,
            profile=profile,
            random=random,
            seeds=seeds,
            known=known,
            packet_overhead_bytes=packet_overhead_bytes,
        )

        self.keys = KeyManager(
            identity.name,
            keyring,
            endpoint=lambda: self.swim.own.endpoint,
            numbers=self.swim.number,
            new_id=lambda: random.randbytes(ID_BYTES),
            save=save_keys,
        )

    # --- queries -----------------------------------------------------------------------------------------------------

    def members(self) -> list[Member]:
        """All members except this node, including failed and left ones."""
        return [self._member(node) for node in self.swim.table if node is not self.swim.own]

    def member(self, name: str) -> Member | None:
        """The member with that name; None if it is unknown, or is this node."""
        node = self.swim.table.get(name)
        if node is None or node is self.swim.own:
            return None
        return self._member(node)

    def reach(self, name: str) -> tuple[str, float | None] | None:
        """The mesh address and round-trip time of an alive kvmesh peer; None for any other name."""
        node = self.swim.table.get(name)
        if node is None or node is self.swim.own or _STATES[node.state] is not MemberState.ALIVE:
            return None

        meta = _decode_cached(node.meta)
        if not isinstance(meta, NodeMeta):
            return None
        return _mesh_address(node.endpoint.ip, meta.mesh_port), node.rtt_s

    def conflicts(self) -> list[Conflict]:
        """Names that two processes were seen to use."""
        return self._conflicts.all()

    # --- events ---------------------------------------------------------------------------------------------------

    def handle(self, event: Event, now: float) -> list[Action]:
        """Handle one event. Returns actions from `swim.events`, and `Refuse`, `Notify` and `SetTimer`."""
        match event:
            case RequestReceived(token, _):
                return [Refuse(token, "this mesh finds its members by gossip: join with a gossip address")]
            case MemberSeen(name, epoch):
                node = self.swim.table.get(name)
                if node is not None and _epoch(node.meta) == epoch:
                    node.seen_at = now
                return []
            case JournalChanged() if self._head_timer_set:
                return []  # a digest broadcast is already scheduled, and will include this change
            case JournalChanged() | Started():
                self._head_due = True
            case Stopping() if self._foreign_seen:
                self.swim.leave_with(self._serf.leave().payload)
            case AddressChanged(ip):
                self._meta = replace(self._meta, moves=self._meta.moves + 1)
                self.swim.update_own_node(ip, self._meta.encode(), now)
                event = TimerFired()

        self._events = []
        self._key_actions = []
        self._broadcast_head(now)
        if self._handle_key_event(event, now) or isinstance(event, JournalChanged):
            event = TimerFired()  # SWIM only has to run its timers

        actions = self.swim.handle(event, now)
        actions += [Notify(membership_event) for membership_event in self._events]
        return actions + self._key_actions

    # --- keys -----------------------------------------------------------------------------------------------------

    def _handle_key_event(self, event: Event, now: float) -> bool:
        """Pass an event to the key manager. Returns True if it concerns only keys, so that SWIM must not see it.

        Key messages are accepted only over streams: anyone could replay a packet.
        """
        match event:
            case KeyOperationRequested(token, operation, key):
                peers = [
                    (node.name, node.endpoint)
                    for node in self.swim.table
                    if node is not self.swim.own
                    and not node.is_gone
                    and isinstance(_decode_cached(node.meta), NodeMeta)
                ]
                self._queue_key_actions(self.keys.ask(token, operation, key, peers, now))
            case UserMessageReceived(_, payload) if payload.startswith(PAYLOAD_PREFIX):
                self._queue_key_actions(self.keys.on_payload(payload, now))
            case StreamFailed(number, _):
                self._queue_key_actions(self.keys.on_failed(number, now))
                return False
            case _:
                return False
        return True

    def _queue_key_actions(self, actions: list[Action]) -> None:
        self._key_actions += actions
        if self.keys.wake_at() < NEVER:
            self.swim.call_at(self.keys.wake_at(), lambda now: self._queue_key_actions(self.keys.tick(now)))

    # --- journal digests ---------------------------------------------------------------------------------------------

    def _broadcast_head(self, now: float) -> None:
        """Broadcast this node's digest if it is due. A busy journal is announced at intervals, not for each entry."""
        if not self._head_due:
            return
        head = self._head()
        if head is None:
            return

        due_at = self._head_sent_at + head_interval_s(self.swim.table.live_count)
        if now >= due_at:
            self._head_due = False
            self._head_sent_at = now
            self.counters.heads_told += 1
            self.swim.queue_user_message(self.identity.name, HEAD_PREFIX + head.to_bytes(), now)
        elif not self._head_timer_set:
            self._head_timer_set = True
            self.swim.call_at(due_at, self._on_head_timer)

    def _on_head_timer(self, now: float) -> None:
        self._head_timer_set = False
        self._broadcast_head(now)

    # --- callbacks from SWIM (`swim.context.Application`) ------------------------------------------------------------

    def compare_starts(self, known: bytes, told: bytes) -> int | None:
        """Order two versions of a node's metadata by start time (epoch), then by the number of address changes.

        Returns a positive number if the received metadata `told` is newer than `known`, a negative one if it is older,
        0 if they tie, and None if either is not kvmesh metadata.
        """
        known_meta = _decode_cached(known)
        told_meta = _decode_cached(told)
        if not isinstance(known_meta, NodeMeta) or not isinstance(told_meta, NodeMeta):
            return None
        return told_meta.epoch - known_meta.epoch or told_meta.moves - known_meta.moves

    def on_change(self, node: SwimNode, change: NodeChange, now: float) -> None:
        """Turn a SWIM node change into membership events."""
        if isinstance(_decode_cached(node.meta), _InvalidMeta) and change in (NodeChange.JOINED, NodeChange.UPDATED):
            self.counters.malformed += 1
        if change in (NodeChange.JOINED, NodeChange.UPDATED):
            self._heads.know(node.name, _epoch(node.meta))
        if change in (NodeChange.FAILED, NodeChange.LEFT):
            self._heads.forget(node.name)
            self._conflicts.solve(node.name)

        member = self._member(node)
        match change:
            case NodeChange.JOINED:
                self._events.append(MemberJoined(member))
                self._announce_to_serf(node, now)
            case NodeChange.FAILED:
                self._events.append(MemberFailed(member))
            case NodeChange.LEFT:
                self._events.append(MemberLeft(member))
            case _:
                self._events.append(MemberChanged(member))

        if change in (NodeChange.JOINED, NodeChange.UPDATED) and member.head is not None:
            self._events.append(HeadReceived(node.name, member.head))

    def _announce_to_serf(self, node: SwimNode, now: float) -> None:
        """Broadcast a Serf join intent when the first non-kvmesh member appears, since it may be a Serf agent."""
        if not self._foreign_seen and isinstance(_decode_cached(node.meta), Foreign):
            self._foreign_seen = True
            self._broadcast_intents([self._serf.join()], now)

    def on_conflict(self, node: SwimNode, other: Endpoint) -> None:
        """Record that the process at `other` also uses the name of `node`."""
        conflict = Conflict(node.name, format_endpoint(node.endpoint), format_endpoint(other))
        if self._conflicts.add(conflict):
            self._events.append(conflict)

    def on_user(self, payload: bytes, now: float) -> None:
        """Handle a user message: a journal digest, a message from a Serf agent, or an unknown payload."""
        try:
            if payload.startswith(HEAD_PREFIX):
                self._on_head(Head.from_bytes(payload[len(HEAD_PREFIX) :]), now, rebroadcast=True)
            elif is_serf(payload):
                self._broadcast_intents(self._serf.on_message(payload), now)
            else:
                self.counters.foreign += 1
        except ProtocolError:
            self.counters.malformed += 1

    def state(self) -> bytes:
        """The application state for a push/pull: all known digests, inside Serf's state message."""
        own_head = self._head()
        heads = list(self._heads.all())
        if own_head is not None:
            heads.append(own_head)
        return self._serf.state(pack_heads(heads))

    def on_state(self, state: bytes, now: float) -> None:
        """Merge the digests and the Serf state from a peer's push/pull."""
        try:
            packed_heads, intents = self._serf.merge(state)
            heads = unpack_heads(packed_heads)
        except ProtocolError:
            self.counters.malformed += 1
            return

        self._broadcast_intents(intents, now)
        for head in heads:
            self._on_head(head, now, rebroadcast=False)

    def _on_head(self, head: Head, now: float, *, rebroadcast: bool) -> None:
        name = self._heads.take(head, now)
        if name is None:
            return

        self.counters.heads_taken += 1
        if rebroadcast:
            self.swim.queue_user_message(name, HEAD_PREFIX + head.to_bytes(), now)

        node = self.swim.table.get(name)
        if node is not None and not node.is_gone and _epoch(node.meta) == head.epoch:
            self._events.append(HeadReceived(name, head))

    def _broadcast_intents(self, intents: Sequence[SerfMessage], now: float) -> None:
        for intent in intents:
            self.swim.queue_user_message(f"serf:{intent.node}", intent.payload, now)

    # --- members --------------------------------------------------------------------------------------------------

    def _member(self, node: SwimNode) -> Member:
        meta = _decode_cached(node.meta)
        gossip_address = format_endpoint(node.endpoint)
        state = _STATES[node.state]
        if not isinstance(meta, NodeMeta):
            return Member(
                name=node.name,
                role=meta.role,
                state=state,
                address=gossip_address,
                epoch=0,
                protocol_version=0,
                last_seen=node.seen_at,
                rtt_s=node.rtt_s,
                head=None,
                meta=meta.tags,
                gossip_address=gossip_address,
                incarnation=node.incarnation,
            )

        head, head_at = self._heads.of(node.name, meta.epoch) if meta.role == "agent" else (None, None)
        address = _mesh_address(node.endpoint.ip, meta.mesh_port)
        return Member(
            name=node.name,
            role=meta.role,
            state=state,
            address=address,
            epoch=meta.epoch,
            protocol_version=meta.protocol_version,
            last_seen=node.seen_at,
            rtt_s=node.rtt_s,
            head=head,
            meta=meta.facts,
            head_at=head_at,
            gossip_address=gossip_address,
            incarnation=node.incarnation,
            public_key=meta.public_key,
        )


def head_interval_s(nodes: int) -> float:
    """The minimum time between one node's digest broadcasts in a cluster of this size."""
    return max(HEAD_INTERVAL_S, nodes / HEADS_PER_S_MAX)


def _first_incarnation(epoch: int) -> int:
    """The initial SWIM incarnation number: the start time in seconds, so that it supersedes all pre-restart gossip.

    If the clock was set back, the node has to refute that gossip instead, as in memberlist. The 32-bit number wraps
    around in the year 2106.
    """
    return max(1, epoch // 1000 % INCARNATION_MAX)


@dataclass(frozen=True, slots=True)
class _InvalidMeta(Foreign):
    """Metadata that claims to be kvmesh's but is invalid. Its member is listed, and otherwise ignored."""


@lru_cache(maxsize=8192)
def _decode_cached(meta: bytes) -> NodeMeta | Foreign:
    try:
        return decode_meta(meta)
    except ProtocolError:
        return _InvalidMeta({})


@lru_cache(maxsize=8192)
def _mesh_address(ip: bytes, port: int) -> str:
    return format_endpoint(Endpoint(ip, port))


def _epoch(meta: bytes) -> int | None:
    decoded = _decode_cached(meta)
    return decoded.epoch if isinstance(decoded, NodeMeta) else None
